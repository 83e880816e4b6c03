//! Saves the state of a [resumable](crate::resume) session, and restores it on the next leader.
//!
//! The *entry node*, to which the client is connected, holds the state as a log of records. Subscriptions and queued
//! requests are sent incrementally, and the log is rewritten when most of it is obsolete.
//!
//! Each write also stores a *receipt* with the replies and the state. Queued requests may hold passwords, but they
//! never reach a receipt, because no write happens while a transaction is open.
//!
//! **Limits:** a connection cannot be resumed while its subscriptions and queued requests exceed [`LIVE_BYTES_MAX`].
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]

use std::collections::BTreeSet;
use std::fmt;

use super::state::Replies;
use super::{SessionState, subscribe, tracking, transaction};
use crate::Server;
use crate::clients::pubsub::{ChannelKind, Message};
use crate::clients::tracking::INVALIDATION_CHANNEL;
use crate::replication::master::replicas::ReplicaOptions;
use crate::resume::format;
use crate::resume::format::{Blocked, OutputHead, Properties, STATE_BYTES_MAX, SavedState, flag};
use crate::resume::journal::Journal;
use crate::storage::leadership::{LeaderTerm, term_number};
use aidb_env::planted;
use aidb_redis::command::Batch;
use aidb_redis::resp::Protocol;

/// Maximum size of the state, not counting obsolete records.
const LIVE_BYTES_MAX: usize = STATE_BYTES_MAX / 4;
/// Upper bound on the encoding overhead for a channel name or an argument.
const OVERHEAD_BYTES: usize = 5;
/// The state log may always grow to this size before it is rewritten.
const LOG_BYTES_MIN: usize = 512;

/// The modes that the next request consumes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RequestModes {
    replies: Replies,
    /// Whether `CLIENT CACHING` applies.
    is_caching: bool,
}

impl RequestModes {
    const PLAIN: RequestModes = RequestModes { replies: Replies::On, is_caching: false };

    fn of(state: &SessionState) -> RequestModes {
        RequestModes { replies: state.replies, is_caching: state.tracks.is_for_one() }
    }
}

/// The additional state of a session whose connection can move to another leader.
pub(crate) struct Resumable {
    pub(crate) journal: Journal,
    /// The only term in which this session executes data commands.
    pub(crate) lead: LeaderTerm,
    /// The last request that blocked, here or on an earlier leader.
    pub(crate) blocked: Option<Blocked>,
    /// The modes before the current request.
    modes: RequestModes,
    /// The input offsets after the last requests that may have changed the state, and the subscriptions.
    changed_at: u64,
    subscribed_at: u64,
    /// Whether a subscriber has all messages of this term.
    has_all_messages: bool,

    /// The size of the entry node's state log, or `None` if it has to be rewritten.
    log_bytes: Option<usize>,
    /// The properties record at the end of that log.
    sent_properties: Vec<u8>,
    /// The number of queued requests in that log.
    sent_requests: usize,
    /// The records for requests queued since the last frame, and for other changes.
    unsent_requests: Vec<u8>,
    unsent_records: Vec<u8>,
    subscription_bytes: usize,
    queue_bytes: usize,
}

impl fmt::Debug for Resumable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resumable").field("id", &self.journal.attachment.id).finish_non_exhaustive()
    }
}

impl Resumable {
    /// Returns the memory that is kept for receipts and frames.
    pub(crate) fn held_bytes(&self) -> usize {
        self.journal.held_bytes() + self.unsent_requests.capacity() + self.unsent_records.capacity()
    }

    /// Records the outcome of a batch.
    pub(crate) fn end_batch(&mut self, server: &Server, is_stored: bool) {
        self.journal.end_batch(is_stored);
        while let Some(Message { kind, channel, .. }) = self.journal.withheld.pop().map(Message::from) {
            // If the term has ended, the batch is not confirmed and the next leader runs it again.
            server.publisher.withhold(self.journal.attachment.opening, kind, &channel);
        }
    }

    /// Records that the next frame has the last of this term's messages.
    pub(crate) fn note_all_messages(&mut self) {
        self.has_all_messages = true;
        self.log_bytes = None;
    }

    /// Records that the current request has started or ended a subscription.
    pub(super) fn note_subscription(&mut self, kind: ChannelKind, name: &[u8], is_subscribed: bool) {
        self.subscribed_at = self.changed_at;
        if is_subscribed {
            self.subscription_bytes += name.len() + OVERHEAD_BYTES;
        } else {
            self.subscription_bytes -= name.len() + OVERHEAD_BYTES;
        }

        if self.unsent_records.len() + name.len() > LIVE_BYTES_MAX {
            self.log_bytes = None;
        } else {
            format::put_subscription(&mut self.unsent_records, kind as u8, name, is_subscribed);
        }
    }

    /// Records that the current request was queued by `MULTI`.
    pub(super) fn note_queued(&mut self, args: &[&[u8]]) {
        self.queue_bytes += args.iter().map(|arg| arg.len() + OVERHEAD_BYTES).sum::<usize>();
        if self.queue_bytes <= LIVE_BYTES_MAX {
            format::put_queued(&mut self.unsent_requests, args);
        }
    }

    fn forget_queue(&mut self) {
        if self.sent_requests > 0 {
            // A properties record is what removes the old requests from the log, so send one even if it is unchanged.
            self.sent_properties.clear();
        }
        self.sent_requests = 0;
        self.queue_bytes = 0;
        self.unsent_requests.clear();
    }

    pub(crate) fn note_blocked(&mut self, blocked: Blocked) {
        blocked.put(&mut self.unsent_records);
        self.blocked = Some(blocked);
    }
}

impl SessionState {
    /// Makes a new session resumable, and gives it the `saved` state. Returns false if its user no longer exists or may
    /// not have that state, or if it has missed messages.
    pub(crate) fn resume(&mut self, server: &Server, journal: Journal, lead: LeaderTerm, saved: SavedState) -> bool {
        let SavedState { properties, subscriptions, queued, blocked } = saved;
        self.resumable = Some(Box::new(Resumable {
            journal,
            lead,
            blocked,
            modes: RequestModes::PLAIN,
            changed_at: 0,
            subscribed_at: 0,
            has_all_messages: false,
            log_bytes: None,
            sent_properties: Vec::new(),
            sent_requests: 0,
            unsent_requests: Vec::new(),
            unsent_records: Vec::new(),
            subscription_bytes: 0,
            queue_bytes: 0,
        }));
        let Some(properties) = properties else { return true };

        let user = properties.has(flag::AUTHENTICATED).then_some(&properties.user[..]);
        let Some(principal) = self.principal.resumed(user) else { return false };
        self.become_principal(principal);
        let monitors = properties.has(flag::MONITORS);
        if properties.db >= server.config().databases as u64 || monitors && !self.principal.may_still(&[b"monitor"]) {
            return false;
        }

        self.db = properties.db as usize;
        self.no_touch = properties.has(flag::NO_TOUCH);
        self.out.protocol = if properties.has(flag::RESP3) { Protocol::Resp3 } else { Protocol::Resp2 };
        if properties.has(flag::REPLIES_OFF) {
            self.replies = Replies::Off;
        } else if properties.has(flag::SKIPS_REPLY) {
            self.replies = Replies::SkipNext;
        }
        self.client.notes(|notes| {
            notes.name.clone_from(&properties.name);
            notes.lib_name.clone_from(&properties.lib_name);
            notes.lib_version.clone_from(&properties.lib_version);
            notes.protocol = self.out.protocol;
            notes.no_evict = properties.has(flag::NO_EVICT);
            notes.no_touch = self.no_touch;
            notes.monitors = monitors;
        });

        if properties.has(flag::CAN_REDIRECT) {
            self.client.set_can_redirect();
        }
        if monitors && self.replies != Replies::Off {
            server.monitors.join(&self.client);
        }
        if !self.restore_subscriptions(server, &properties, &subscriptions) {
            tracing::debug!(client = %self.client.id, "subscriber closed: it may have missed messages in a failover");
            return false;
        }
        tracking::restore(server, self, &properties);
        subscribe::are_permitted(self) && transaction::restore(self, &properties, &queued)
    }

    /// Subscribes again, and posts the messages that were published meanwhile. Returns false if some may be missing.
    fn restore_subscriptions(&mut self, server: &Server, saved: &Properties, names: &[BTreeSet<Vec<u8>>; 3]) -> bool {
        let needs_all = saved.has(flag::NEEDS_ALL_MESSAGES);
        planted!("resume_subscriber_unaware" => let needs_all = false);
        let (Some(resumable), true) = (&self.resumable, needs_all) else {
            subscribe::restore(server, self, names);
            return true;
        };

        let completed_term = saved.flags >> flag::COMPLETED_TERM_SHIFT;
        let is_next_term = completed_term != 0 && completed_term + 1 == term_number(resumable.lead);
        let opening = resumable.journal.attachment.opening;
        let client = self.client.clone();
        is_next_term
            && server.publisher.catch_up(opening, &client, names, &mut || subscribe::restore(server, self, names))
    }

    /// Returns whether the connection may only move to another leader if it misses no message.
    pub(crate) fn needs_all_messages(&self) -> bool {
        // Missed invalidations do no harm, because a resumed client is told to flush its cache.
        self.subscriptions.by_kind().iter().flatten().any(|name| **name != *INVALIDATION_CHANNEL)
    }

    /// Records that the session is about to execute the journal's current request.
    pub(crate) fn begin_resumable_step(&mut self, is_data: bool) {
        let modes = RequestModes::of(self);
        let Some(resumable) = &mut self.resumable else { return };
        resumable.modes = modes;
        if self.queue.is_none() {
            resumable.forget_queue();
        }
        if !is_data || self.queue.is_some() || modes != RequestModes::PLAIN {
            resumable.changed_at = resumable.journal.offset_after(1);
        }
    }

    /// Gives the journal the state that the session will have after the running data commands or transaction.
    pub(crate) fn prepare_receipt(&mut self, is_transaction: bool) {
        let Some(mut resumable) = self.resumable.take() else { return };
        let journal = &mut resumable.journal;
        journal.is_silent = resumable.modes.replies != Replies::On && self.replies != Replies::On;
        journal.state.clear();

        let safe_until = journal.safe_until();
        if resumable.changed_at > safe_until {
            let has_skipped = journal.is_silent && self.replies == Replies::SkipNext;
            let replies = if has_skipped { Replies::On } else { self.replies };
            let mut properties = self.properties(&resumable, RequestModes { replies, is_caching: false });
            if is_transaction {
                properties.set(flag::WATCHES, false);
            }
            properties.put(&mut resumable.journal.state);
        }
        if resumable.subscribed_at > safe_until {
            format::put_subscriptions(&mut resumable.journal.state, self.subscriptions.by_kind());
        }
        self.resumable = Some(resumable);
    }

    /// Adds the receipt for `EXEC`, whose reply is complete, to its batch.
    pub(super) fn add_transaction_receipt(&mut self, batch: &mut Batch<'_>) {
        if batch.needs_receipt() {
            self.prepare_receipt(true);
        }
        let Some(Resumable { journal, .. }) = self.resumable.as_deref_mut() else { return };
        if batch.needs_receipt() {
            let end = if journal.is_silent { self.reply_at } else { self.out.len() };
            journal.add_receipt(batch, 1, self.out.complete_replies(end));
        } else if journal.is_in_doubt() {
            journal.withheld = batch.withhold_messages();
        }
    }

    /// Returns the state records and flags for the next frame. The previous frame answered the input up to `since`, and
    /// `is_pending` means that the last executed request is not answered yet.
    pub(crate) fn take_state_changes(&mut self, since: u64, is_pending: bool) -> (Vec<u8>, u8) {
        let has_changes = |resumable: &mut Box<Resumable>| {
            resumable.changed_at > since || resumable.log_bytes.is_none() || !resumable.unsent_records.is_empty()
        };
        let Some(mut resumable) = self.resumable.take_if(has_changes) else { return (Vec::new(), 0) };
        let modes = if is_pending { resumable.modes } else { RequestModes::of(self) };
        let changes = self.encode_changes(&mut resumable, modes);
        self.resumable = Some(resumable);
        changes
    }

    fn encode_changes(&self, resumable: &mut Resumable, modes: RequestModes) -> (Vec<u8>, u8) {
        if self.queue.is_none() {
            resumable.forget_queue();
        }
        let queued = self.queue.as_ref().map_or(0, transaction::Queue::len);
        let still_queued = std::mem::replace(&mut resumable.sent_requests, queued) as u64;
        let mut properties = Vec::new();
        Properties { still_queued, ..self.properties(resumable, modes) }.put(&mut properties);

        let mut records = std::mem::take(&mut resumable.unsent_records);
        if properties != resumable.sent_properties || !resumable.unsent_requests.is_empty() {
            records.extend_from_slice(&properties);
            records.extend(std::mem::take(&mut resumable.unsent_requests));
        }
        let live_bytes = properties.len() + resumable.subscription_bytes + resumable.queue_bytes;
        resumable.sent_properties = properties;

        let log_bytes = resumable.log_bytes.take().map(|bytes| bytes + records.len());
        let unresumable = (Vec::new(), OutputHead::REPLACES_STATE | OutputHead::UNRESUMABLE);
        // A replica repeats its handshake on a new connection.
        if live_bytes > LIVE_BYTES_MAX || self.replica != ReplicaOptions::default() {
            return unresumable;
        }
        if log_bytes.is_some_and(|bytes| bytes <= LOG_BYTES_MIN + 2 * live_bytes) {
            resumable.log_bytes = log_bytes;
            return (records, 0);
        }

        records.clone_from(&resumable.sent_properties);
        format::put_subscriptions(&mut records, self.subscriptions.by_kind());
        for (_, args) in self.queue.iter().flat_map(transaction::Queue::requests) {
            format::put_queued(&mut records, &args);
        }
        let acknowledged = resumable.journal.attachment.acknowledged();
        if let Some(blocked) = resumable.blocked.as_ref().filter(|blocked| blocked.request_end > acknowledged) {
            blocked.put(&mut records);
        }
        if records.len() > STATE_BYTES_MAX {
            return unresumable;
        }
        resumable.log_bytes = Some(records.len());
        (records, OutputHead::REPLACES_STATE)
    }

    fn properties(&self, resumable: &Resumable, modes: RequestModes) -> Properties {
        let mut properties = Properties {
            client_id: self.client.id,
            db: self.db as u64,
            user: self.principal.user.name.to_vec(),
            ..Properties::default()
        };
        self.client.notes(|notes| {
            properties.name.clone_from(&notes.name);
            properties.lib_name.clone_from(&notes.lib_name);
            properties.lib_version.clone_from(&notes.lib_version);
            properties.set(flag::NO_EVICT, notes.no_evict);
            properties.set(flag::MONITORS, notes.monitors);
        });

        properties.set(flag::AUTHENTICATED, !self.needs_auth());
        properties.set(flag::RESP3, self.out.protocol == Protocol::Resp3);
        properties.set(flag::NO_TOUCH, self.no_touch);
        properties.set(flag::CAN_REDIRECT, self.client.can_redirect());
        properties.set(flag::REPLIES_OFF, modes.replies == Replies::Off);
        properties.set(flag::SKIPS_REPLY, modes.replies == Replies::SkipNext);
        properties.set(flag::CACHING, modes.is_caching);
        properties.set(flag::NEEDS_ALL_MESSAGES, self.needs_all_messages());
        if resumable.has_all_messages {
            properties.flags |= term_number(resumable.lead) << flag::COMPLETED_TERM_SHIFT;
        }
        tracking::save(self, &mut properties);
        transaction::save(self, &mut properties);
        properties
    }
}
