//! The commands for publishers and subscribers: SUBSCRIBE and its variants, PUBLISH, PUBSUB.
//!
//! Source: `pubsub.c` of Redis 7.0, for the replies.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::state::Replies;
use super::{Command, Flow, SessionState};
use crate::Server;
use crate::clients::call;
use crate::clients::pubsub::{ChannelKind, Message, subscription_bytes};
use crate::clients::state_charge::{StateCharge, TOO_MUCH_STATE};
use aidb_redis::command::registry::tags::{
    NO_LEASE, PUBLISHES, RESTARTABLE, SUBSCRIPTION, TO_SHARD, WHILE_SUBSCRIBED, tagged,
};
use aidb_redis::command::registry::{FAST, Keys, LOADING, MESSAGES, NOSCRIPT, PUBSUB, STALE, Spec, acl, help};
use aidb_redis::resp::{Encoder, Protocol};

const LISTEN: u32 = PUBSUB | NOSCRIPT | LOADING | STALE;
const INSPECT: u32 = PUBSUB | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(SUBSCRIPTION, Command::new("subscribe", subscribe, "(channel)+", Keys::NONE, LISTEN))
        .docs(MESSAGES, "2.0.0", "O(channels)", "Subscribes to channels."),
    tagged(SUBSCRIPTION | NO_LEASE, Command::new("unsubscribe", unsubscribe, "[channel]+", Keys::NONE, LISTEN))
        .docs(MESSAGES, "2.0.0", "O(channels)", "Unsubscribes from the given channels, or from all."),
    tagged(SUBSCRIPTION, Command::new("psubscribe", psubscribe, "(pattern)+", Keys::NONE, LISTEN))
        .docs(MESSAGES, "2.0.0", "O(patterns)", "Subscribes to the channels that match glob patterns."),
    tagged(SUBSCRIPTION | NO_LEASE, Command::new("punsubscribe", punsubscribe, "[pattern]+", Keys::NONE, LISTEN))
        .docs(MESSAGES, "2.0.0", "O(patterns)", "Unsubscribes from the given patterns, or from all."),
    tagged(SUBSCRIPTION, Command::new("ssubscribe", ssubscribe, "(shardchannel)+", Keys::ALL, LISTEN))
        .docs(MESSAGES, "7.0.0", "O(channels)", "Subscribes to shard channels.").key_flags(&["not_key"]),
    tagged(SUBSCRIPTION, Command::new("sunsubscribe", sunsubscribe, "[shardchannel]+", Keys::ALL, LISTEN))
        .docs(MESSAGES, "7.0.0", "O(channels)", "Unsubscribes from the given shard channels, or from all.")
        .key_flags(&["not_key"]),
    tagged(RESTARTABLE | PUBLISHES, Command::new("publish", publish, "channel message", Keys::NONE, INSPECT | FAST))
        .docs(MESSAGES, "2.0.0", "O(subscribers + patterns)", "Sends a message to the subscribers of a channel."),
    tagged(RESTARTABLE | PUBLISHES | TO_SHARD,
        Command::new("spublish", spublish, "shardchannel message", Keys::FIRST, INSPECT | FAST))
        .docs(MESSAGES, "7.0.0", "O(subscribers)", "Sends a message to the subscribers of a shard channel.")
        .key_flags(&["not_key"]),
    Command::container("pubsub", SUBCOMMANDS).docs(MESSAGES, "2.8.0", "", "Inspects channels and subscriptions."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("pubsub|channels", channels, "[pattern]", Keys::NONE, INSPECT)
        .docs(MESSAGES, "2.8.0", "O(channels)", "Lists the channels that have subscribers.").arity(-2),
    Command::new("pubsub|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(MESSAGES, "6.2.0", "O(1)", "Lists the subcommands.").categories(acl::SLOW),
    Command::new("pubsub|numpat", numpat, "", Keys::NONE, INSPECT)
        .docs(MESSAGES, "2.8.0", "O(1)", "Counts the patterns that have subscribers."),
    Command::new("pubsub|numsub", numsub, "[channel]+", Keys::NONE, INSPECT)
        .docs(MESSAGES, "2.8.0", "O(channels given)", "Counts the subscribers of each given channel.").arity(-2),
    Command::new("pubsub|shardchannels", shard_channels, "[pattern]", Keys::NONE, INSPECT)
        .docs(MESSAGES, "7.0.0", "O(channels)", "Lists the shard channels that have subscribers.").arity(-2),
    Command::new("pubsub|shardnumsub", shard_numsub, "[shardchannel]+", Keys::NONE, INSPECT)
        .docs(MESSAGES, "7.0.0", "O(channels given)", "Counts the subscribers of each given shard channel.").arity(-2),
];

/// A session's subscriptions, by kind.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    names: [BTreeSet<Arc<[u8]>>; 3],
    charge: StateCharge,
}

impl Subscriptions {
    /// Returns the number of subscriptions of each kind.
    pub(crate) fn counts(&self) -> [usize; 3] {
        [0, 1, 2].map(|kind| self.names[kind].len())
    }

    pub(crate) fn has_shard_channel(&self, name: &[u8]) -> bool {
        self.names[ChannelKind::Shard as usize].contains(name)
    }

    pub(super) fn by_kind(&self) -> &[BTreeSet<Arc<[u8]>>; 3] {
        &self.names
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts() == [0; 3]
    }
}

/// Returns the subscription count to report. Shard channels are counted separately from channels and patterns.
fn count(state: &SessionState, kind: ChannelKind) -> i64 {
    let [channels, patterns, shard] = state.subscriptions.counts();
    (if kind == ChannelKind::Shard { shard } else { channels + patterns }) as i64
}

/// Confirms a subscription change. Like a message, this is sent even if the client has turned replies off.
fn confirm(state: &mut SessionState, word: &str, name: Option<&[u8]>, count: i64) {
    let write = |out: &mut Encoder| {
        out.push(3);
        out.bulk(word.as_bytes());
        match name {
            Some(name) => out.bulk(name),
            None => out.null(),
        }
        out.integer(count);
    };
    if state.replies == Replies::On { write(&mut state.out) } else { state.push_message(write) }
}

fn add(server: &Server, state: &mut SessionState, kind: ChannelKind, name: &[u8]) {
    if !state.subscriptions.names[kind as usize].contains(name) {
        state.subscriptions.charge.grow(&state.client, subscription_bytes(name));
        state.subscriptions.names[kind as usize].insert(server.pubsub.subscribe(kind, name, &state.client));
        if let Some(resumable) = &mut state.resumable {
            resumable.note_subscription(kind, name, true);
        }
    }
}

/// Ends a subscription that was just removed from the session's own list.
fn unregister(server: &Server, state: &mut SessionState, kind: ChannelKind, name: &[u8]) {
    state.subscriptions.charge.shrink(subscription_bytes(name));
    server.pubsub.unsubscribe(kind, name, &state.client);
    if let Some(resumable) = &mut state.resumable {
        resumable.note_subscription(kind, name, false);
    }
}

/// Restores a resumed session's subscriptions, without confirming them again.
pub(super) fn restore(server: &Server, state: &mut SessionState, by_kind: &[BTreeSet<Vec<u8>>; 3]) {
    for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard] {
        for name in &by_kind[kind as usize] {
            add(server, state, kind, name);
        }
    }
    note(state);
}

fn join(server: &Server, state: &mut SessionState, kind: ChannelKind, word: &str, names: &[&[u8]]) -> Flow {
    let new = names.iter().filter(|name| !state.subscriptions.names[kind as usize].contains(**name));
    if !state.subscriptions.charge.admits(&state.client, new.map(|name| subscription_bytes(name)).sum()) {
        return state.refuse(TOO_MUCH_STATE);
    }

    for name in names {
        add(server, state, kind, name);
        confirm(state, word, Some(name), count(state, kind));
    }
    note(state);
    Flow::Continue
}

fn leave(server: &Server, state: &mut SessionState, kind: ChannelKind, word: &str, names: &[&[u8]]) -> Flow {
    let all = state.subscriptions.names[kind as usize].len();
    let mut left = Vec::with_capacity(if names.is_empty() { all } else { names.len() });
    while names.is_empty()
        && let Some(name) = state.subscriptions.names[kind as usize].pop_first()
    {
        unregister(server, state, kind, &name);
        left.push((name, count(state, kind)));
    }
    for name in names {
        if state.subscriptions.names[kind as usize].remove(*name) {
            unregister(server, state, kind, name);
        }
        left.push((Arc::from(*name), count(state, kind)));
    }

    note(state);
    state.gather();
    if left.is_empty() {
        confirm(state, word, None, count(state, kind));
    }
    for (name, count) in left {
        confirm(state, word, Some(&name), count);
    }
    Flow::Continue
}

fn note(state: &SessionState) {
    let counts = state.subscriptions.counts();
    let protocol = state.out.protocol;
    state.client.notes(|notes| {
        notes.subscriptions = counts;
        notes.protocol = protocol;
    });
}

/// Returns true if the client still has permission for all its subscriptions.
pub(crate) fn are_permitted(state: &SessionState) -> bool {
    let kinds = [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard];
    kinds.into_iter().all(|kind| {
        let mut names = state.subscriptions.names[kind as usize].iter();
        names.all(|name| state.principal.permits_channel(name, matches!(kind, ChannelKind::Pattern)))
    })
}

/// Removes all of a session's subscriptions without notifying the client.
pub(crate) fn leave_all(server: &Server, state: &mut SessionState) {
    for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Shard] {
        for name in std::mem::take(&mut state.subscriptions.names[kind as usize]) {
            unregister(server, state, kind, &name);
        }
    }
    note(state);
}

/// Unsubscribes from shard channels whose messages no longer reach this node, and notifies the client, as Redis does
/// when a slot moves. The client then subscribes at the leader.
pub(crate) fn leave_moved(server: &Server, state: &mut SessionState) {
    let Some(cluster) = server.cluster.as_ref().filter(|cluster| !cluster.has_one_group()) else { return };
    let shard = state.subscriptions.names[ChannelKind::Shard as usize].iter();
    let moved: Vec<Arc<[u8]>> = shard.filter(|name| cluster.misses_shard_messages(name)).cloned().collect();
    if !moved.is_empty() {
        let names: Vec<&[u8]> = moved.iter().map(Arc::as_ref).collect();
        leave(server, state, ChannelKind::Shard, "sunsubscribe", &names);
    }
}

/// Returns the reason for refusing a command while a RESP2 session is subscribed. The client could mistake its reply
/// for a message.
pub(crate) fn refusal(state: &SessionState, command: &Spec) -> Option<String> {
    let listens = state.out.protocol == Protocol::Resp2 && !state.subscriptions.is_empty();
    (listens && !command.has_tag(SUBSCRIPTION | WHILE_SUBSCRIBED)).then(|| {
let name = command.name;
        format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
             context"
        )
    })
}

fn subscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    join(server, state, ChannelKind::Channel, "subscribe", &args[1..])
}

fn unsubscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    leave(server, state, ChannelKind::Channel, "unsubscribe", &args[1..])
}

fn psubscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    join(server, state, ChannelKind::Pattern, "psubscribe", &args[1..])
}

fn punsubscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    leave(server, state, ChannelKind::Pattern, "punsubscribe", &args[1..])
}

fn ssubscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    // The slot may have moved since the command was admitted.
    state.client.call(call::SHARD);
    join(server, state, ChannelKind::Shard, "ssubscribe", &args[1..])
}

fn sunsubscribe(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    leave(server, state, ChannelKind::Shard, "sunsubscribe", &args[1..])
}

/// Publishes a message. Within a transaction, holds it until the transaction is stored.
fn send(server: &Server, state: &mut SessionState, kind: ChannelKind, args: &[&[u8]]) -> Flow {
    let journal = state.resumable.as_ref().map(|resumable| &resumable.journal);
    let receivers = match (&mut state.messages, journal) {
        (Some(messages), _) => {
            messages.push(Message { kind, channel: args[1].to_vec(), text: args[2].to_vec() });
            Some(server.pubsub.receivers(kind, args[1]))
        }
        (None, Some(journal)) if journal.is_in_doubt() => {
            server.publisher.withhold(journal.attachment.opening, kind, args[1]).then_some(0)
        }
        (None, _) => {
            let opening = journal.map(|journal| journal.attachment.opening);
            server.publisher.publish(opening, state.client.id, kind, args[1], args[2])
        }
    };
    let Some(receivers) = receivers else { return Flow::Detach };
    state.out.integer(receivers as i64);
    Flow::Continue
}

fn publish(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    send(server, state, ChannelKind::Channel, args)
}

fn spublish(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    send(server, state, ChannelKind::Shard, args)
}

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn list(server: &Server, state: &mut SessionState, kind: ChannelKind, args: &[&[u8]]) -> Flow {
    if args.len() > 3 {
        let name = String::from_utf8_lossy(args[1]).to_lowercase();
        return state.refuse(format!("ERR wrong number of arguments for 'pubsub|{name}' command"));
    }

    const FRAMING_BYTES: usize = 16;
    let start = state.out.len();
    let mut count = 0;
    let mut needed = 0;
    let mut fits = true;
    server.pubsub.visit_names(kind, args.get(2).copied(), &mut |name| {
        count += 1;
        needed += name.len() + FRAMING_BYTES;
        fits = fits && state.reserve_reply(needed);
        if fits {
            state.out.bulk(name);
        }
    });

    if !fits {
        return state.retry_reply(start, needed);
    }
    state.out.before(start, |out| out.array(count));
    Flow::Continue
}

fn channels(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    list(server, state, ChannelKind::Channel, args)
}

fn shard_channels(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    list(server, state, ChannelKind::Shard, args)
}

fn numpat(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(server.pubsub.count(ChannelKind::Pattern) as i64);
    Flow::Continue
}

fn count_each(server: &Server, state: &mut SessionState, kind: ChannelKind, names: &[&[u8]]) -> Flow {
    state.out.array(names.len() * 2);
    for name in names {
        state.out.bulk(name);
        state.out.integer(server.pubsub.listeners(kind, name) as i64);
    }
    Flow::Continue
}

fn numsub(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    count_each(server, state, ChannelKind::Channel, &args[2..])
}

fn shard_numsub(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    count_each(server, state, ChannelKind::Shard, &args[2..])
}
