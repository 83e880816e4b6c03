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
    /// Commands on the types that are modules in Redis.
    Module = b'd',
    /// A key has expired.
    Expired = b'x',
    /// A key was evicted.
    Evicted = b'e',
    /// A key was created.
    New = b'n',
    /// A command has read a missing key.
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
    /// The name of the event, such as `hset`; empty if there is no event.
    pub event: &'static str,
    /// Whether the change invalidates cached copies of the value, and transactions that watch the key. Some events do
    /// not.
    pub modifies: bool,
}

/// A message that a script publishes to a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Whether this is a sharded Pub/Sub channel.
    pub shard: bool,
    /// The name of the channel.
    pub channel: Vec<u8>,
    /// The text.
    pub text: Vec<u8>,
}

/// A change or message to deliver to subscribers.
#[doc(hidden)]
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
    /// Its name.
    pub command: &'static str,
    /// Its arguments.
    pub args: Vec<Vec<u8>>,
    /// How long it took.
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
    noted: Vec<RecordedChange>,
    keys: Vec<u8>,
    messages: Vec<Message>,
    /// The number of changes before each message.
    message_places: Vec<usize>,
    /// The number of changes before the innermost running command.
    call_start: usize,
    /// Whether repeated changes to a key may be deduplicated.
    pub(super) may_merge: bool,
    /// Whether to record new and missed keys.
    pub(in crate::command::db) all: bool,
    /// Whether a replaced key counts as new, as when another key is renamed to it.
    pub(in crate::command::db) replaces: bool,
}

impl Changes {
    pub(in crate::command::db) fn clear(&mut self) {
        self.noted.clear();
        self.keys.clear();
        self.messages.clear();
        self.message_places.clear();
    }

    /// Starts a top-level command or a call from a script.
    pub(super) fn begin_call(&mut self) {
        self.call_start = self.noted.len();
        self.replaces = false;
    }

    /// Truncates the changes and messages to the given lengths. Returns the dropped key miss events, which are
    /// [reported](Self::restore) anyway.
    pub(in crate::command::db) fn undo_to(&mut self, changes: usize, messages: usize) -> Vec<RecordedChange> {
        self.messages.truncate(messages);
        self.message_places.truncate(messages);
        self.noted.drain(changes..).filter(|noted| noted.class == Class::Missed).collect()
    }

    pub(in crate::command::db) fn restore(&mut self, missed: Vec<RecordedChange>) {
        self.noted.extend(missed);
    }

    /// Returns the memory of the changes.
    pub(in crate::command::db) fn bytes(&self) -> usize {
        self.noted.len() * size_of::<RecordedChange>() + self.keys.len()
    }

    /// Deduplicates the changes starting at index `from`, unless keyspace events are enabled.
    pub(in crate::command::db) fn compact(&mut self, from: usize) {
        if !self.may_merge {
            return;
        }
        let Some(start) = self.noted[from..].iter().map(|noted| noted.key.start).min() else { return };

        let keys = self.keys.split_off(start);
        let mut seen = BTreeSet::new();
        for RecordedChange { db, class, event, modifies, key } in self.noted.split_off(from) {
            let key = &keys[key.start - start..key.end - start];
            if seen.insert((db, key, class, modifies)) {
                self.note(db as usize, key, class, event, modifies);
            }
        }
    }

    pub(super) fn publish(&mut self, message: Message) {
        self.messages.push(message);
        self.message_places.push(self.noted.len());
    }

    pub(in crate::command::db) fn messages(&self) -> &[Message] {
        &self.messages
    }

    pub(in crate::command::db) fn take_messages(&mut self) -> Vec<Message> {
        self.message_places.clear();
        std::mem::take(&mut self.messages)
    }

    /// Lists changes and messages in the order of their commands.
    pub(super) fn notices(&self) -> impl Iterator<Item = Notice<'_>> {
        debug_assert_eq!(self.messages.len(), self.message_places.len());
        let mut changes = self.iter().enumerate().peekable();
        let mut messages = self.messages.iter().zip(&self.message_places).peekable();
        std::iter::from_fn(move || {
            let next_place = messages.peek().map_or(usize::MAX, |(_, place)| **place);
            if let Some((_, change)) = changes.next_if(|(at, _)| *at < next_place) {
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
        self.noted.push(RecordedChange { db: db as u32, class, event, modifies, key: start..self.keys.len() });
    }

    /// Inserts a `new` event ahead of the running command's other changes to the key.
    pub(super) fn note_new(&mut self, db: usize, key: &[u8]) {
        let mut at = self.noted.len();
        self.note(db, key, Class::New, "new", false);

        for earlier in (self.call_start..at).rev() {
            let change = self.show(&self.noted[earlier]);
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
        self.noted[at..].rotate_right(1);
    }

    /// Drops the events for writes that were discarded, and keeps the rest.
    pub(super) fn drop_modifying(&mut self) {
        self.noted.retain(|noted| !noted.modifies);
    }

    pub(in crate::command::db) fn len(&self) -> usize {
        self.noted.len()
    }

    pub(in crate::command::db) fn get(&self, at: usize) -> Option<Change<'_>> {
        self.noted.get(at).map(|noted| self.show(noted))
    }

    pub(in crate::command::db) fn iter(&self) -> impl Iterator<Item = Change<'_>> {
        self.noted.iter().map(|noted| self.show(noted))
    }

    fn show<'c>(&'c self, noted: &RecordedChange) -> Change<'c> {
        let key = &self.keys[noted.key.clone()];
        Change { db: noted.db as usize, key, class: noted.class, event: noted.event, modifies: noted.modifies }
    }
}
