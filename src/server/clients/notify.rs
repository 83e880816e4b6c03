//! [`Notifier`]: announces changes of keys to clients that track them, and as keyspace events of the classes in `notify-keyspace-events`.
//!
//! An event `set` on key `k` in database 0 gives two messages: `set` on the channel `__keyspace@0__:k` (letter K), and `k` on the channel
//! `__keyevent@0__:set` (letter E). They are sent once the change is stored.

use std::sync::Arc;

use super::pubsub::{ChannelKind, PubSub};
use super::tracking::Tracking;
use crate::command::{Change, Plan};
use crate::server::config::event_classes::EventClasses;
use crate::server::config::settings::Settings;

/// The clients that listen for changes; see the module.
#[derive(Clone)]
pub(crate) struct Notifier {
    pub(crate) settings: Arc<Settings>,
    pub(crate) pubsub: Arc<PubSub>,
    pub(crate) tracking: Arc<Tracking>,
}

impl Notifier {
    /// Announces a change that no client has requested, such as an expiry.
    pub(crate) fn changed(&self, change: &Change<'_>) {
        self.changed_later(change, &mut |channel, text| _ = self.pubsub.publish(ChannelKind::Channel, channel, text));
    }

    /// As [`changed`](Self::changed), but passes the messages for subscribers to `put`.
    pub(crate) fn changed_later(&self, change: &Change<'_>, put: &mut dyn FnMut(&[u8], &[u8])) {
        messages_of(self.settings.events(), change, put);
        if self.tracking.is_on() {
            self.tracking.changed(None, std::iter::once(change.key));
        }
    }

    /// Passes the channel and the text of each keyspace event of a batch to `put`.
    #[inline]
    pub(crate) fn events_of(&self, plan: &Plan, put: &mut dyn FnMut(&[u8], &[u8])) {
        let wanted = self.settings.events();
        if !wanted.is_empty() {
            plan.changes().for_each(|change| messages_of(wanted, &change, put));
        }
    }
}

/// Creates the messages of a change, if its class is wanted.
fn messages_of(wanted: EventClasses, change: &Change<'_>, put: &mut dyn FnMut(&[u8], &[u8])) {
    if wanted.is_empty() || change.event.is_empty() || !wanted.has(change.class as u8) {
        return;
    }
    let (db, event) = (change.db, change.event);
    if wanted.has(b'K') {
        let channel = [format!("__keyspace@{db}__:").as_bytes(), change.key].concat();
        put(&channel, event.as_bytes());
    }
    if wanted.has(b'E') {
        put(format!("__keyevent@{db}__:{event}").as_bytes(), change.key);
    }
}
