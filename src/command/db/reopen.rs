//! [`Databases::reopen`]: reloads the state in memory after the content of the store was replaced.
//!
//! In a cluster, a node calls this when it gains or loses a leadership, on a thread that may block. No other thread runs commands
//! meanwhile.

use super::ids::Ids;
use super::{Databases, Stored, Stripe};
use crate::base::Result;
use crate::env::Env;
use std::sync::atomic::Ordering;

impl<E: Env> Databases<E> {
    /// Calls `exchange` to replace the content of the store, and reloads all state derived from it. Watched keys count as changed.
    ///
    /// Waits until no batch and no long command runs. Blocked clients stay blocked.
    ///
    /// # Errors
    /// The store fails, or has data that no version of this program wrote. Run no command before another call succeeds.
    pub fn reopen(&self, exchange: impl FnOnce()) -> Result<()> {
        let mut state = self.lock_exclusive();
        self.end_following();
        exchange();
        let count = state.dbs.len();
        let Stored { state: fresh, counts } = Stored::read(&*self.store, count)?;
        self.ids.replace(Ids::open(&*self.store)?);
        for Stripe(stripe) in &self.stripes {
            let mut guarded = stripe.lock();
            guarded.counts.clear();
            (0..count).for_each(|db| guarded.interests.raise_all(db, &mut |_, _| true));
        }
        for (stripe, count) in counts {
            self.stripes[usize::from(stripe)].0.lock().counts.push(count);
        }
        self.companions.forget();
        self.may_have_copy_marks.store(true, Ordering::Release);
        self.due.sooner(0);
        *self.sizes.lock() = fresh.dbs.clone();
        *state = fresh;
        Ok(())
    }
}
