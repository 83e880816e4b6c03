//! [`TermHistory`]: the first messages of a leader's term, for subscribers that are still on their way from the previous
//! leader of a single-group cluster.
//!
//! A term is identified by its *opening*, the number of times that the databases have been reopened.
//!
//! **Limits:** the history is dropped when it outgrows [`BYTES_MAX`] or the memory pool. Subscribers that arrive after
//! that are disconnected.

use std::collections::{BTreeMap, BTreeSet};

use crate::clients::pubsub::{ChannelKind, Message};
use aidb_engine::base::memory_pool::Reservation;
use aidb_engine::base::sort::SharedSort;
use aidb_env::{Env, Mono};
use aidb_redis::command::glob;

const BYTES_MAX: usize = 16 << 20;
/// The approximate memory for a message, apart from its channel and text.
const OVERHEAD_BYTES: usize = 256;

/// A message, and the pattern through which a subscriber gets it.
type Delivery<'a> = (&'a Message, Option<&'a [u8]>);

pub(super) struct TermHistory {
    opening: u64,
    /// When the first message was recorded, or `None` once the history has been dropped.
    pub(super) since: Option<Mono>,
    /// Each message, and whether it is withheld from late subscribers.
    messages: Vec<(Message, bool)>,
    /// Indexes into `messages`, so that thousands of subscribers need not each scan them all.
    by_channel: BTreeMap<Vec<u8>, Vec<usize>>,
    memory: Reservation,
}

impl TermHistory {
    pub(super) fn new(memory: Reservation) -> TermHistory {
        TermHistory { opening: 0, since: None, messages: Vec::new(), by_channel: BTreeMap::new(), memory }
    }

    /// Records a message. `text` is `None` if late subscribers must not get it, because it may have been published
    /// before, or because its publisher was told a count without them.
    pub(super) fn record(&mut self, opening: u64, kind: ChannelKind, channel: &[u8], text: Option<&[u8]>) {
        if opening > self.opening {
            self.discard();
            self.opening = opening;
            self.since = Some(Env::current().now());
        }
        if self.since.is_none() {
            return;
        }

        let bytes = self.memory.bytes() + OVERHEAD_BYTES + 2 * channel.len() + text.map_or(0, <[u8]>::len);
        if bytes > BYTES_MAX || !self.memory.try_resize(bytes) {
            return self.discard();
        }
        self.by_channel.entry(channel.to_vec()).or_default().push(self.messages.len());
        let message = Message { kind, channel: channel.to_vec(), text: text.unwrap_or_default().to_vec() };
        self.messages.push((message, text.is_none()));
    }

    /// Drops the history, and records nothing more in this term.
    pub(super) fn discard(&mut self) {
        self.since = None;
        self.messages = Vec::new();
        self.by_channel.clear();
        self.memory.resize(0);
    }

    /// Returns all of the term's messages for these subscriptions in order, or `None` if any may be missing.
    pub(super) fn matching<'a>(
        &'a self,
        opening: u64,
        [channels, patterns, shard_channels]: &'a [BTreeSet<Vec<u8>>; 3],
    ) -> Option<Vec<Delivery<'a>>> {
        if opening != self.opening || self.since.is_none() {
            return (opening > self.opening).then(Vec::new);
        }

        let mut found = Vec::new();
        let mut add = |indexes: &[usize], kind, pattern: Option<&'a [u8]>| {
            found.extend(indexes.iter().filter(|at| self.messages[**at].0.kind == kind).map(|at| (*at, pattern)));
        };
        for (names, kind) in [(channels, ChannelKind::Channel), (shard_channels, ChannelKind::Shard)] {
            for indexes in names.iter().filter_map(|name| self.by_channel.get(name)) {
                add(indexes, kind, None);
            }
        }
        for pattern in patterns {
            for (_, indexes) in self.by_channel.iter().filter(|(channel, _)| glob::matches(pattern, channel)) {
                add(indexes, ChannelKind::Channel, Some(pattern));
            }
        }

        found.order_by_key(|delivery| *delivery);
        let deliver = |(at, pattern): (usize, _)| {
            let (message, is_withheld) = &self.messages[at];
            (!is_withheld).then_some((message, pattern))
        };
        found.into_iter().map(deliver).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use aidb_engine::base::memory_pool::MemoryPool;

    fn texts(history: &TermHistory, opening: u64, names: [&str; 3]) -> Option<String> {
        let subscriptions = names.map(|name| BTreeSet::from([name.as_bytes().to_vec()]));
        let found = history.matching(opening, &subscriptions)?;
        Some(found.iter().map(|(message, _)| char::from(message.text[0])).collect())
    }

    #[test]
    fn a_subscriber_gets_all_of_its_messages_in_order_or_none() {
        let pool = Arc::<MemoryPool>::default();
        let mut history = TermHistory::new(pool.reservation());
        history.record(1, ChannelKind::Channel, b"b", Some(b"1"));
        history.record(1, ChannelKind::Shard, b"a", Some(b"2"));
        history.record(1, ChannelKind::Channel, b"a", Some(b"3"));
        history.record(1, ChannelKind::Channel, b"withheld", None);
        assert_eq!(texts(&history, 1, ["a", "?", "a"]).unwrap(), "1233");
        assert_eq!(texts(&history, 1, ["a", "", "b"]).unwrap(), "3");
        assert_eq!(texts(&history, 1, ["", "*", ""]), None);
        assert_eq!(texts(&history, 2, ["", "*", ""]).unwrap(), "");

        pool.set_limits(pool.used(), usize::MAX);
        history.record(1, ChannelKind::Channel, b"a", Some(b"4"));
        history.record(1, ChannelKind::Channel, b"a", Some(b"5"));
        assert_eq!((texts(&history, 1, ["a", "", ""]), pool.used()), (None, 0));
        history.record(2, ChannelKind::Channel, b"a", Some(b"6"));
        assert_eq!(texts(&history, 2, ["a", "", ""]).unwrap(), "6");
    }
}
