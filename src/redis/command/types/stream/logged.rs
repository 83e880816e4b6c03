//! Logs consumer group commands by their effects, because the commands themselves depend on the clock or block.
//!
//! | effect | in the log |
//! |---|---|
//! | a consumer is created | `XGROUP CREATECONSUMER` |
//! | entries are delivered or claimed | `XCLAIM` with `TIME`, `RETRYCOUNT`, `FORCE`; one per run of equal values |
//! | deleted entries are no longer pending | `XACK` |
//! | the group moves to another id | `XGROUP SETID` with `ENTRIESREAD` |
//!
//! `XNACK` is logged verbatim.

use super::format::{Consumer, Group, Pending};
use super::id::Id;
use crate::command::Ctx;
use std::collections::BTreeMap;

/// The changes made to a group since it was opened.
pub(super) struct GroupChanges {
    before: Group,
    /// Each changed entry and its new state, in change order. `None` means that it is no longer pending.
    entries: Vec<(Id, Option<Pending>)>,
}

impl GroupChanges {
    pub(super) fn new(before: &Group) -> GroupChanges {
        GroupChanges { before: *before, entries: Vec::new() }
    }

    pub(super) fn assigned(&mut self, id: Id, pending: &Pending) {
        self.entries.push((id, Some(pending.clone())));
    }

    pub(super) fn released(&mut self, id: Id) {
        self.entries.push((id, None));
    }

    /// Logs the changes to group `name` in the stream at `key`. `after` is the group's new state.
    pub(super) fn log(
        &mut self,
        ctx: &mut Ctx<'_>,
        key: &[u8],
        name: &[u8],
        after: &Group,
        consumers: &BTreeMap<Vec<u8>, Consumer>,
    ) {
        for (consumer, _) in consumers.iter().filter(|(_, consumer)| consumer.number >= self.before.next_consumer) {
            ctx.propagate_as(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer]);
        }
        let entries = std::mem::take(&mut self.entries);
        for run in entries.chunk_by(|a, b| a.1 == b.1) {
            let ids: Vec<String> = run.iter().map(|(id, _)| id.to_string()).collect();
            let ids = ids.iter().map(|id| id.as_bytes());
            let Some(Pending { time, count, consumer }) = &run[0].1 else {
                ctx.propagate_as(&[&b"XACK"[..], key, name].into_iter().chain(ids).collect::<Vec<_>>());
                continue;
            };
            let time = time.to_string();
            let count = count.to_string();
            let options = [&b"TIME"[..], time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"];
            let claim = [&b"XCLAIM"[..], key, name, consumer, b"0"].into_iter().chain(ids).chain(options);
            ctx.propagate_as(&claim.collect::<Vec<_>>());
        }

        if (self.before.last, self.before.read) != (after.last, after.read) {
            let read = after.read.map_or("-1".to_owned(), |read| read.to_string());
            let last = after.last.to_string();
            let options = [last.as_bytes(), b"ENTRIESREAD", read.as_bytes()];
            ctx.propagate_as(&[&[&b"XGROUP"[..], b"SETID", key, name], &options[..]].concat());
        }
    }
}
