//! [`Abandonable`]: runs each request to a backup target on a thread of its own, so that the caller can stop waiting.
//!
//! A write to a network share can block indefinitely, while the backup's snapshot pins more and more old data. An
//! abandoned request may still take effect, like one of a process that has crashed. An upload fetches its content from
//! the waiting caller in chunks, so that it needs no second copy.
//!
//! **Invariant:** an abandoned backup releases its snapshots, whatever its target does. **Checked by**
//! `a_hanging_upload_is_abandoned`.

use aidb_engine::aof::archive::{ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use aidb_engine::base::{Error, Result};
use aidb_env::{Condvar, Env, Mutex};
use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How often the caller checks whether to abandon its request.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CHUNK_BYTES: usize = 1 << 20;

/// A storage whose requests fail once `is_abandoned` returns true.
pub(super) struct Abandonable {
    pub(super) env: Env,
    pub(super) storage: Arc<dyn ArchiveStorage>,
    pub(super) is_abandoned: Box<dyn Fn() -> bool + Send + Sync>,
}

type Output = Box<dyn Any + Send>;
type Request = Box<dyn FnOnce(&dyn ArchiveStorage, &dyn ObjectSource) -> Result<Output> + Send>;

/// The latest message between the caller and the thread.
enum Message {
    None,
    Fetch { offset: u64, bytes: usize },
    Chunk(Result<Vec<u8>>),
    Done(Result<Output>),
    Abandoned,
}

/// A request in progress.
struct Call {
    source_bytes: u64,
    message: Mutex<Message>,
    changed: Condvar,
}

fn abandoned() -> Error {
    Error::timed_out("the request to the backup target was abandoned")
}

impl ObjectSource for Call {
    fn bytes(&self) -> u64 {
        self.source_bytes
    }

    fn read_at(&self, buffer: &mut [u8], mut offset: u64) -> Result<()> {
        let mut message = self.message.lock();
        for part in buffer.chunks_mut(CHUNK_BYTES) {
            if matches!(*message, Message::None) {
                *message = Message::Fetch { offset, bytes: part.len() };
                self.changed.notify_all();
            }
            while matches!(*message, Message::Fetch { .. }) {
                self.changed.wait(&mut message);
            }

            let Message::Chunk(chunk) = &*message else { return Err(abandoned()) };
            part.copy_from_slice(chunk.as_ref().map_err(Error::clone)?);
            *message = Message::None;
            offset += part.len() as u64;
        }
        Ok(())
    }
}

impl Abandonable {
    fn call<T: Send + 'static>(
        &self,
        key: &str,
        source: &dyn ObjectSource,
        request: impl FnOnce(&dyn ArchiveStorage, &str, &dyn ObjectSource) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let owned_key = key.to_owned();
        let output = self.run(key, source, Box::new(move |to, from| Ok(Box::new(request(to, &owned_key, from)?))))?;
        Ok(*output.downcast().expect("the request returns this type"))
    }

    fn run(&self, key: &str, source: &dyn ObjectSource, request: Request) -> Result<Output> {
        if (self.is_abandoned)() {
            return Err(abandoned());
        }
        let message = Mutex::new(Message::None);
        let call = Arc::new(Call { source_bytes: source.bytes(), message, changed: Condvar::default() });
        let storage = self.storage.clone();
        let shared = call.clone();
        let work = move || {
            let output = request(&*storage, &*shared);
            *shared.message.lock() = Message::Done(output);
            shared.changed.notify_all();
        };
        self.env.spawn("aikv-backup", work).map_err(|error| Error::io("start a thread for", Path::new(key), error))?;

        let mut message = call.message.lock();
        loop {
            match std::mem::replace(&mut *message, Message::Abandoned) {
                Message::Done(output) => return output,
                _ if (self.is_abandoned)() => {
                    call.changed.notify_all();
                    return Err(abandoned());
                }
                Message::Fetch { offset, bytes } => {
                    let mut chunk = vec![0; bytes];
                    *message = Message::Chunk(source.read_at(&mut chunk, offset).map(|()| chunk));
                    call.changed.notify_all();
                }
                other => *message = other,
            }
            call.changed.wait_for(&mut message, CHECK_INTERVAL);
        }
    }
}

const NO_CONTENT: &[u8] = &[];

impl ArchiveStorage for Abandonable {
    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        self.call(key, source, |storage, key, source| storage.put_new(key, source))
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        self.call(key, &NO_CONTENT, |storage, key, _| storage.head(key))
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        self.call(key, &NO_CONTENT, |storage, key, _| storage.read(key, range))
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        self.call(prefix, &NO_CONTENT, |storage, prefix, _| storage.list(prefix))
    }

    fn delete(&self, key: &str) -> Result<()> {
        self.call(key, &NO_CONTENT, |storage, key, _| storage.delete(key))
    }
}

impl fmt::Debug for Abandonable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.storage.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::aof::archive::location;
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
    use std::sync::mpsc;

    #[test]
    fn a_hanging_upload_is_abandoned() {
        static HANGS: AtomicBool = AtomicBool::new(false);
        let dir = tempfile::tempdir().unwrap();
        let storage = location::connect(Env::current(), dir.path().to_str().unwrap(), || false).unwrap();
        let target = Abandonable { env: Env::current(), storage, is_abandoned: Box::new(|| HANGS.load(SeqCst)) };
        for repeats in [1, 1000, 1_000_000] {
            let content = b"abc".repeat(repeats);
            let key = format!("pieces/{repeats}");
            target.put_new(&key, &content.as_slice()).unwrap();
            assert!(target.read(&key, 0..content.len() as u64).unwrap() == content);
        }

        let (resume, resumed) = mpsc::channel();
        let (report, reported) = mpsc::channel();
        let result = target.call("pieces/late", &b"late".as_slice(), move |storage, key, source| {
            HANGS.store(true, SeqCst);
            resumed.recv().unwrap();
            report.send(storage.put_new(key, source)).unwrap();
            Ok(())
        });
        assert!(result.is_err());

        resume.send(()).unwrap();
        assert!(reported.recv().unwrap().is_err());
        assert_eq!(target.storage.head("pieces/late").unwrap(), None);
    }
}
