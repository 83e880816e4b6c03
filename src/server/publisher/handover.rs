//! Moves subscribers to the next leader of a single-group cluster without a gap in their messages.
//!
//! Messages are not replicated, so only a leader that outlives its term can tell that a subscriber has all of them. It
//! then notes the term in the connection's state, and the leader of the very next term supplies the rest from its
//! [history](super::history). In any other case the connection is closed, which tells the client to check what it has
//! missed. So is a subscriber that arrives after a client has published to it, because `PUBLISH` has not counted it.
//! That is rare, because publishers [wait](crate::resume::subscribers).
//!
//! **Invariant:** a subscriber whose connection stays open has missed no message. **Tripped by**
//! `resume_subscriber_unaware`.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]

use std::collections::BTreeSet;
use std::time::Duration;

use super::Publisher;
use crate::clients::Client;
use crate::clients::pubsub::{ChannelKind, PubSub};
use aidb_env::Env;

impl Publisher {
    /// Returns whether the term with this `opening` has ended, and all of its messages are in the clients' outboxes.
    pub(crate) fn has_completed(&self, opening: u64) -> bool {
        // Reopening waits for all batches, and the history's lock for a `PUBLISH` that has just checked its term.
        let has_ended = self.history.as_ref().is_some_and(|history| {
            let _history = history.lock();
            self.opening() != opening
        });
        has_ended && self.outbox.lock().has_sent_all(opening)
    }

    /// Posts the messages that `client` has missed in this term, and calls `subscribe` before the next one is published.
    /// Returns false if they are not all known.
    pub(crate) fn catch_up(
        &self,
        opening: u64,
        client: &Client,
        subscriptions: &[BTreeSet<Vec<u8>>; 3],
        subscribe: &mut dyn FnMut(),
    ) -> bool {
        let Some(history) = self.history.as_ref().map(|history| history.lock()) else { return false };
        let Some(missed) = history.matching(opening, subscriptions) else { return false };
        for (message, pattern) in missed {
            PubSub::post(client, message, pattern);
        }
        subscribe();
        true
    }

    /// Handles a message that an earlier session may or may not have published. It must not be delivered twice, so its
    /// subscribers are disconnected instead. Returns false if the term with this `opening` has ended.
    pub(crate) fn withhold(&self, opening: u64, kind: ChannelKind, channel: &[u8]) -> bool {
        let Some(mut history) = self.history.as_ref().map(|history| history.lock()) else { return false };
        history.record(opening, kind, channel, None);
        self.notifier.pubsub.disconnect(kind, channel);
        self.opening() == opening
    }

    /// Drops the history if it is older than `age`.
    pub(crate) fn expire_history(&self, age: Duration) {
        if let Some(mut history) = self.history.as_ref().map(|history| history.lock())
            && history.since.is_some_and(|since| Env::current().now().since(since) > age)
        {
            history.discard();
        }
    }
}
