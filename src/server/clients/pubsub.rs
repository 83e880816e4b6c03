//! [`PubSub`]: the subscriptions of all clients, and the delivery of messages.
//!
//! Sessions subscribe and publish here. A message is encoded once for each protocol and shared by all outboxes. One
//! lock is held while a message is put into the outboxes, so that all subscribers see the messages of all publishers in
//! one order.
//!
//! **Invariant:** `PubSub` lists a client exactly where its session has subscribed. When the session ends, it leaves
//! all channels. **Checked by** `subscribers_receive_messages_in_publish_order` and
//! `sim/workloads/src/check/server/messages.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::Client;
use super::memory::SharedFrame;
use aidb_env::Mutex;
use aidb_redis::command;
use aidb_redis::command::glob;
use aidb_redis::resp::{Encoder, Protocol};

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

/// Most channels have one subscriber, so their lists have no spare capacity.
type Listeners = BTreeMap<Arc<[u8]>, Box<[Arc<Client>]>>;

/// Returns the memory of a subscription, which both its session and [`PubSub`] list.
pub(crate) fn subscription_bytes(name: &[u8]) -> usize {
    const SUBSCRIBER_BYTES: usize = 40;
    name_bytes(name) + SUBSCRIBER_BYTES
}

/// Returns the part of [`subscription_bytes`] that all subscribers share.
fn name_bytes(name: &[u8]) -> usize {
    const ENTRY_BYTES: usize = 104;
    name.len() + ENTRY_BYTES
}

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
    /// Subscribes a client, and returns the copy of `name` that all its subscribers share.
    pub(crate) fn subscribe(&self, kind: ChannelKind, name: &[u8], client: &Arc<Client>) -> Arc<[u8]> {
        let listeners = &mut self.by_kind.lock()[kind as usize];
        let entry = listeners.entry(name.into());
        let name = entry.key().clone();
        let clients = entry.or_default();
        if !clients.is_empty() {
            client.shared.state.share(name_bytes(&name));
        }

        let mut list = std::mem::take(clients).into_vec();
        list.reserve_exact(1);
        list.push(client.clone());
        *clients = list.into();
        name
    }

    /// Unsubscribes a client.
    pub(crate) fn unsubscribe(&self, kind: ChannelKind, name: &[u8], client: &Client) {
        let listeners = &mut self.by_kind.lock()[kind as usize];
        if let Some(clients) = listeners.get_mut(name) {
            let mut list = std::mem::take(clients).into_vec();
            list.retain(|other| !std::ptr::eq(&raw const **other, client));
            *clients = list.into();
            if clients.is_empty() {
                listeners.remove(name);
            } else {
                client.shared.state.unshare(name_bytes(name));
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
        let direct = by_kind[kind as usize].get(channel).map_or(0, |clients| clients.len());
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
        let matches = |name: &&Arc<[u8]>| pattern.is_none_or(|pattern| glob::matches(pattern, name));
        for name in self.by_kind.lock()[kind as usize].keys().filter(matches) {
            visit(name);
        }
    }

    /// Returns the number of subscribers of `name`.
    pub(crate) fn listeners(&self, kind: ChannelKind, name: &[u8]) -> usize {
        self.by_kind.lock()[kind as usize].get(name).map_or(0, |clients| clients.len())
    }
}
