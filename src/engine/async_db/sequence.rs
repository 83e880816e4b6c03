//! [`AsyncSequence`]: an ID sequence for async code.

use super::AsyncDb;
use crate::base::Result;
use crate::blocking::Deferred;
use crate::typed::Sequence;
use std::fmt;
use std::sync::Arc;

/// A [`Sequence`] for async code. It is cheap to clone, and keeps the database open.
#[derive(Clone)]
pub struct AsyncSequence {
    blocking: Arc<Deferred<Sequence>>,
    db: AsyncDb,
}

impl AsyncDb {
    /// Opens the ID sequence `name`; see [`DB::sequence`](crate::DB::sequence).
    pub async fn sequence(&self, name: &str) -> Result<AsyncSequence> {
        let name = name.to_owned();
        let blocking = self.after_writes(move |db| db.sequence(&name)).await?;
        Ok(AsyncSequence { blocking: self.share(blocking), db: self.clone() })
    }
}

impl AsyncSequence {
    /// Returns the next ID; see [`Sequence::next`]. Cancelling it may skip one.
    pub async fn next(&self) -> Result<u64> {
        if let Some(id) = self.blocking.try_next() {
            return Ok(id);
        }
        let blocking = Arc::clone(&self.blocking);
        self.db.run(move |_| blocking.next()).await
    }
}

impl fmt::Debug for AsyncSequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Sequence::fmt(&self.blocking, f)
    }
}
