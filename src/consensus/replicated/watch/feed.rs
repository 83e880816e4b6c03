//! [`Feed`]: delivers this node's applied entries to watches and views.
//!
//! The Raft log serves as the map's history, so watches cause no extra writes. Each applied entry goes to the
//! [`Dispatch`]. While any watch exists, recent entries are also cached for watches that lag slightly, and those
//! further behind read the log.
//!
//! A follower normally learns of a commit from the next entry or heartbeat. While it has waiting readers, it asks all
//! nodes to be *prompt*, that is, to announce and apply each commit immediately.

use crate::replicated::knobs;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use super::dispatch::{Delivery, Dispatch, WatchedKeys};
use crate::cluster::frames::format::FrameKind;
use crate::raft::{Entry, GroupId};
use crate::replicated::node::{GROUP, MapNode};
use crate::replicated::sync::promise::Call;
use crate::replicated::sync::wakeup::Wakeup;
use crate::runtime::tasks::{Changes, run_blocking};
use aidb_engine::base::Error;
use aidb_env::{Env, Mono, Mutex, hooks};

/// How long a node stays prompt after a request, and how often a node with readers repeats the request.
const PROMPT_MODE_DURATION: Duration = Duration::from_secs(3);
const PROMPT_REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// A cache of consecutive, recently applied entries.
#[derive(Default)]
struct RecentEntries {
    entries: VecDeque<Entry>,
    bytes: usize,
}

/// The stream of applied entries. It survives when the node is reopened.
#[derive(Default)]
pub(crate) struct Feed {
    applied: AtomicU64,
    recent: Mutex<RecentEntries>,
    dispatch: Mutex<Dispatch>,
    /// The number of watches.
    pub(crate) watches: AtomicU64,
    /// Wakes watches that are catching up or waiting for the node to open.
    pub(crate) wakeup: Wakeup,
    /// Signaled when the applied index advances.
    advanced: Changes,
    /// Allows only one log read at a time, because log reads delay the Raft worker.
    log_read_lock: tokio::sync::Mutex<()>,
}

impl Feed {
    /// Advances the applied index and delivers the newly applied `entries` to watches.
    pub(crate) fn publish(&self, applied: u64, entries: &[Entry]) {
        for entry in entries {
            hooks::observe(entry);
        }
        self.cache_recent(applied, entries);

        let wakers = self.dispatch.lock().publish(applied, entries);
        for waker in wakers {
            waker.wake();
        }
        self.wakeup.notify();
        self.advanced.notify();
    }

    fn cache_recent(&self, applied: u64, entries: &[Entry]) {
        let size = |entry: &Entry| size_of::<Entry>() + entry.data.len();
        let mut recent = self.recent.lock();
        let is_watched = self.watches.load(Ordering::Relaxed) > 0;
        let has_gap = self.applied() + entries.len() as u64 != applied;
        if !is_watched || has_gap {
            *recent = RecentEntries::default();
        }

        if is_watched {
            recent.entries.extend(entries.iter().cloned());
            recent.bytes += entries.iter().map(size).sum::<usize>();
            while knobs::RECENT_BYTES_MAX.is_exceeded(recent.bytes) {
                let Some(oldest) = recent.entries.pop_front() else { break };
                recent.bytes -= size(&oldest);
            }
        }
        self.applied.store(applied, Ordering::Release);
    }

    /// See [`Dispatch::subscribe`].
    pub(crate) fn subscribe(&self, keys: WatchedKeys) -> u64 {
        let mut dispatch = self.dispatch.lock();
        let subscription = dispatch.subscribe(keys);
        self.watches.store(dispatch.len() as u64, Ordering::Relaxed);
        subscription
    }

    pub(crate) fn unsubscribe(&self, subscription: u64) {
        let mut dispatch = self.dispatch.lock();
        let waker = dispatch.unsubscribe(subscription);
        self.watches.store(dispatch.len() as u64, Ordering::Relaxed);
        drop(dispatch);
        drop(waker);
    }

    /// See [`Dispatch::take`].
    pub(crate) fn take(&self, subscription: u64, index: u64, waker: &Waker) -> Option<Delivery> {
        self.dispatch.lock().take(subscription, index, waker)
    }

    /// See [`Dispatch::quiet_until`].
    pub(crate) fn quiet_until(&self, subscription: u64, index: u64) -> u64 {
        self.dispatch.lock().quiet_until(subscription, index)
    }

    /// Wakes all watches so that they can check whether they must terminate.
    pub(crate) fn wake_all(&self) {
        let wakers = self.dispatch.lock().take_wakers();
        for waker in wakers {
            waker.wake();
        }
        self.wakeup.notify();
    }

    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Waits until the entry at `index` has been applied.
    pub(crate) async fn reach(&self, index: u64) {
        self.advanced.until(|| self.applied() >= index).await;
    }

    /// Returns the entry at `index` if it is cached.
    pub(crate) fn recent(&self, index: u64) -> Option<Entry> {
        let recent = self.recent.lock();
        let first_index = recent.entries.front()?.mark.index;
        let offset = usize::try_from(index.checked_sub(first_index)?).ok()?;
        recent.entries.get(offset).cloned()
    }
}

/// When this node leaves prompt mode, and when it may next ask its peers to be prompt.
#[derive(Default)]
pub(crate) struct Promptness {
    until: Mono,
    next_request_at: Mono,
}

impl MapNode {
    /// Starts reading applied entries from `index`, yielding `None` if the log has dropped them. Fails with a closed
    /// error if the node closes first.
    pub(crate) fn read_log(self: &Arc<Self>, index: u64) -> Call<Option<Vec<Entry>>> {
        let (promise, call) = Call::or_else(Error::closed);
        let node = self.clone();
        self.spawn("history", async move {
            let _guard = node.feed.log_read_lock.lock().await;
            let bytes = knobs::WATCH_READ_BYTES.get();
            let entries =
                run_blocking(|| node.membership.node.raft().applied_entries(GroupId::at(GROUP), index, bytes));
            if let Ok(Some(entries)) = &entries {
                let read_bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
                knobs::WATCH_READ_BYTES.record(read_bytes as u64 >= bytes);
            }
            promise.keep(entries);
        });
        call
    }

    /// Puts this node in prompt mode for [`PROMPT_MODE_DURATION`].
    pub(crate) fn be_prompt(&self) {
        let mut promptness = self.promptness.lock();
        promptness.until = Env::current().now().after(PROMPT_MODE_DURATION);
        self.membership.node.raft().set_prompt(GroupId::at(GROUP), true);
    }

    /// If this node is a follower, asks all nodes to enter prompt mode. Requests are rate-limited.
    pub(crate) fn ask_for_promptness(&self) {
        let now = Env::current().now();
        let mut promptness = self.promptness.lock();
        if now < promptness.next_request_at {
            return;
        }
        let is_follower = self.membership.reached_leader(GROUP).is_some_and(|leader| leader != self.membership.number);
        if !is_follower {
            return;
        }
        promptness.next_request_at = now.after(PROMPT_REQUEST_INTERVAL);
        drop(promptness);

        self.be_prompt();
        for node in self.membership.links.members().others() {
            self.membership.links.ask(node, FrameKind::Ask, Vec::new());
        }
    }

    /// Renews prompt mode while this node has watches, and turns it off once the last request has expired.
    pub(crate) fn review_promptness(&self) {
        if self.feed.watches.load(Ordering::Relaxed) > 0 {
            self.ask_for_promptness();
        }

        let promptness = self.promptness.lock();
        let is_prompt = Env::current().now() < promptness.until;
        self.membership.node.raft().set_prompt(GroupId::at(GROUP), is_prompt);
    }
}
