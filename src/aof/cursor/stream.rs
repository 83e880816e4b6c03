//! A cursor as a [`Stream`]: [`CursorStream`], for any executor.
//!
//! Reading blocks the polling thread, as file reads do; waiting at the visible end does not. The task registers its waker in the log's
//! watch, then checks once more, so that no growth is missed.

use super::*;
use crate::log::notifier::WakerKey;
use futures_core::Stream;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Yields the records of a [`Cursor`].
///
/// No waker exists for a log that another process writes. There the stream ends where a cursor that does not follow would.
#[derive(Debug)]
pub struct CursorStream<E: Env> {
    cursor: Cursor<E>,
    key: WakerKey,
}

impl<E: Env> Unpin for CursorStream<E> {}

impl<E: Env> CursorStream<E> {
    pub(super) fn new(cursor: Cursor<E>) -> CursorStream<E> {
        CursorStream { cursor, key: WakerKey::default() }
    }

    fn poll(&mut self) -> Result<Next> {
        match self.cursor.prepare()? {
            Next::Nothing(seen) if self.cursor.follow => match self.cursor.chain.is_open() {
                Ok(true) => Ok(Next::Nothing(seen)),
                // The close may have made its last records visible since the look.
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

impl<E: Env> Stream for CursorStream<E> {
    type Item = Result<Record>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Record>>> {
        let this = self.get_mut();
        for looked_again in [false, true] {
            match this.poll() {
                Ok(Next::Record(record)) => return Poll::Ready(Some(Ok(this.cursor.show(record).to_record()))),
                Ok(Next::Ended) => return Poll::Ready(None),
                Ok(Next::Nothing(_)) if looked_again => return Poll::Pending,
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

impl<E: Env> Drop for CursorStream<E> {
    fn drop(&mut self) {
        if let Some(watch) = self.cursor.chain.watch() {
            watch.leave(&mut self.key);
        }
    }
}
