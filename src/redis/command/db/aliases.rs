//! Compatibility wrappers for methods from earlier releases. Any command may be long-running, so none has to declare
//! it.

use super::batch::changes::Changes;
use super::{
    Batch, BlockOptions, Change, Class, Commit, CommitFailure, Context, Ctx, Databases, Eviction, KeyLocks, Maintained,
    Message, Plan, VisitKey,
};
use crate::base::Result;
use crate::command::Failure;
use crate::env::Env;
use std::time::Duration;

pub use crate::command::find_command;

/// Runs `work`, then reports the changes that its batches made once their locks are released.
fn run_and_report<R>(report: &mut dyn FnMut(&Change<'_>), work: impl FnOnce(&mut dyn FnMut(&Plan)) -> R) -> R {
    let mut all = Changes::default();
    let result = work(&mut |plan| {
        for one in plan.changes() {
            all.note(one.db, one.key, one.class, one.event, one.modifies);
        }
    });
    for change in all.iter() {
        report(&change);
    }
    result
}

#[doc(hidden)]
impl<E: Env> Databases<E> {
    pub fn tell_all(&self, all: bool) {
        self.record_all_events(all);
    }

    pub fn tell<A: AsRef<[u8]>>(&self, command: &[A]) -> Result<()> {
        self.propagate(command)
    }

    pub fn stand_still(&self, until_ms: u64) {
        self.pause_expiry(until_ms);
    }

    pub fn is_busy(&self) -> bool {
        false
    }

    pub fn hold<'d>(&'d self, plan: &mut Plan) -> Option<KeyLocks<'d, E>> {
        Some(self.locks.lock(plan))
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
        report: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Maintained> {
        run_and_report(report, |notify| self.remove_expired(plan, context, limit, notify))
    }

    pub fn has_room(&self, coming: u64) -> bool {
        self.fits_memory(coming)
    }

    pub fn make_room(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        report: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Eviction> {
        self.evict_to_fit(context, coming, bytes_max, report)
    }

    pub fn evict_to_fit(
        &self,
        context: Context,
        coming: u64,
        bytes_max: u64,
        report: &mut dyn FnMut(&Change<'_>),
    ) -> Result<Eviction> {
        run_and_report(report, |notify| self.evict(context, coming, bytes_max, notify))
    }
}

#[doc(hidden)]
impl<E: Env> Batch<'_, E> {
    pub fn has_write(&self) -> bool {
        self.ran_write_command()
    }

    pub fn commit_telling(self, notify: impl FnOnce(&Plan)) -> Result<Commit, CommitFailure> {
        self.commit_and_notify(notify)
    }

    pub fn serve_after(&mut self, from: usize, took: Duration) {
        if !self.databases.locks.watchers().is_empty() {
            self.context.now_ms += took.as_millis() as u64;
            self.serve(from);
        }
    }

    pub fn take_messages(&mut self) -> Vec<Message> {
        self.plan.work.output.changes.take_messages()
    }
}

#[doc(hidden)]
impl Plan {
    pub fn only_looks(&mut self, no_touch: bool) {
        self.set_no_touch(no_touch);
    }

    pub fn has_time(&self) -> bool {
        false
    }
}

#[doc(hidden)]
impl Ctx<'_> {
    pub fn walk_keys(&mut self, from: u64, visit: &mut VisitKey<'_>) -> Result<(), Failure> {
        self.scan().keys(from, visit)
    }

    pub fn copy(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        self.mover().copy(from, to, to_db)
    }

    pub fn rename(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        self.mover().rename(from, to, to_db)
    }

    pub fn set_use(&mut self, key: &[u8], idle_seconds: Option<u32>, frequency: Option<u8>) -> Result<(), Failure> {
        self.usage().set(key, idle_seconds, frequency)
    }

    pub fn idle_seconds(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        self.usage().idle_seconds(key)
    }

    pub fn use_frequency(&mut self, key: &[u8]) -> Result<Option<u32>, Failure> {
        self.usage().frequency(key)
    }

    pub fn flush(&mut self) {
        self.databases().flush();
    }

    pub fn swap(&mut self, a: usize, b: usize) {
        self.databases().swap(a, b);
    }

    pub fn while_waiting(&mut self, block_options: BlockOptions) {
        self.blocking().set_options(block_options);
    }

    pub fn only_looks(&mut self) {
        self.no_touch();
    }

    pub fn note(&mut self, key: &[u8], class: Class, event: &'static str) {
        self.notify(key, class, event);
    }

    pub fn instead(&mut self, args: &[&[u8]]) {
        self.propagate_as(args);
    }

    pub fn instead_nothing(&mut self) {
        self.propagate_nothing();
    }

    pub fn has_time(&self) -> bool {
        true
    }

    pub fn want_time(&mut self) -> Failure {
        Failure::Unlocked
    }
}
