//! Subscriptions, and the messages that they must and may get. Each message of a workload has a text of its own.
//!
//! **Invariants.** A subscriber gets each message and keyspace event of its node once, before the reply to any request that it sends later.
//! Messages arrive in the order of their client's requests, and of their batches. None leaves before its batch is committed.

use super::session::SessionModel;
use super::{Judged, Place, ServerModel, Words, ensure, script_calls};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use aidb::command::db::ObservedCommit;
use aidb::command::glob;
use std::collections::{BTreeMap, BTreeSet};

/// A message or a keyspace event.
#[derive(Default)]
pub(super) struct Post {
    channel: Vec<u8>,
    text: Vec<u8>,
    is_shard: bool,
    /// The port of its client; `None` for an event.
    author: Option<u16>,
    /// Whether it belongs to a script that fails, or to a batch that was refused.
    is_undone: bool,
    /// When it was requested; where and when it was known to have left.
    begun: Time,
    left: BTreeMap<u8, Time>,
    /// The place of its batch, with the beginning and the end.
    batch: Option<(Place, Time, Time)>,
    /// The same for its master's batch, which decides the order at all nodes.
    origin: Option<(Place, Time, Time)>,
}

/// The subscriptions of a session, by the first letter of their messages and their name.
#[derive(Default)]
pub(super) struct Subscriber(BTreeMap<(u8, Vec<u8>), Subscription>);

#[derive(Default)]
struct Subscription {
    since: Time,
    received: BTreeSet<usize>,
}

impl Subscriber {
    pub(super) fn is_listening(&self) -> bool {
        !self.0.is_empty()
    }

    /// Follows the reply to a command that begins or ends one subscription.
    pub(super) fn confirm(&mut self, reply: &Reply, now: Time) {
        let [Reply::Bulk(word), Reply::Bulk(name), _] = reply.elements() else { return };
        let key = (if word.starts_with(b"sub") || word.starts_with(b"un") { b'm' } else { word[0] }, name.clone());
        match word.ends_with(b"unsubscribe") {
            true => drop(self.0.remove(&key)),
            false => _ = self.0.entry(key).or_insert(Subscription { since: now, ..Subscription::default() }),
        }
    }
}

impl Post {
    fn reaches(&self, (kind, name): &(u8, Vec<u8>)) -> bool {
        self.is_shard == (*kind == b's')
            && if *kind == b'p' { glob::matches(name, &self.channel) } else { *name == self.channel }
    }

    fn precedes(&self, other: &Post) -> bool {
        let batches = self.origin.zip(other.origin);
        let is_earlier = batches.is_some_and(|((own, _, ended), (place, began, _))| {
            (own.node, own.group) == (place.node, place.group) && ended < began
        });
        self.author.is_some()
            && other.author.is_some()
            && (is_earlier || self.author == other.author && self.begun < other.begun)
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
            if let [name, channel, text] = &call[..]
                && name.ends_with(b"publish")
            {
                let is_shard = name[0] == b's';
                let is_undone = calls.iter().any(|call| call[0] == b"fail");
                let begun = self.tick();
                self.posts.push(Post {
                    channel: channel.clone(),
                    text: text.clone(),
                    is_shard,
                    author: Some(port),
                    is_undone,
                    begun,
                    ..Post::default()
                });
            }
        }
    }

    pub(super) fn note_published(&mut self, place: Place, text: &[u8]) {
        // The messages of a batch follow earlier ones, which may wait for another group. Later ones of its client wait with them.
        if self.groups > 1 && self.posts.iter().any(|post| post.batch.is_some_and(|(own, ..)| own.fiber == place.fiber))
        {
            return;
        }
        for post in self.posts.iter_mut().filter(|post| post.text == text) {
            post.left.entry(place.node).or_insert(self.clock);
        }
    }

    /// Gives the messages and events of a batch their place. Returns their numbers.
    pub(super) fn place_messages(&mut self, place: Place, commit: &ObservedCommit<'_>, began: Time) -> Vec<usize> {
        let plan = commit.plan;
        let find = |text: &Vec<u8>| self.posts.iter().rposition(|post| post.text == *text);
        let mut numbers: Vec<usize> = plan.messages().iter().filter_map(|message| find(&message.text)).collect();
        let has_events = self.setting(place.node, "notify-keyspace-events") == "EA";
        for change in plan.changes().filter(|change| has_events && !change.event.is_empty()) {
            numbers.push(self.posts.len());
            let channel = format!("__keyevent@{}__:{}", change.db, change.event).into();
            self.posts.push(Post { channel, text: change.key.to_vec(), begun: began, ..Post::default() });
        }

        for number in &numbers {
            let post = &mut self.posts[*number];
            post.batch = Some((place, began, Time::MAX));
            post.origin = if commit.is_relayed { post.origin } else { post.batch };
        }
        numbers
    }

    pub(super) fn commit_messages(&mut self, place: Place, numbers: &[usize], is_stored: bool) {
        for number in numbers {
            let post = &mut self.posts[*number];
            // A replica may have the message before its master's batch ends.
            for (.., ended) in post.batch.iter_mut().chain(&mut post.origin).filter(|(own, ..)| *own == place) {
                *ended = self.clock;
            }
            post.left.extend((is_stored && !self.is_cluster).then_some((place.node, self.clock)));
            post.is_undone |= !is_stored && post.origin.is_some_and(|(own, ..)| own == place);
        }
    }

    pub(super) fn judge_message(&mut self, session: &mut SessionModel, parts: &[Reply]) -> Judged {
        let parts: Vec<&[u8]> = parts.iter().filter_map(Reply::bytes).collect();
        let key = (parts[0][0], parts[1].to_vec());
        let channel = parts[parts.len() - 2];
        let text = parts[parts.len() - 1];
        let wrong = |what: &str| {
            (
                "messages-apart",
                format!("a subscriber gets {what}; {} on {}", text.escape_ascii(), channel.escape_ascii()),
            )
        };
        let subscription =
            session.subscriber.0.get_mut(&key).ok_or_else(|| wrong("a message without a subscription"))?;
        let equal: Vec<_> =
            self.posts.iter().enumerate().filter(|(_, post)| post.text == text && post.channel == channel).collect();
        if equal.is_empty() {
            // Its publisher is not followed.
            return Ok(());
        }

        let is_here = |post: &Post| {
            post.batch.map(|(place, ..)| place.node).or(post.left.keys().next().copied()) == Some(session.place.node)
        };
        // A replica that restarts, or has another master, may pass a message on again.
        let may_repeat = |post: &Post| !is_here(post) && (!self.is_cluster || post.author.is_none());
        let is_new = |(number, post): &&(usize, &Post)| !subscription.received.contains(number) || may_repeat(post);
        let possible = || equal.iter().filter(|(_, post)| !post.is_undone && post.reaches(&key)).filter(is_new);

        // Equal events cannot be told apart, so take one that is owed.
        let owed = possible().find(|(_, post)| post.begun > subscription.since && is_here(post));
        let &(number, post) =
            owed.or(possible().next()).ok_or_else(|| wrong("a message twice, or one that was undone"))?;
        if let Some((place, began, _)) = post.batch.filter(|_| self.is_cluster && equal.len() == 1) {
            self.require_answer(place, began, || post.show())?;
        }

        let is_late = subscription.received.insert(number)
            && subscription.received.iter().any(|other| post.precedes(&self.posts[*other]));
        if is_late && (is_here(post) || !self.may_discard) { Err(wrong("a message after a later one")) } else { Ok(()) }
    }

    /// Checks that a subscriber has the messages that had left when it `sent` a request, and still has the rights to them.
    pub(super) fn judge_subscriber(&self, session: &SessionModel, sent: Time) -> Judged {
        for (key, subscription) in &session.subscriber.0 {
            // A login keeps earlier subscriptions, as in Redis.
            let may_listen = !(session.logged_in..sent).contains(&subscription.since)
                || self.rights.may_listen(session.user.as_ref(), sent, &key.1, key.0 == b'p');
            ensure(may_listen, "wrong-rights", || {
                format!("a subscription outlasts its right; {}", key.1.escape_ascii())
            })?;
            for (number, post) in self.posts.iter().enumerate().filter(|(_, post)| post.begun > subscription.since) {
                let is_owed = post.left.get(&session.place.node).is_some_and(|left| *left < sent) && post.reaches(key);
                ensure(!is_owed || subscription.received.contains(&number), "lost-message", || {
                    format!("a subscriber misses a message; {}", post.show())
                })?;
            }
        }
        Ok(())
    }
}
