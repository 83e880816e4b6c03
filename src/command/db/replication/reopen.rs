//! [`Databases::reopen`]: reloads the state in memory after the content of the store was replaced.
//!
//! In a cluster, a node calls this when it gains or loses a leadership, on a thread that may block. No other thread runs commands
//! meanwhile.

use crate::base::Result;
use crate::command::db::upkeep::ids::Ids;
use crate::command::db::{Databases, Occasion, Stored};
use crate::env::Env;
use std::sync::atomic::Ordering;

impl<E: Env> Databases<E> {
    /// Calls `exchange` to replace the content of the store, and reloads all state derived from it. Watched keys count as changed.
    ///
    /// Waits until no batch runs. Blocked clients stay blocked.
    ///
    /// # Errors
    /// The store fails, or has data that no version of this program wrote. Run no command before another call succeeds.
    pub fn reopen(&self, exchange: impl FnOnce()) -> Result<()> {
        let mut alone = self.lock_exclusive();
        let state = alone.access.state_mut();
        self.end_following();
        exchange();
        let count = state.dbs.len();
        let Stored { state: fresh, counts } = Stored::read(&*self.store, count, self.upkeep_of)?;
        self.ids.replace(Ids::open(&*self.store)?);
        self.counts.replace(counts);
        for db in 0..count {
            self.watchers.raise_all(db, &mut |_, _| true);
        }

        self.companions.forget();
        self.leftovers.may_have_copy_marks.store(true, Ordering::Release);
        self.due.sooner(0);
        *self.sizes.lock() = fresh.dbs.clone();
        *state = fresh;
        self.show_locked(Occasion::Replacement, state);
        Ok(())
    }
}
