//! Checks a stored stream's invariants against every element. For tests and tools.

use super::format::{
    self, Consumer, Group, Names, Payload, Pending, decode_entry, parse_entry, parse_inside, parse_owned, parse_pending,
};
use super::id::Id;
use crate::command::db::{Report, StoredValue};
use aidb_engine::base::Result;
use std::collections::{BTreeMap, BTreeSet};

/// Reports invariant violations in a value.
pub(super) fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let StoredValue { header, payload, .. } = *value;
    value.check_count(report)?;
    let (Some(_), Some((head, names))) = (header.split, Names::split_off(payload.to_vec())) else {
        report(format!("stream {header:?} has invalid payload {payload:?}"));
        return Ok(());
    };
    let mut stream = StreamContents { names, ..StreamContents::default() };
    value.visit_elements(|raw, stored| {
        if !stream.add_element(raw, stored) {
            report(format!("malformed stream element: {raw:?}"));
        }
    })?;
    stream.check_entries(&head, report);
    stream.groups(&head, report);
    Ok(())
}

/// State accumulated while scanning a stream's elements.
#[derive(Default)]
struct StreamContents {
    names: Names,
    id_range: Option<(Id, Id)>,
    groups: BTreeMap<u64, Group>,
    contents: BTreeMap<u64, GroupContents>,
}

/// The consumers and pending entries found for one group.
#[derive(Default)]
struct GroupContents {
    consumers: BTreeMap<Vec<u8>, Consumer>,
    pending: BTreeMap<(u32, Id), Pending>,
    owned: BTreeSet<(u32, u64, Id)>,
}

impl StreamContents {
    /// Records an element. Returns false if it is malformed.
    fn add_element(&mut self, raw: &[u8], value: &[u8]) -> bool {
        if let Some(id) = parse_entry(raw) {
            self.id_range = Some((self.id_range.map_or(id, |(first, _)| first), id));
            return decode_entry(self.names.restore(value, &mut Vec::new()).unwrap_or(value))
                .is_some_and(|(count, fields)| fields.count() == 2 * count);
        }

        if let Some((_, group)) = format::Group::parse(raw, value) {
            return self.groups.insert(group.number, group).is_none();
        }
        let Some(group) = parse_inside(raw) else { return false };
        let contents = self.contents.entry(group).or_default();
        if let Some((name, consumer)) = Consumer::parse(raw, value) {
            return contents.consumers.insert(name.to_vec(), consumer).is_none();
        }

        match (parse_pending(raw), parse_owned(raw)) {
            (Some(location), _) => {
                Pending::decode(value).map(|pending| contents.pending.insert(location, pending)).is_some()
            }
            (_, Some(location)) => value.is_empty() && contents.owned.insert(location),
            _ => false,
        }
    }

    fn check_entries(&self, head: &Payload, report: &mut Report<'_>) {
        let first = self.id_range.map_or(Id::MIN, |(first, _)| first);
        if head.first != first || self.id_range.is_some_and(|(_, last)| last > head.last) {
            report(format!("first and last entries {:?}, recorded {head:?}", self.id_range));
        }
    }

    fn groups(&self, head: &Payload, report: &mut Report<'_>) {
        if head.groups != self.groups.len() as u64 || self.groups.keys().any(|number| *number >= head.next_group) {
            report(format!("groups {:?}, recorded {head:?}", self.groups));
        }
        for (number, contents) in &self.contents {
            let Some(group) = self.groups.get(number) else {
                report(format!("found elements of nonexistent group {number}"));
                continue;
            };
            contents.check(group, report);
        }

        let empty = |group: &&Group| !self.contents.contains_key(&group.number);
        for group in self.groups.values().filter(empty).filter(|group| (group.consumers, group.pending) != (0, 0)) {
            report(format!("found no elements for {group:?}"));
        }
    }
}

impl GroupContents {
    fn check(&self, group: &Group, report: &mut Report<'_>) {
        let counts = (self.consumers.len() as u64, self.pending.len() as u64);
        if counts != (group.consumers, group.pending) {
            report(format!("{counts:?} consumers and pending entries, recorded {group:?}"));
        }

        let mut owned = BTreeSet::new();
        let mut counts = BTreeMap::<u64, u64>::new();
        for (&(round, id), pending) in &self.pending {
            if round != group.round || id > group.top {
                report(format!("{id} is pending in round {round} of {group:?}"));
            }
            let Some(owner) = pending.owner() else { continue };
            let Some(consumer) = self.consumers.get(owner) else {
                report(format!("{id} is pending for a missing consumer: {pending:?}"));
                continue;
            };
            owned.insert((round, consumer.number, id));
            *counts.entry(consumer.number).or_default() += 1;
        }

        if owned != self.owned {
            report(format!("consumers own {:?}, but the pending entries are {owned:?}", self.owned));
        }
        for (name, consumer) in &self.consumers {
            let count = counts.get(&consumer.number).copied().unwrap_or_default();
            if count != consumer.pending || consumer.number >= group.next_consumer {
                report(format!("{count} entries are pending for {name:?}, recorded {consumer:?}"));
            }
        }
    }
}
