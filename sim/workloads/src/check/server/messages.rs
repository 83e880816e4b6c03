//! Pub/sub checker: tracks which messages each subscription must or may receive. Every workload message has a unique
//! payload.
//!
//! **Invariants.** A subscriber gets each message and keyspace event of its node once, before the reply to any request
//! that it sends later. Messages arrive in the order of their client's requests, and of their batches. None is sent
//! before its batch is committed. A subscriber that is resumed on another leader has missed nothing on the way.

use super::session::SessionModel;
use super::{CheckResult, Place, ServerModel, Words, ensure, now_ns, script_calls, script_fails};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use aidb_redis::command::db::ObservedCommit;
use aidb_redis::command::glob;
use aidb_sim::runtime::exemptions::{ABRUPT, Nodes, applies, lately};
use std::collections::{BTreeMap, BTreeSet};

/// The kinds of subscriptions, by the first letter of their messages: `message`, `pmessage`, `smessage`.
const CHANNEL: u8 = b'm';
const PATTERN: u8 = b'p';
const SHARD_CHANNEL: u8 = b's';

/// A subscription's kind, and its channel or pattern.
type SubscriptionKey = (u8, Vec<u8>);

/// The batch that publishes a message.
#[derive(Clone, Copy)]
struct BatchSpan {
    place: Place,
    began: Time,
    /// `Time::MAX` until the store has answered.
    ended: Time,
}

/// A message or a keyspace event.
#[derive(Default)]
pub(super) struct Publication {
    channel: Vec<u8>,
    text: Vec<u8>,
    is_shard: bool,
    /// The publishing client's port, or `None` for a keyspace event.
    publisher: Option<u16>,
    /// Whether it belongs to a script that fails.
    is_undone: bool,
    /// Whether its last batch was refused.
    is_refused: bool,
    /// When the client sent the request.
    requested: Time,
    requested_ns: u64,
    /// For each node, the time by which the message had been dispatched to subscribers.
    dispatched: BTreeMap<u8, Time>,
    /// The last batch that has published it, at a master or a replica.
    batch: Option<BatchSpan>,
    /// The master's batch, which determines the delivery order on all nodes.
    origin: Option<BatchSpan>,
}

/// The subscriptions of a session.
#[derive(Clone, Default)]
pub(super) struct Subscriber(BTreeMap<SubscriptionKey, Subscription>);

#[derive(Clone, Default)]
struct Subscription {
    since: Time,
    /// Indexes of the messages that it received.
    received: BTreeSet<usize>,
    /// When it last moved to another leader, and the node that it came from.
    moved: Option<(Time, u8)>,
}

impl Subscriber {
    pub(super) fn is_listening(&self) -> bool {
        !self.0.is_empty()
    }

    /// Records that the subscriptions have left node `from` before the time `at`.
    pub(super) fn note_moved(&mut self, at: Time, from: u8) {
        for subscription in self.0.values_mut() {
            subscription.moved = Some((at, from));
        }
    }

    /// Applies a subscribe or unsubscribe confirmation.
    pub(super) fn confirm(&mut self, reply: &Reply, now: Time) {
        let [Reply::Bulk(command), Reply::Bulk(name), _] = reply.elements() else { return };
        // The commands for patterns and shard channels begin with the same letter as their messages.
        let is_plain = command.starts_with(b"sub") || command.starts_with(b"un");
        let kind = if is_plain { CHANNEL } else { command[0] };

        let key = (kind, name.clone());
        if command.ends_with(b"unsubscribe") {
            self.0.remove(&key);
        } else {
            self.0.entry(key).or_insert(Subscription { since: now, ..Subscription::default() });
        }
    }
}

impl Publication {
    fn reaches(&self, (kind, name): &SubscriptionKey) -> bool {
        if self.is_shard != (*kind == SHARD_CHANNEL) {
            return false;
        }
        if *kind == PATTERN { glob::matches(name, &self.channel) } else { *name == self.channel }
    }

    /// Returns whether it was published at this node.
    fn is_from(&self, node: u8) -> bool {
        match self.batch {
            Some(batch) => batch.place.node == node,
            None => self.dispatched.keys().next() == Some(&node),
        }
    }

    /// Returns whether it was acknowledged anywhere, or stored by the subscriber's previous leader, before it moved.
    fn precedes_move(&self, (at, from): (Time, u8)) -> bool {
        let is_stored = self.origin.is_some_and(|batch| batch.place.node == from && batch.ended < at);
        is_stored && !self.is_refused || self.dispatched.values().any(|dispatched| *dispatched < at)
    }

    /// Returns whether this message must be delivered before `other`. Keyspace event order is not checked.
    fn precedes(&self, other: &Publication) -> bool {
        if self.publisher.is_none() || other.publisher.is_none() {
            return false;
        }
        if self.publisher == other.publisher && self.requested < other.requested {
            return true;
        }

        let Some((own, other)) = self.origin.zip(other.origin) else { return false };
        own.place.node == other.place.node && own.place.group == other.place.group && own.ended < other.began
    }

    fn show(&self) -> String {
        format!("{} on {}", self.text.escape_ascii(), self.channel.escape_ascii())
    }
}

impl ServerModel {
    /// Records the messages in a request.
    pub(super) fn note_messages(&mut self, port: u16, args: &Words) {
        let calls = script_calls(args).unwrap_or_default();
        for call in calls.iter().chain([args]) {
            let [name, channel, text] = &call[..] else { continue };
            if !name.ends_with(b"publish") {
                continue;
            }

            let publication = Publication {
                channel: channel.clone(),
                text: text.clone(),
                is_shard: name.starts_with(b"s"),
                publisher: Some(port),
                is_undone: script_fails(&calls),
                requested: self.tick(),
                requested_ns: now_ns(),
                ..Publication::default()
            };
            self.publications.push(publication);
        }
    }

    /// Records a `PUBLISH` reply, which implies that the node has dispatched the message.
    pub(super) fn note_published(&mut self, place: Place, text: &[u8]) {
        // A batch's messages queue behind earlier ones, which may be waiting for another group. That also delays later
        // messages from the same client.
        let is_in_own_batch =
            |publication: &Publication| publication.batch.is_some_and(|batch| batch.place.fiber == place.fiber);
        if self.groups > 1 && self.publications.iter().any(is_in_own_batch) {
            return;
        }

        for publication in self.publications.iter_mut().filter(|publication| publication.text == text) {
            publication.dispatched.entry(place.node).or_insert(self.clock);
        }
    }

    /// Assigns a batch's messages and events their position in the delivery order, and returns their indexes.
    pub(super) fn place_messages(&mut self, place: Place, commit: &ObservedCommit<'_>, began: Time) -> Vec<usize> {
        let number_of = |text: &Vec<u8>| self.publications.iter().rposition(|publication| publication.text == *text);
        let messages = commit.plan.messages();
        let mut numbers: Vec<usize> = messages.iter().filter_map(|message| number_of(&message.text)).collect();

        if self.setting(place.node, "notify-keyspace-events") == "EA" {
            for change in commit.plan.changes().filter(|change| !change.event.is_empty()) {
                let channel = format!("__keyevent@{}__:{}", change.db, change.event).into();
                numbers.push(self.publications.len());
                self.publications.push(Publication {
                    channel,
                    text: change.key.to_vec(),
                    requested: began,
                    requested_ns: now_ns(),
                    ..Publication::default()
                });
            }
        }

        for number in &numbers {
            let publication = &mut self.publications[*number];
            publication.batch = Some(BatchSpan { place, began, ended: Time::MAX });
            if !commit.is_relayed {
                publication.origin = publication.batch;
                publication.is_refused = false;
            }
        }
        numbers
    }

    /// Records the commit result of the batch that published these messages.
    pub(super) fn commit_messages(&mut self, place: Place, numbers: &[usize], is_stored: bool) {
        for number in numbers {
            let publication = &mut self.publications[*number];
            // A replica may have the message before its master's batch ends.
            for span in [&mut publication.batch, &mut publication.origin].into_iter().flatten() {
                if span.place == place {
                    span.ended = self.clock;
                }
            }

            if is_stored && !self.is_cluster {
                publication.dispatched.insert(place.node, self.clock);
            }
            if !is_stored && publication.origin.is_some_and(|origin| origin.place == place) {
                publication.is_refused = true;
            }
        }
    }

    /// Checks an outgoing message, whose `parts` are its kind, an optional pattern, its channel and its payload.
    pub(super) fn check_message(&self, session: &mut SessionModel, parts: &[Reply]) -> CheckResult {
        let parts: Vec<&[u8]> = parts.iter().filter_map(Reply::bytes).collect();
        let key = (parts[0][0], parts[1].to_vec());
        let channel = parts[parts.len() - 2];
        let text = parts[parts.len() - 1];
        let fail = |what: &str| {
            let message =
                format!("a subscriber received {what}; {} on {}", text.escape_ascii(), channel.escape_ascii());
            Err(("messages-apart", message))
        };

        let node = session.place.node;
        let Some(subscription) = session.subscriber.0.get_mut(&key) else {
            return fail("a message without a subscription");
        };

        let is_equal =
            |(_, publication): &(usize, &Publication)| publication.text == text && publication.channel == channel;
        let mut candidates: Vec<(usize, &Publication)> =
            self.publications.iter().enumerate().filter(is_equal).collect();
        if candidates.is_empty() {
            // The model does not track its publisher.
            return Ok(());
        }
        let is_unique = candidates.len() == 1;

        candidates.retain(|(number, publication)| {
            // A replica may redeliver a message after restarting or switching masters.
            let may_repeat = !publication.is_from(node) && (!self.is_cluster || publication.publisher.is_none());
            let is_new = !subscription.received.contains(number);
            !publication.is_undone && !publication.is_refused && publication.reaches(&key) && (is_new || may_repeat)
        });

        // Identical events are indistinguishable, so match one that must be delivered.
        let owed = candidates
            .iter()
            .find(|(_, publication)| publication.requested > subscription.since && publication.is_from(node));
        let Some(&(number, publication)) = owed.or(candidates.first()) else {
            return fail("a duplicate or rolled-back message");
        };

        if self.is_cluster
            && is_unique
            && let Some(batch) = publication.batch
        {
            self.require_answer(batch.place, batch.began, || publication.show())?;
        }

        let is_new = subscription.received.insert(number);
        let is_late =
            is_new && subscription.received.iter().any(|other| publication.precedes(&self.publications[*other]));
        // A broken link may delay messages from another node.
        let is_ordered = publication.is_from(node)
            || applies(
                "messages of other nodes keep their order",
                ABRUPT,
                Nodes::All,
                lately(publication.requested_ns),
            );
        if is_late && is_ordered {
            return fail("a message out of order");
        }
        Ok(())
    }

    /// Checks that a subscriber received the messages published before it `sent` a request, and is still permitted to
    /// receive them.
    pub(super) fn check_subscriber(&self, session: &SessionModel, sent: Time) -> CheckResult {
        for (key @ (kind, name), subscription) in &session.subscriber.0 {
            // A login keeps earlier subscriptions, as in Redis.
            if (session.logged_in..sent).contains(&subscription.since) {
                let may_listen = self.acl_users.may_listen(session.user.as_ref(), sent, name, *kind == PATTERN);
                ensure(may_listen, "wrong-rights", || {
                    format!("a subscription outlived its ACL permission; {}", name.escape_ascii())
                })?;
            }

            for (number, publication) in self.publications.iter().enumerate() {
                let was_dispatched =
                    publication.dispatched.get(&session.place.node).is_some_and(|dispatched| *dispatched < sent);
                let is_due = was_dispatched || subscription.moved.is_some_and(|moved| publication.precedes_move(moved));
                let is_owed = publication.requested > subscription.since && is_due && publication.reaches(key);
                if is_owed && !subscription.received.contains(&number) {
                    return Err(("lost-message", format!("a subscriber missed a message; {}", publication.show())));
                }
            }
        }
        Ok(())
    }
}
