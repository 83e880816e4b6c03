//! A cursor as a [`Stream`]: [`CursorStream`], for any executor.
//!
//! File reads block the polling thread, but waiting for new records does not. The task registers its waker with the
//! log's notifier and then checks again, so that no append is missed.

use super::*;
use crate::log::notifier::WakerKey;
use futures_core::Stream;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Yields the records of a [`Cursor`].
///
/// A log written by another process cannot wake the task, so the stream then ends where a non-following cursor would.
#[derive(Debug)]
pub struct CursorStream {
    cursor: Cursor,
    key: WakerKey,
}

impl Unpin for CursorStream {}

impl CursorStream {
    pub(super) fn new(cursor: Cursor) -> CursorStream {
        CursorStream { cursor, key: WakerKey::default() }
    }

    fn poll(&mut self) -> Result<Next> {
        match self.cursor.prepare()? {
            Next::Nothing(seen) if self.cursor.follow => match self.cursor.chain.is_open() {
                Ok(true) => Ok(Next::Nothing(seen)),
                // Closing may have made the last records visible since the previous check.
                Ok(false) => match self.cursor.prepare()? {
                    Next::Nothing(_) => Ok(Next::Ended),
                    next => Ok(next),
                },
                Err(error) => Err(self.cursor.failed(error)),
            },
            Next::Nothing(_) | Next::Ended => Ok(Next::Ended),
            record @ Next::Record(_) => Ok(record),
        }
    }
}

impl Stream for CursorStream {
    type Item = Result<Record>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Record>>> {
        let this = self.get_mut();
        for is_registered in [false, true] {
            match this.poll() {
                Ok(Next::Record(record)) => return Poll::Ready(Some(Ok(this.cursor.consume(record).to_record()))),
                Ok(Next::Ended) => return Poll::Ready(None),
                Ok(Next::Nothing(_)) if is_registered => return Poll::Pending,
                Ok(Next::Nothing(_)) => match this.cursor.chain.watch() {
                    Some(watch) => watch.enter(&mut this.key, context.waker()),
                    None => return Poll::Ready(None),
                },
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
        }
        Poll::Pending
    }
}

impl Drop for CursorStream {
    fn drop(&mut self) {
        if let Some(watch) = self.cursor.chain.watch() {
            watch.leave(&mut self.key);
        }
    }
}
