//! [`AofWriter`] and [`load_aof`] provide a single-file command log for applications that manage their own data.
//!
//! The server uses a log of several files ([`CommandLog`](super::CommandLog)). Redis can load both kinds. It can also
//! load this one with `redis-cli --pipe`.

use super::append::AppendFile;
use super::format::put_command;
use super::load::{begins_with_snapshot, len};
use super::read::{Reader, Step};
use crate::base::{Error, Result};
use crate::env::{Condvar, Disk, Env, EnvCondvar, EnvJoin, Mutex, StdEnv};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// When commands are synced. Under every policy a command reaches the OS before the call returns, so it survives a
/// process crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AofSyncPolicy {
    /// Before the call returns.
    Always,
    /// Once per second. A power loss may lose the last second of writes.
    #[default]
    EverySecond,
    /// When the operating system chooses, and when the writer is dropped.
    No,
}

/// Appends commands to a file. Any thread may call it.
///
/// ```
/// use aidb::persistence::{AofSyncPolicy, AofWriter, load_aof};
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("appendonly.aof");
/// let writer = AofWriter::new(&path, AofSyncPolicy::Always)?;
/// writer.log_command(&["SET".to_string(), "key".to_string(), "value".to_string()])?;
/// drop(writer);
/// assert_eq!(load_aof(&path)?, [["SET", "key", "value"]]);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AofWriter<E: Env = StdEnv> {
    shared: Arc<Shared<E>>,
    policy: AofSyncPolicy,
    syncer: Option<E::Join>,
}

struct Shared<E: Env> {
    writing: Mutex<E, WriterState<E>>,
    changed: Condvar<E>,
}

struct WriterState<E: Env> {
    file: AppendFile<E>,
    buffer: Vec<u8>,
    /// Commands were appended since the last sync.
    needs_sync: bool,
    is_closing: bool,
}

impl<E: Env> std::fmt::Debug for AofWriter<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AofWriter").field("policy", &self.policy).finish_non_exhaustive()
    }
}

impl AofWriter {
    /// Opens the log at `path`, or creates it, to append after its last complete command. A torn tail is cut off.
    ///
    /// # Errors
    /// [`Persistence`](crate::ErrorKind::Persistence) with the offset if the log is corrupt, or an I/O error.
    pub fn new(path: impl AsRef<Path>, policy: AofSyncPolicy) -> Result<AofWriter> {
        AofWriter::open_in(StdEnv, path, policy)
    }
}

impl<E: Env> AofWriter<E> {
    /// As [`new`](AofWriter::new), in another environment.
    ///
    /// # Errors
    /// As [`new`](AofWriter::new).
    pub fn open_in(env: E, path: impl AsRef<Path>, policy: AofSyncPolicy) -> Result<AofWriter<E>> {
        let path = env.disk().absolute(path.as_ref());
        let end = walk(&env, &path, &mut |_, _| Ok(()))?;
        let file = AppendFile::open(&env, &path, end)?;
        let writing = WriterState { file, buffer: Vec::new(), needs_sync: false, is_closing: false };
        let shared = Arc::new(Shared { writing: Mutex::<E, _>::new(writing), changed: Condvar::<E>::default() });
        let syncing = shared.clone();
        let syncer = match policy {
            AofSyncPolicy::EverySecond => Some(env.spawn("aidb-aof-sync", move || syncing.sync_each_second())),
            AofSyncPolicy::Always | AofSyncPolicy::No => None,
        };
        let syncer = syncer.transpose().map_err(|error| Error::io("start a thread for", &path, error))?;
        Ok(AofWriter { shared, policy, syncer })
    }

    /// Appends a command: its name and its arguments.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the command is empty. On an I/O error or a full disk,
    /// nothing is appended. After a failed sync, every append fails.
    ///
    /// # Durability
    /// According to the [policy](AofSyncPolicy).
    pub fn log_command(&self, command: &[String]) -> Result<()> {
        if command.is_empty() {
            return Err(Error::invalid_argument("a command without a name"));
        }
        let writing = &mut *self.shared.writing.lock();
        writing.buffer.clear();
        put_command(&mut writing.buffer, command);
        writing.file.append(&writing.buffer)?;
        let is_first = !std::mem::replace(&mut writing.needs_sync, true);
        match self.policy {
            AofSyncPolicy::Always => return writing.sync(),
            AofSyncPolicy::EverySecond if is_first => self.shared.changed.notify_all(),
            AofSyncPolicy::EverySecond | AofSyncPolicy::No => {}
        }
        Ok(())
    }

    /// Makes everything logged so far durable.
    ///
    /// # Errors
    /// The device failed. From then on, every append fails.
    pub fn sync(&self) -> Result<()> {
        self.shared.writing.lock().sync()
    }
}

impl<E: Env> WriterState<E> {
    fn sync(&mut self) -> Result<()> {
        // Sync even if nothing is pending, since the background thread may not have finished its sync yet.
        self.needs_sync = false;
        self.file.sync()().inspect_err(|error| self.file.poison(error))
    }
}

impl<E: Env> Shared<E> {
    fn sync_each_second(&self) {
        let mut writing = self.writing.lock();
        while !writing.is_closing {
            if !writing.needs_sync {
                self.changed.wait(&mut writing);
                continue;
            }

            self.changed.wait_for(&mut writing, Duration::from_secs(1));
            writing.needs_sync = false;
            let sync = writing.file.sync();
            // Other threads can append during the sync.
            drop(writing);
            let synced = sync();
            writing = self.writing.lock();
            if let Err(error) = synced {
                // The next call returns the error.
                writing.file.poison(&error);
            }
        }
    }
}

impl<E: Env> Drop for AofWriter<E> {
    fn drop(&mut self) {
        self.shared.writing.lock().is_closing = true;
        self.shared.changed.notify_all();
        if let Some(syncer) = self.syncer.take() {
            syncer.join();
        }
        if let Err(error) = self.sync() {
            tracing::error!(%error, "the last commands logged may be lost");
        }
    }
}

/// Reads the commands of a log, each as a list of words. An incomplete command or transaction at the end is skipped.
///
/// # Errors
/// [`Persistence`](crate::ErrorKind::Persistence) with the offset if the log is corrupt or an argument is not valid
/// UTF-8, or an I/O error.
pub fn load_aof(path: impl AsRef<Path>) -> Result<Vec<Vec<String>>> {
    load_aof_in(&StdEnv, path)
}

/// As [`load_aof`], in another environment.
///
/// # Errors
/// As [`load_aof`].
pub fn load_aof_in<E: Env>(env: &E, path: impl AsRef<Path>) -> Result<Vec<Vec<String>>> {
    let path = path.as_ref();
    if len(env.disk(), path)?.is_none() {
        return Err(Error::not_found(format_args!("there is no log at {}", path.display())));
    }

    let mut commands = Vec::new();
    let end = walk(env, path, &mut |offset, args| {
        let words = args.iter().map(|arg| std::str::from_utf8(arg).map(str::to_owned)).collect::<Result<Vec<_>, _>>();
        let words = words.map_err(|_| Error::persistence(path, offset, "a command argument is not UTF-8 text"))?;
        commands.push((offset, words));
        Ok(())
    })?;

    if len(env.disk(), path)? != Some(end) {
        let name = path.display();
        tracing::warn!(file = %name, offset = %end, "ignoring a truncated final command or transaction");
    }
    Ok(commands.into_iter().filter(|(offset, _)| *offset < end).map(|(_, words)| words).collect())
}

/// Receives each command with its offset.
type Visit<'v> = &'v mut dyn FnMut(u64, &[&[u8]]) -> Result<()>;

/// Visits each complete command with its offset. Returns the end of the last one, or the start of an incomplete
/// transaction.
fn walk<E: Env>(env: &E, path: &Path, visit: Visit<'_>) -> Result<u64> {
    let Some(bytes) = len(env.disk(), path)? else { return Ok(0) };
    if begins_with_snapshot(env.disk(), path, bytes)? {
        return Err(Error::persistence(
            path,
            0,
            "the log begins with a snapshot (RDB), which only the server can load",
        ));
    }

    let mut reader = Reader::open(env.disk(), path, 0)?;
    let mut open = None;
    while reader.step()? == Step::Command {
        let offset = reader.offset();
        let args = reader.args().collect::<Vec<_>>();
        if args[0].eq_ignore_ascii_case(b"multi") {
            open = Some(offset);
        } else if args[0].eq_ignore_ascii_case(b"exec") {
            open = None;
        }
        visit(offset, &args)?;
    }
    Ok(open.unwrap_or(reader.offset()))
}
