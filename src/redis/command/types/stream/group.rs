//! [`Group`]: a consumer group of a stream, with its consumers and pending entries.
//!
//! A command opens it with its stream, changes it, and saves it with [`Group::store`]. Every change of a pending entry
//! uses [`assign`](Group::assign) or [`release`](Group::release), which update the counts and the list of each
//! consumer.
//!
//! **Rounds.** In a queue workload, every acknowledgment leaves a tombstone in front of the pending entries. When
//! tombstones far outnumber pending entries, `store` rewrites the pending entries under a new generation number (a
//! *round*) and range-deletes the old round. A scan therefore skips few tombstones wherever it starts. Scans also count
//! elements and stop at the last one, because stepping past it could run into more tombstones.

use super::format::{self, Consumer, Keys, Pending, behind, parse_owned, parse_pending};
use super::handle::Stream;
use super::id::Id;
use super::logged::GroupChanges;
use crate::command::db::features::Feature;
use crate::command::db::{Class, Ctx, damaged};
use crate::command::{Failure, Outcome};
use aidb_env::{hooks, planted};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Maximum tombstones that a scan may skip, in addition to four per pending entry.
const TOMBSTONE_SLACK: u64 = 1024;
/// Groups with more pending entries are not rewritten.
const REWRITTEN_MAX: u64 = 4096;
/// How many pending entries are listed at a time when their consumer is removed.
const REMOVAL_BATCH_LEN: u64 = if cfg!(test) { 16 } else { 4096 };

/// Called with each consumer's name and state.
pub(super) type EachConsumer<'e> = &'e mut dyn FnMut(&[u8], &Consumer) -> Outcome;

/// A handle to a consumer group. Changes must be saved with `store`.
pub(super) struct Group<'g> {
    pub(super) name: &'g [u8],
    pub(super) head: format::Group,
    keys: Keys,
    /// Consumers loaded or created by this command, which `store` writes back.
    consumers: BTreeMap<Vec<u8>, Consumer>,
    /// Pending entry changes to propagate. Only recorded if commands are logged.
    changes: GroupChanges,
}

impl<'g> Group<'g> {
    /// Opens the named group, if it exists.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn open(ctx: &Ctx<'_>, stream: &Stream<'_>, name: &'g [u8]) -> Result<Option<Group<'g>>, Failure> {
        let raw = stream.keys.group(name);
        let Some(value) = ctx.element(&raw)? else { return Ok(None) };
        let (_, head) = format::Group::parse(&raw, &value).ok_or_else(|| damaged("malformed consumer group"))?;
        Ok(Some(Group::with(stream, name, head)))
    }

    /// Creates a group with an unused name. The caller saves both the group and the stream.
    pub(super) fn new(stream: &mut Stream<'_>, name: &'g [u8], last: Id, read: Option<u64>) -> Group<'g> {
        let head = format::Group { number: stream.head.next_group, last, read, ..format::Group::default() };
        stream.head.next_group += 1;
        stream.head.groups += 1;
        Group::with(stream, name, head)
    }

    fn with(stream: &Stream<'_>, name: &'g [u8], head: format::Group) -> Group<'g> {
        let keys = stream.keys.clone();
        let consumers = BTreeMap::new();
        Group { name, head, keys, consumers, changes: GroupChanges::new(&head) }
    }

    /// Propagates the changes made since the group was opened, in place of the original command.
    pub(super) fn log(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) {
        ctx.propagate_nothing();
        if ctx.is_logged() {
            self.changes.log(ctx, key, self.name, &self.head, &self.consumers);
        }
    }

    /// Removes the group with all its data. The caller saves the stream.
    pub(super) fn destroy(self, ctx: &mut Ctx<'_>, stream: &mut Stream<'_>) {
        ctx.delete_element(&self.keys.group(self.name));
        let (low, high) = self.keys.inside(self.head.number);
        ctx.delete_elements(&low, &high);
        stream.head.groups -= 1;
    }

    /// Saves the group and its changed consumers.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn store(mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let removed = u64::from(self.head.removed);
        let pending = self.head.pending;
        let tombstone_slack = hooks::limit("cmd.group_removed", TOMBSTONE_SLACK);
        if removed > 4 * pending + tombstone_slack && pending <= REWRITTEN_MAX {
            self.begin_round(ctx)?;
        }
        for (name, consumer) in &self.consumers {
            ctx.put_element(&self.keys.consumer(self.head.number, name), consumer.encode(name));
        }
        ctx.put_element(&self.keys.group(self.name), self.head.encode(self.name));
        Ok(())
    }

    /// Rewrites the pending entries under the next round, to skip the tombstones of the old one.
    fn begin_round(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        let Some(next) = self.head.round.checked_add(1).filter(|next| *next < u32::MAX) else { return Ok(()) };
        let mut left = Vec::new();
        self.walk(ctx, (Id::MIN, Id::MAX), &mut |id, pending| {
            left.push((id, pending));
            ControlFlow::Continue(())
        })?;
        for (low, high) in &self.keys.round(&self.head) {
            ctx.delete_elements(low, high);
        }

        self.head.round = next;
        self.head.removed = 0;
        planted!("cmd_group_rewritten_short" => let left = left.into_iter().skip(1).collect());
        for (id, pending) in left {
            if let Some(owner) = pending.owner() {
                let number = self.consumer(ctx, owner)?.ok_or_else(missing_consumer)?.number;
                ctx.put_element(&self.keys.owned(&self.head, number, id), Vec::new());
            }
            ctx.put_element(&self.keys.pending(&self.head, id), pending.encode());
        }
        Ok(())
    }

    // --- consumers ---

    /// Returns a mutable reference to the named consumer, if it exists.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn consumer(&mut self, ctx: &Ctx<'_>, name: &[u8]) -> Result<Option<&mut Consumer>, Failure> {
        if !self.consumers.contains_key(name) {
            let raw = self.keys.consumer(self.head.number, name);
            let Some(value) = ctx.element(&raw)? else { return Ok(None) };
            let (_, consumer) = Consumer::parse(&raw, &value).ok_or_else(|| damaged("malformed consumer"))?;
            self.consumers.insert(name.to_vec(), consumer);
        }
        Ok(self.consumers.get_mut(name))
    }

    /// Records that a consumer was active at `now_ms`, and creates it if necessary.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn touch_consumer(&mut self, ctx: &mut Ctx<'_>, key: &[u8], name: &[u8], now_ms: u64) -> Outcome {
        match self.consumer(ctx, name)? {
            Some(consumer) => consumer.seen = now_ms,
            None => {
                self.add_consumer(name, now_ms);
                ctx.count_changes(1);
                ctx.announce(key, Class::Stream, "xgroup-createconsumer");
            }
        }
        Ok(())
    }

    /// Creates a consumer with an unused name.
    pub(super) fn add_consumer(&mut self, name: &[u8], seen: u64) {
        let consumer = Consumer { number: self.head.next_consumer, seen, ..Consumer::default() };
        self.head.next_consumer += 1;
        self.head.consumers += 1;
        self.consumers.insert(name.to_vec(), consumer);
    }

    /// Removes a consumer and its pending entries. Returns how many were pending, or `None` if the consumer does not
    /// exist.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn remove_consumer(
        &mut self,
        ctx: &mut Ctx<'_>,
        stream: &mut Stream<'_>,
        name: &[u8],
    ) -> Result<Option<u64>, Failure> {
        let Some(&mut consumer) = self.consumer(ctx, name)? else { return Ok(None) };
        if consumer.pending == self.head.pending {
            for (low, high) in &self.keys.round(&self.head) {
                ctx.delete_elements(low, high);
            }
        } else {
            let relocated = stream.relocate_for(ctx, consumer.pending)?;
            if relocated.is_some() {
                self.keys = stream.keys.clone();
                stream.store(ctx)?;
            }
            let mut next = Some(Id::MIN);
            while let Some(from) = next {
                let batch_len = hooks::limit("cmd.pending_batch", REMOVAL_BATCH_LEN);
                let ids = self.owned(ctx, &consumer, from, Some(batch_len))?;
                for id in &ids {
                    ctx.delete_element(&self.keys.pending(&self.head, *id));
                }
                if let Some(collection) = relocated {
                    ctx.builder().step(stream.key, collection)?;
                }
                next = ids.get(batch_len as usize - 1).and_then(|last| last.next());
            }

            let low = self.keys.owned(&self.head, consumer.number, Id::MIN);
            let high = behind(self.keys.owned(&self.head, consumer.number, Id::MAX));
            ctx.delete_elements(&low, &high);
            self.record_tombstones(consumer.pending);
        }

        self.head.pending -= consumer.pending;
        self.head.consumers -= 1;
        self.consumers.remove(name);
        ctx.delete_element(&self.keys.consumer(self.head.number, name));
        Ok(Some(consumer.pending))
    }

    /// Visits every consumer in name order.
    ///
    /// # Errors
    /// Any error from the store or from `each`.
    pub(super) fn walk_consumers(&self, ctx: &Ctx<'_>, each: EachConsumer<'_>) -> Outcome {
        let (low, high) = self.keys.consumers(self.head.number);
        let mut walk = ctx.elements(&low, &high, false)?;
        for _ in 0..self.head.consumers {
            let (raw, value) = walk.next()?.ok_or_else(|| damaged("a group has fewer consumers than recorded"))?;
            let (name, consumer) = Consumer::parse(raw, value).ok_or_else(|| damaged("malformed consumer"))?;
            each(name, &consumer)?;
        }
        Ok(())
    }

    // --- pending entries ---

    /// Returns an entry's delivery state, or `None` if the entry is not pending.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn pending(&self, ctx: &Ctx<'_>, id: Id) -> Result<Option<Pending>, Failure> {
        if self.head.pending == 0 || id > self.head.top {
            return Ok(None);
        }
        let value = ctx.element(&self.keys.pending(&self.head, id))?;
        value.map(|value| Pending::decode(&value).ok_or_else(malformed_pending)).transpose()
    }

    /// Changes a pending entry's state from `old` to `new`. The new owner, if any, must already exist.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn assign(&mut self, ctx: &mut Ctx<'_>, id: Id, old: Option<&Pending>, new: &Pending) -> Outcome {
        if old.is_none_or(|old| old.owner() != new.owner()) {
            match old {
                Some(old) => self.disown(ctx, id, old)?,
                None => self.head.pending += 1,
            }

            if let Some(owner) = new.owner() {
                let consumer = self.consumer(ctx, owner)?.ok_or_else(missing_consumer)?;
                consumer.pending += 1;
                let number = consumer.number;
                ctx.put_element(&self.keys.owned(&self.head, number, id), Vec::new());
            } else {
                Feature::XNACK.require(ctx)?;
            }
            self.head.top = self.head.top.max(id);
        }

        ctx.put_element(&self.keys.pending(&self.head, id), new.encode());
        if ctx.is_logged() {
            self.changes.assigned(id, new);
        }
        ctx.reserve_changes()
    }

    /// Removes an entry from the pending entries list. `old` is its current state.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn release(&mut self, ctx: &mut Ctx<'_>, id: Id, old: &Pending) -> Outcome {
        self.disown(ctx, id, old)?;
        ctx.delete_element(&self.keys.pending(&self.head, id));
        self.head.pending -= 1;
        if ctx.is_logged() {
            self.changes.released(id);
        }
        Ok(())
    }

    fn disown(&mut self, ctx: &mut Ctx<'_>, id: Id, old: &Pending) -> Outcome {
        if let Some(owner) = old.owner() {
            let consumer = self.consumer(ctx, owner)?.ok_or_else(missing_consumer)?;
            consumer.pending -= 1;
            let number = consumer.number;
            ctx.delete_element(&self.keys.owned(&self.head, number, id));
        }
        self.record_tombstones(1);
        Ok(())
    }

    fn record_tombstones(&mut self, count: u64) {
        self.head.removed = self.head.removed.saturating_add(u32::try_from(count).unwrap_or(u32::MAX));
    }

    /// Visits the pending entries in an inclusive range until `each` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn walk(
        &self,
        ctx: &Ctx<'_>,
        (from, to): (Id, Id),
        each: &mut dyn FnMut(Id, Pending) -> ControlFlow<()>,
    ) -> Outcome {
        let to = to.min(self.head.top);
        if self.head.pending == 0 || from > to {
            return Ok(());
        }

        let low = self.keys.pending(&self.head, from);
        let high = behind(self.keys.pending(&self.head, to));
        let mut walk = ctx.elements(&low, &high, false)?;
        for _ in 0..self.head.pending {
            let Some((raw, value)) = walk.next()? else { break };
            let (_, id) = parse_pending(raw).ok_or_else(malformed_pending)?;
            if each(id, Pending::decode(value).ok_or_else(malformed_pending)?).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the last pending entry.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn last_pending(&self, ctx: &Ctx<'_>) -> Result<Option<Id>, Failure> {
        if self.head.pending == 0 {
            return Ok(None);
        }
        let low = self.keys.pending(&self.head, Id::MIN);
        let high = self.keys.pending(&self.head, self.head.top);
        let mut walk = ctx.elements(&low, &behind(high), true)?;
        let last = walk.next()?.map(|(raw, _)| parse_pending(raw).ok_or_else(malformed_pending));
        Ok(last.transpose()?.map(|(_, id)| id))
    }

    /// Visits a consumer's pending ids, starting at `from`, until `each` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn walk_owned(
        &self,
        ctx: &Ctx<'_>,
        consumer: &Consumer,
        from: Id,
        each: &mut dyn FnMut(Id) -> ControlFlow<()>,
    ) -> Outcome {
        if consumer.pending == 0 {
            return Ok(());
        }
        let [low, high] = [from, Id::MAX].map(|id| self.keys.owned(&self.head, consumer.number, id));
        let mut walk = ctx.elements(&low, &behind(high), false)?;
        for _ in 0..consumer.pending {
            let Some((raw, _)) = walk.next()? else { break };
            let (_, _, id) = parse_owned(raw).ok_or_else(malformed_pending)?;
            if each(id).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Collects the ids from [`walk_owned`](Self::walk_owned), stopping after `count` if it is given.
    pub(super) fn owned(
        &self,
        ctx: &Ctx<'_>,
        consumer: &Consumer,
        from: Id,
        count: Option<u64>,
    ) -> Result<Vec<Id>, Failure> {
        let mut ids = Vec::new();
        self.walk_owned(ctx, consumer, from, &mut |id| {
            ids.push(id);
            if count == Some(ids.len() as u64) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(ids)
    }
}

/// Opens a stream and one of its groups. `location` is appended to the `NOGROUP` error message.
///
/// # Errors
/// There is no such key or group, the key has another type, or the store fails.
pub(super) fn open<'k>(
    ctx: &mut Ctx<'_>,
    key: &'k [u8],
    name: &'k [u8],
    location: &str,
) -> Result<(Stream<'k>, Group<'k>), Failure> {
    ctx.reads(true);
    let stream = Stream::open(ctx, key)?;
    ctx.reads(false);
    if let Some(stream) = stream
        && let Some(group) = Group::open(ctx, &stream, name)?
    {
        return Ok((stream, group));
    }
    let key = String::from_utf8_lossy(key);
    let name = String::from_utf8_lossy(name);
    Err(Failure::Message(format!("NOGROUP No such key '{key}' or consumer group '{name}'{location}")))
}

/// Visits the stream's groups in name order.
///
/// # Errors
/// Any error from the store or from `each`.
pub(super) fn walk_groups(ctx: &Ctx<'_>, stream: &Stream<'_>, each: &mut dyn FnMut(&Group<'_>) -> Outcome) -> Outcome {
    if stream.head.groups == 0 {
        return Ok(());
    }
    let (low, high) = stream.keys.groups();
    let mut walk = ctx.elements(&low, &high, false)?;
    for _ in 0..stream.head.groups {
        let (raw, value) = walk.next()?.ok_or_else(|| damaged("a stream has fewer groups than recorded"))?;
        let parsed = format::Group::parse(raw, value);
        let (name, head) = parsed.ok_or_else(|| damaged("malformed consumer group"))?;
        each(&Group::with(stream, name, head))?;
    }
    Ok(())
}

/// Estimates the size in bytes of the stream's groups, including their consumers and pending entries.
///
/// # Errors
/// Any storage error.
pub(in crate::command) fn group_bytes(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<u64, Failure> {
    /// The usual size of an element. A pending entry has two: one for its group, and one for its consumer.
    const ELEMENT_BYTES: u64 = 60;
    let Some(stream) = Stream::open(ctx, key)? else { return Ok(0) };
    let mut elements = 0;
    walk_groups(ctx, &stream, &mut |group| {
        elements += 1 + group.head.consumers + 2 * group.head.pending;
        Ok(())
    })?;
    Ok(elements * ELEMENT_BYTES)
}

fn malformed_pending() -> Failure {
    damaged("malformed pending entry").into()
}

fn missing_consumer() -> Failure {
    damaged("an entry is pending for a missing consumer").into()
}
