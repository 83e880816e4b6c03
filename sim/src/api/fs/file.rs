//! [`File`]: async access to a simulated file, with one operation in progress at a time.

use super::blocking::{self, Flags};
use super::{Metadata, offload};
use crate::api::services::accepted_bytes;
use crate::fault::service::Counter;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::sync::Mutex;

/// Tokio's limit for a single read or write.
const CHUNK_BYTES_MAX: usize = 2 << 20;

open_options!();

impl OpenOptions {
    /// Opens a file, or a directory in order to sync it.
    pub async fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        let flags = self.0;
        let path = path.as_ref().to_owned();
        let file = offload(move || flags.open(&path)).await?;
        Ok(File { file: Arc::new(file), progress: Mutex::default() })
    }
}

/// An open file or directory.
///
/// As in tokio, a write completes in the background, and only the next write or `flush` returns its error. **Call
/// `flush` before [`sync_all`](Self::sync_all)**, which succeeds even if the last write has failed.
pub struct File {
    file: Arc<blocking::File>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    running: Option<Pin<Box<dyn Future<Output = Completed> + Send>>>,
    write_error: Option<io::Error>,
}

enum Completed {
    Read(io::Result<Vec<u8>>),
    Write(io::Result<()>),
    Seek(io::Result<u64>),
}

impl Progress {
    fn start(&mut self, file: &Arc<blocking::File>, job: impl FnOnce(&blocking::File) -> Completed + Send + 'static) {
        let file = Arc::clone(file);
        self.running = Some(Box::pin(offload(move || job(&file))));
    }

    fn poll_completed(&mut self, context: &mut Context<'_>) -> Poll<Option<Completed>> {
        let Some(running) = &mut self.running else { return Poll::Ready(None) };
        let completed = ready!(running.as_mut().poll(context));
        self.running = None;
        Poll::Ready(Some(completed))
    }

    /// Deals with an operation that nobody is waiting for.
    fn absorb(&mut self, file: &blocking::File, completed: Option<Completed>) {
        match completed {
            Some(Completed::Read(Ok(bytes))) => file.unread(bytes.len()),
            Some(Completed::Write(Err(error))) => self.write_error = Some(error),
            _ => {}
        }
    }
}

impl File {
    /// Opens a file for reading, or a directory in order to sync it.
    pub async fn open(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().read(true).open(path).await
    }

    /// Creates or truncates a file, and opens it for writing.
    pub async fn create(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().write(true).create(true).truncate(true).open(path).await
    }

    /// Creates a file that must not exist yet, and opens it for reading and writing.
    pub async fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
        File::options().read(true).write(true).create_new(true).open(path).await
    }

    /// Returns options that are all off.
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// Makes a file's contents or a directory's entries durable.
    pub async fn sync_all(&self) -> io::Result<()> {
        self.call(blocking::File::sync_all).await
    }

    /// The same as [`sync_all`](Self::sync_all), because there are no timestamps to skip.
    pub async fn sync_data(&self) -> io::Result<()> {
        self.sync_all().await
    }

    /// Truncates the file, or extends it with zeros.
    pub async fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.call(move |file| file.set_len(bytes)).await
    }

    /// Returns the file's type and length.
    pub async fn metadata(&self) -> io::Result<Metadata> {
        self.call(blocking::File::metadata).await
    }

    async fn call<R: Send + 'static>(&self, job: impl FnOnce(&blocking::File) -> R + Send + 'static) -> R {
        let mut progress = self.progress.lock().await;
        let completed = poll_fn(|context| progress.poll_completed(context)).await;
        progress.absorb(&self.file, completed);

        let file = Arc::clone(&self.file);
        offload(move || job(&file)).await
    }

    fn parts(self: Pin<&mut Self>) -> (&Arc<blocking::File>, &mut Progress) {
        let File { file, progress } = self.get_mut();
        (file, progress.get_mut())
    }
}

impl AsyncRead for File {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (file, progress) = self.parts();
        while out.remaining() > 0 {
            let completed = ready!(progress.poll_completed(context));
            if let Some(Completed::Read(bytes)) = completed {
                // A cancelled read may have asked for more than this one.
                let bytes = bytes?;
                let count = bytes.len().min(out.remaining());
                out.put_slice(&bytes[..count]);
                file.unread(bytes.len() - count);
                break;
            }

            progress.absorb(file, completed);
            let mut bytes = vec![0; out.remaining().min(CHUNK_BYTES_MAX)];
            progress.start(file, move |mut file| {
                Completed::Read(file.read(&mut bytes).map(|count| bytes[..count].to_vec()))
            });
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for File {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(context))?;
        let count = bytes.len().min(CHUNK_BYTES_MAX);
        // `write_all` would split an append, which lets another one in between.
        let count = if self.file.appends() { count } else { accepted_bytes(Counter::FileWrites, count) };
        let bytes = bytes[..count].to_vec();
        let (file, progress) = self.parts();
        progress.start(file, move |mut file| Completed::Write(file.write_all(&bytes)));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (file, progress) = self.parts();
        let completed = ready!(progress.poll_completed(context));
        progress.absorb(file, completed);
        Poll::Ready(progress.write_error.take().map_or(Ok(()), Err))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

impl AsyncSeek for File {
    fn start_seek(self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let (file, progress) = self.parts();
        if progress.running.is_some() {
            return Err(io::Error::other("another file operation is pending: call poll_complete before start_seek"));
        }
        progress.start(file, move |mut file| Completed::Seek(file.seek(to)));
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let (file, progress) = self.parts();
        match ready!(progress.poll_completed(context)) {
            Some(Completed::Seek(position)) => return Poll::Ready(position),
            other => progress.absorb(file, other),
        }
        Poll::Ready(Ok(file.position()))
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}
