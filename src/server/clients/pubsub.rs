//! [`PubSub`]: the subscriptions of all clients, and the delivery of messages.
//!
//! Sessions subscribe and publish here. A message is encoded once for each protocol and shared by all outboxes. One
//! lock is held while a message is put into the outboxes, so that all subscribers see the messages of all publishers in
//! one order.
//!
//! **Invariant:** `PubSub` lists a client exactly where its session has subscribed. When the session ends, it leaves
//! all channels. **Checked by** `subscribers_receive_messages_in_publish_order` and `sim/src/check/server/messages.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::Client;
use super::memory::SharedFrame;
use crate::command::{self, glob};
use crate::resp::{Encoder, Protocol};
use crate::server::host::Mutex;

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelKind {
    /// One channel, by name.
    Channel = 0,
    /// All channels that match a pattern.
    Pattern = 1,
    /// A shard channel, which belongs to a hash slot.
    Shard = 2,
}

/// A published message.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) kind: ChannelKind,
    pub(crate) channel: Vec<u8>,
    pub(crate) text: Vec<u8>,
}

impl From<command::Message> for Message {
    fn from(message: command::Message) -> Message {
        let kind = if message.shard { ChannelKind::Shard } else { ChannelKind::Channel };
        Message { kind, channel: message.channel, text: message.text }
    }
}

impl From<Message> for command::Message {
    fn from(message: Message) -> command::Message {
        command::Message { shard: message.kind == ChannelKind::Shard, channel: message.channel, text: message.text }
    }
}

type Listeners = BTreeMap<Vec<u8>, Vec<Arc<Client>>>;

/// The subscriptions of all clients.
#[derive(Debug, Default)]
pub(crate) struct PubSub {
    by_kind: Mutex<[Listeners; 3]>,
}

/// One message, encoded for each protocol when it is first needed.
struct Frames<'a> {
    parts: &'a [&'a [u8]],
    encoded: [Option<SharedFrame>; 2],
}

impl Frames<'_> {
    fn post(&mut self, client: &Client) {
        // Keep the client info locked, so that the protocol cannot change before the message is posted.
        client.notes(|notes| {
            let frame = self.encoded[usize::from(notes.protocol == Protocol::Resp3)].get_or_insert_with(|| {
                let mut out = Encoder::new(notes.protocol);
                out.push(self.parts.len());
                for part in self.parts {
                    out.bulk(part);
                }
                Bytes::copy_from_slice(out.bytes()).into()
            });
            client.post_shared(frame);
        });
    }
}

impl PubSub {
    /// Subscribes a client.
    pub(crate) fn subscribe(&self, kind: ChannelKind, name: &[u8], client: &Arc<Client>) {
        self.by_kind.lock()[kind as usize]
            .entry(name.to_vec())
            .or_insert_with(|| Vec::with_capacity(1))
            .push(client.clone());
    }

    /// Unsubscribes a client.
    pub(crate) fn unsubscribe(&self, kind: ChannelKind, name: &[u8], client: &Client) {
        let listeners = &mut self.by_kind.lock()[kind as usize];
        if let Some(clients) = listeners.get_mut(name) {
            clients.retain(|other| !std::ptr::eq(&raw const **other, client));
            if clients.is_empty() {
                listeners.remove(name);
            }
        }
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn has_subscribers(&self, kind: ChannelKind) -> bool {
        !self.by_kind.lock()[kind as usize].is_empty()
    }

    /// Publishes a message and returns the number of receivers.
    pub(crate) fn publish(&self, kind: ChannelKind, channel: &[u8], message: &[u8]) -> usize {
        Self::deliver(&self.by_kind.lock(), kind, channel, message)
    }

    /// Publishes `messages` without interleaving any others.
    pub(crate) fn publish_all<'m>(&self, messages: impl Iterator<Item = &'m Message>) {
        let by_kind = self.by_kind.lock();
        for Message { kind, channel, text } in messages {
            Self::deliver(&by_kind, *kind, channel, text);
        }
    }

    fn deliver(by_kind: &[Listeners; 3], kind: ChannelKind, channel: &[u8], message: &[u8]) -> usize {
        let mut receivers = 0;
        if let Some(clients) = by_kind[kind as usize].get(channel) {
            let word: &[u8] = if kind == ChannelKind::Shard { b"smessage" } else { b"message" };
            let mut frames = Frames { parts: &[word, channel, message], encoded: [None, None] };
            for client in clients {
                frames.post(client);
            }
            receivers += clients.len();
        }

        if kind == ChannelKind::Channel {
            for (pattern, clients) in &by_kind[ChannelKind::Pattern as usize] {
                if glob::matches(pattern, channel) {
                    let mut frames = Frames { parts: &[b"pmessage", pattern, channel, message], encoded: [None, None] };
                    for client in clients {
                        frames.post(client);
                    }
                    receivers += clients.len();
                }
            }
        }
        receivers
    }

    /// Posts an earlier message to one subscriber, which gets it through `pattern` if there is one.
    pub(crate) fn post(client: &Client, Message { kind, channel, text }: &Message, pattern: Option<&[u8]>) {
        let parts: &[&[u8]] = match pattern {
            Some(pattern) => &[b"pmessage", pattern, channel, text],
            None if *kind == ChannelKind::Shard => &[b"smessage", channel, text],
            None => &[b"message", channel, text],
        };
        Frames { parts, encoded: [None, None] }.post(client);
    }

    /// Disconnects the subscribers that would receive a message.
    pub(crate) fn disconnect(&self, kind: ChannelKind, channel: &[u8]) {
        let by_kind = self.by_kind.lock();
        let patterns = by_kind[ChannelKind::Pattern as usize].iter();
        let matching = patterns.filter(|(pattern, _)| kind == ChannelKind::Channel && glob::matches(pattern, channel));
        for client in matching.map(|(_, clients)| clients).chain(by_kind[kind as usize].get(channel)).flatten() {
            client.kill();
        }
    }

    /// Returns how many subscribers would receive a message.
    pub(crate) fn receivers(&self, kind: ChannelKind, channel: &[u8]) -> usize {
        let by_kind = self.by_kind.lock();
        let direct = by_kind[kind as usize].get(channel).map_or(0, Vec::len);
        let matching =
            by_kind[ChannelKind::Pattern as usize].iter().filter(|(pattern, _)| glob::matches(pattern, channel));
        direct + if kind == ChannelKind::Channel { matching.map(|(_, clients)| clients.len()).sum() } else { 0 }
    }

    /// Returns the number of names that have subscribers.
    pub(crate) fn count(&self, kind: ChannelKind) -> usize {
        self.by_kind.lock()[kind as usize].len()
    }

    /// Visits the names that have subscribers, limited to those that match `pattern`.
    pub(crate) fn visit_names(&self, kind: ChannelKind, pattern: Option<&[u8]>, visit: &mut dyn FnMut(&[u8])) {
        let matches = |name: &&Vec<u8>| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        for name in self.by_kind.lock()[kind as usize].keys().filter(matches) {
            visit(name);
        }
    }

    /// Returns the number of subscribers of `name`.
    pub(crate) fn listeners(&self, kind: ChannelKind, name: &[u8]) -> usize {
        self.by_kind.lock()[kind as usize].get(name).map_or(0, Vec::len)
    }
}
