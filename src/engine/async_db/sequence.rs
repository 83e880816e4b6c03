//! [`AsyncSequence`]: an ID sequence for async code.

use super::AsyncDb;
use crate::base::Result;
use crate::blocking::Deferred;
use crate::env::{Env, StdEnv};
use crate::typed::Sequence;
use std::fmt;
use std::sync::Arc;

/// A [`Sequence`] for async code. It is cheap to clone, and keeps the database open.
pub struct AsyncSequence<E: Env = StdEnv> {
    blocking: Arc<Deferred<Sequence<E>, E>>,
    db: AsyncDb<E>,
}

impl<E: Env> AsyncDb<E> {
    /// Opens the ID sequence `name`; see [`Engine::sequence`](crate::Engine::sequence).
    pub async fn sequence(&self, name: &str) -> Result<AsyncSequence<E>> {
        let name = name.to_owned();
        let blocking = self.after_writes(move |db| db.sequence(&name)).await?;
        Ok(AsyncSequence { blocking: self.share(blocking), db: self.clone() })
    }
}

impl<E: Env> AsyncSequence<E> {
    /// Returns the next ID; see [`Sequence::next`]. Cancelling it may skip one.
    pub async fn next(&self) -> Result<u64> {
        if let Some(id) = self.blocking.try_next() {
            return Ok(id);
        }
        let blocking = Arc::clone(&self.blocking);
        self.db.run(move |_| blocking.next()).await
    }
}

impl<E: Env> Clone for AsyncSequence<E> {
    fn clone(&self) -> Self {
        AsyncSequence { blocking: Arc::clone(&self.blocking), db: self.db.clone() }
    }
}

impl<E: Env> fmt::Debug for AsyncSequence<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Sequence::fmt(&self.blocking, f)
    }
}
