//! Methods of earlier releases, on top of the present ones. Every command may take long now, so none has to ask for time.

use super::changes::Changes;
use super::{Batch, Change, Context, Ctx, Databases, Eviction, KeyLocks, Maintained, Message, Plan};
use crate::base::Result;
use crate::command::Failure;
use crate::env::Env;
use std::time::Duration;

pub use crate::command::find_command;

/// Runs `work`, and reports the changes of its batches after their locks are released.
fn reporting<R>(report: &mut dyn FnMut(&Change<'_>), work: impl FnOnce(&mut dyn FnMut(&Plan)) -> R) -> R {
    let mut all = Changes::default();
    let done = work(&mut |plan| {
        plan.changes().for_each(|one| all.note(one.db, one.key, (one.class, one.event), one.modifies))
    });
    all.iter().for_each(|change| report(&change));
    done
}

#[doc(hidden)]
impl<E: Env> Databases<E> {
    pub fn is_busy(&self) -> bool {
        false
    }

    pub fn hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        Some(self.lock(plan))
    }

    pub fn hold_long<'d>(&'d self, plan: &mut Plan, mut again: impl FnMut() -> bool) -> Option<KeyLocks<'d, E>> {
        self.hold_while(plan, &mut again)
    }

    pub fn hold_free<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        self.try_hold(plan)
    }

    pub fn maintain(
        &self,
        plan: &mut Plan,
        context: Context,
        limit: usize,
        tell: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Maintained> {
        reporting(tell, |notify| self.remove_expired(plan, context, limit, notify))
    }

    pub fn has_room(&self, coming: u64) -> bool {
        self.fits_memory(coming)
    }

    pub fn make_room(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        tell: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Eviction> {
        self.evict_to_fit(context, coming, bytes_max, tell)
    }

    pub fn evict_to_fit(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        tell: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Eviction> {
        reporting(tell, |notify| self.evict(context, coming, bytes_max, notify))
    }
}

#[doc(hidden)]
impl<E: Env> Batch<'_, E> {
    pub fn serve_after(&mut self, from: usize, took: Duration) {
        if !self.databases.watchers.is_empty() {
            self.context.now_ms += took.as_millis() as u64;
            self.serve(from);
        }
    }

    pub fn take_messages(&mut self) -> Vec<Message> {
        self.plan.work.changes.take_messages()
    }
}

#[doc(hidden)]
impl Plan {
    pub fn has_time(&self) -> bool {
        false
    }
}

#[doc(hidden)]
impl Ctx<'_> {
    pub fn has_time(&self) -> bool {
        true
    }

    pub fn want_time(&mut self) -> Failure {
        Failure::Unlocked
    }
}
