//! [`Changes`]: a batch's key changes and published messages, used for `WATCH`, blocked clients and keyspace
//! notifications.
//!
//! Commands record each change with its event. If a command fails, its changes are dropped. The list is read once after
//! the commit, in order.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// An event class, as in `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Class {
    /// Commands on keys of any type.
    Generic = b'g',
    /// Commands on strings.
    String = b'$',
    /// Commands on lists.
    List = b'l',
    /// Commands on sets.
    Set = b's',
    /// Commands on hashes.
    Hash = b'h',
    /// Commands on sorted sets.
    Zset = b'z',
    /// Commands on streams.
    Stream = b't',
    /// Commands on types that Redis implements as modules.
    Module = b'd',
    /// A key expired.
    Expired = b'x',
    /// A key was evicted.
    Evicted = b'e',
    /// A key was created.
    New = b'n',
    /// A command read a key that does not exist.
    Missed = b'm',
}

/// A change to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The database index.
    pub db: usize,
    /// The key.
    pub key: &'a [u8],
    /// The event class.
    pub class: Class,
    /// The event name, such as `hset`, or an empty string if there is no event.
    pub event: &'static str,
    /// Whether the change invalidates client-side caches and aborts transactions that watch the key.
    pub modifies: bool,
}

/// A message that a script publishes to a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether this is a sharded Pub/Sub channel.
    pub shard: bool,
    /// The channel name.
    pub channel: Vec<u8>,
    /// The message payload.
    pub text: Vec<u8>,
}

/// A change or message to deliver to subscribers.
#[derive(Clone, Copy, Debug)]
pub enum Notice<'a> {
    Change(Change<'a>),
    Message(&'a Message),
}

/// A command called by a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Called {
    /// The database index.
    pub db: usize,
    /// The command name.
    pub command: &'static str,
    /// The command's arguments.
    pub args: Vec<Vec<u8>>,
    /// How long the command took.
    pub took: Duration,
}

#[derive(Debug)]
pub(in crate::command::db) struct RecordedChange {
    db: u32,
    class: Class,
    event: &'static str,
    modifies: bool,
    key: Range<usize>,
}

/// A batch's key changes and messages, in command order.
#[derive(Debug, Default)]
pub(in crate::command::db) struct Changes {
    recorded: Vec<RecordedChange>,
    keys: Vec<u8>,
    messages: Vec<Message>,
    /// For each message, the number of changes recorded before it was published.
    message_positions: Vec<usize>,
    /// Index of the first change made by the innermost running command.
    call_start: usize,
    /// Whether repeated changes to a key may be deduplicated.
    pub(super) may_merge: bool,
    /// Whether to also record key creation and key miss events.
    pub(in crate::command::db) all: bool,
    /// Whether a replaced key counts as new, as when another key is renamed to it.
    pub(in crate::command::db) replaces: bool,
}

impl Changes {
    pub(in crate::command::db) fn clear(&mut self) {
        self.recorded.clear();
        self.keys.clear();
        self.messages.clear();
        self.message_positions.clear();
    }

    /// Starts a top-level command or a call from a script.
    pub(super) fn begin_call(&mut self) {
        self.call_start = self.recorded.len();
        self.replaces = false;
    }

    /// Truncates the changes and messages to the given lengths. Returns the dropped key miss events, which are
    /// [reported](Self::restore) anyway.
    pub(in crate::command::db) fn undo_to(&mut self, changes: usize, messages: usize) -> Vec<RecordedChange> {
        self.messages.truncate(messages);
        self.message_positions.truncate(messages);
        self.recorded.drain(changes..).filter(|recorded| recorded.class == Class::Missed).collect()
    }

    pub(in crate::command::db) fn restore(&mut self, missed: Vec<RecordedChange>) {
        self.recorded.extend(missed);
    }

    /// Returns the memory used by the recorded changes, in bytes.
    pub(in crate::command::db) fn bytes(&self) -> usize {
        self.recorded.len() * size_of::<RecordedChange>() + self.keys.len()
    }

    /// Deduplicates the changes starting at index `from`, unless keyspace events are enabled.
    pub(in crate::command::db) fn compact(&mut self, from: usize) {
        if !self.may_merge {
            return;
        }
        let Some(start) = self.recorded[from..].iter().map(|recorded| recorded.key.start).min() else { return };

        let keys = self.keys.split_off(start);
        let mut seen = BTreeSet::new();
        for RecordedChange { db, class, event, modifies, key } in self.recorded.split_off(from) {
            let key = &keys[key.start - start..key.end - start];
            if seen.insert((db, key, class, modifies)) {
                self.note(db as usize, key, class, event, modifies);
            }
        }
    }

    pub(super) fn publish(&mut self, message: Message) {
        self.messages.push(message);
        self.message_positions.push(self.recorded.len());
    }

    pub(in crate::command::db) fn messages(&self) -> &[Message] {
        &self.messages
    }

    pub(in crate::command::db) fn take_messages(&mut self) -> Vec<Message> {
        self.message_positions.clear();
        std::mem::take(&mut self.messages)
    }

    /// Iterates over the changes and messages, interleaved in command order.
    pub(super) fn notices(&self) -> impl Iterator<Item = Notice<'_>> {
        debug_assert_eq!(self.messages.len(), self.message_positions.len());
        let mut changes = self.iter().enumerate().peekable();
        let mut messages = self.messages.iter().zip(&self.message_positions).peekable();
        std::iter::from_fn(move || {
            let next_position = messages.peek().map_or(usize::MAX, |(_, position)| **position);
            if let Some((_, change)) = changes.next_if(|(at, _)| *at < next_position) {
                return Some(Notice::Change(change));
            }
            let (message, _) = messages.next()?;
            Some(Notice::Message(message))
        })
    }

    #[inline]
    pub(in crate::command::db) fn note(
        &mut self,
        db: usize,
        key: &[u8],
        class: Class,
        event: &'static str,
        modifies: bool,
    ) {
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.recorded.push(RecordedChange { db: db as u32, class, event, modifies, key: start..self.keys.len() });
    }

    /// Inserts a `new` event ahead of the running command's other changes to the key.
    pub(super) fn note_new(&mut self, db: usize, key: &[u8]) {
        let mut at = self.recorded.len();
        self.note(db, key, Class::New, "new", false);

        for earlier in (self.call_start..at).rev() {
            let change = self.resolve(&self.recorded[earlier]);
            if change.db != db || change.key != key {
                continue;
            }

            // This event left the key absent, so the `new` event must follow it.
            let leaves_absent = matches!(change.class, Class::Expired | Class::Missed) || change.event == "del";
            if leaves_absent {
                break;
            }
            at = earlier;
        }
        self.recorded[at..].rotate_right(1);
    }

    /// Drops the events for writes that were discarded, and keeps the rest.
    pub(super) fn drop_modifying(&mut self) {
        self.recorded.retain(|recorded| !recorded.modifies);
    }

    pub(in crate::command::db) fn len(&self) -> usize {
        self.recorded.len()
    }

    pub(in crate::command::db) fn get(&self, at: usize) -> Option<Change<'_>> {
        self.recorded.get(at).map(|recorded| self.resolve(recorded))
    }

    pub(in crate::command::db) fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.recorded.iter().map(|recorded| self.resolve(recorded))
    }

    fn resolve<'c>(&'c self, recorded: &RecordedChange) -> Change<'c> {
        let key = &self.keys[recorded.key.clone()];
        Change {
            db: recorded.db as usize,
            key,
            class: recorded.class,
            event: recorded.event,
            modifies: recorded.modifies,
        }
    }
}
