//! A client: runs its steps against the open engine and records its calls and their results.

use super::attempt::{Aborted, Attempt, whole};
use super::opened::Opened;
use super::workload::{Act, Close, Manner, Op, is_account};
use super::{Shared, counter};
use crate::SimEnv;
use crate::check::history::Promise;
use crate::check::value::{KeyId, Stamp, StepId, encode};
use crate::profile::engine::workload::{Level, Write};
use crate::profile::walk::Walker;
use aidb::env::Env;
use aidb::lsm::{WriteBatch, WriteOptions};
use std::collections::BTreeMap;
use std::time::Duration;

/// A client of one open database instance.
pub(super) struct Client {
    pub(super) env: SimEnv,
    pub(super) opened: Opened,
    pub(super) shared: Shared,
}

impl Client {
    pub(super) fn step(&self, id: StepId, op: &Op) {
        match op {
            Op::Transaction { manner, acts, close, tries } => self.transaction((id, *manner), acts, *close, *tries),
            Op::Write { writes, level } => self.write(id, writes, *level),
            Op::Audit { back } => self.audit(id, *back),
            Op::Count { way } => {
                if let Some(counter) = &self.opened.counter {
                    counter::increment(&self.shared, counter, id, *way);
                }
            }
            Op::Flush => self.shared.durability_barrier(id, "flush", Promise::Power, || self.opened.engine.flush()),
            Op::Compact => {
                let compact = || self.opened.engine.force_compaction();
                self.shared.durability_barrier(id, "force_compaction", Promise::None, compact);
            }
            Op::Persist { level } => {
                let persist = || self.opened.engine.persist(level.durability());
                self.shared.durability_barrier(id, "persist", level.promise(), persist);
            }
            Op::Sleep { us } => self.env.sleep(Duration::from_micros((*us).into())),
        }
    }

    fn transaction(&self, params: (StepId, Manner), acts: &[Act], close: Close, tries: u8) {
        let mut written = 0;
        for _ in 0..=tries {
            let mut attempt = Attempt::begin(&self.env, &self.opened, &self.shared, params, &mut written);
            let mut result = Ok(());
            for act in acts {
                result = attempt.act(act);
                if result.is_err() {
                    break;
                }
            }
            if self.shared.failed() {
                return;
            }

            let result = result.and_then(|()| match close {
                Close::Commit(level) => attempt.commit(level),
                Close::RollBack | Close::Drop => {
                    attempt.undo(close == Close::RollBack);
                    Ok(())
                }
            });
            if !matches!(result, Err(Aborted::Conflict)) {
                return;
            }
        }
    }

    fn write(&self, id: StepId, writes: &[Write], level: Level) {
        let mut batch = WriteBatch::new();
        let mut net_effects: BTreeMap<KeyId, Option<Stamp>> = BTreeMap::new();
        for write in writes.iter().filter(|write| !is_account(write.key)) {
            let stamp = write.bytes.map(|bytes| Stamp::put(id, bytes));
            let keys = self.shared.keys();
            let value = stamp.map(|stamp| encode(write.key, stamp));
            match write.until {
                Some(_) => self.opened.push_range(&mut batch, keys, write.key),
                None => self.opened.push(&mut batch, keys, write.key, value.as_deref()),
            }
            net_effects.insert(write.key, stamp);
        }

        let operations = batch.len() as u64;
        if operations == 0 {
            return;
        }

        let index = self.shared.commit_called(id, net_effects.into_iter().collect(), operations, level.promise());
        let written = self.opened.engine.write_opt(batch, WriteOptions { durability: Some(level.durability()) });
        self.shared.committed(|| format!("write in step {id}"), index, written);
    }

    fn audit(&self, id: StepId, back: bool) {
        let called = self.shared.tick();
        let snapshot = self.opened.engine.snapshot();
        let view = self.shared.view(id, called, Some(snapshot.seq().0));
        let mut entries = Vec::new();
        for part in self.opened.parts((0, self.shared.keys().count())) {
            let iterator = match self.opened.seen(&self.shared, &snapshot, part) {
                Ok(iterator) => iterator,
                Err(error) => return self.shared.record_error(|| format!("snapshot in step {id}"), &error),
            };
            let scan = &whole(part, back);
            let sights = Walker { env: &self.env, shared: &self.shared, id, scan, range: part }.walk(iterator);
            let complete = sights.iter().any(|sight| (sight.start, sight.end) == part);
            entries.extend(sights.iter().flat_map(|sight| sight.found.iter().copied()));
            self.shared.saw(view, sights);
            if !complete {
                return;
            }
        }
        self.shared.check_balance(|| format!("the audit of step {id}"), entries);
    }
}
