//! [`Notifier`]: reports key changes to tracking clients and publishes the keyspace events enabled by
//! `notify-keyspace-events`.
//!
//! An event `set` on key `k` in database 0 gives two messages: `set` on the channel `__keyspace@0__:k` (letter K), and
//! `k` on the channel `__keyevent@0__:set` (letter E). They are sent once the change is stored.

use std::sync::Arc;

use super::pubsub::{ChannelKind, PubSub};
use super::tracking::Tracking;
use crate::config::settings::Settings;
use aidb_redis::command::{Change, Plan};

/// Dispatches invalidations and keyspace events.
#[derive(Clone)]
pub(crate) struct Notifier {
    pub(crate) settings: Arc<Settings>,
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) tracking: Arc<Tracking>,
}

impl Notifier {
    /// Announces a batch's evictions while its locks are held. Only standalone servers evict keys.
    pub(crate) fn evicted(&self, plan: &Plan) {
        let mut publish = |channel: &[u8], text: &[u8]| {
            self.pubsub.publish(ChannelKind::Channel, channel, text);
        };
        for change in plan.changes() {
            self.events_of(&change, &mut publish);
        }
        if self.tracking.is_on() {
            self.tracking.changed(None, plan.changes().map(|change| change.key));
        }
    }

    /// Calls `emit` with the channel and payload of each enabled keyspace event for `change`.
    pub(crate) fn events_of(&self, change: &Change<'_>, emit: &mut dyn FnMut(&[u8], &[u8])) {
        let enabled = self.settings.events();
        if enabled.is_empty() || change.event.is_empty() || !enabled.has(change.class as u8) {
            return;
        }

        let db = change.db;
        let event = change.event;
        if enabled.has(b'K') {
            let channel = [format!("__keyspace@{db}__:").as_bytes(), change.key].concat();
            emit(&channel, event.as_bytes());
        }
        if enabled.has(b'E') {
            emit(format!("__keyevent@{db}__:{event}").as_bytes(), change.key);
        }
    }
}
