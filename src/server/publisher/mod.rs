//! [`Publisher`]: passes messages and keyspace events to subscribers, replicas and other nodes, once their writes are
//! committed.
//!
//! **Invariant: messages follow commit order.** A group's messages and events are sent in commit order, and those of
//! one batch are sent together in command order. A standalone server sends them while holding the batch's locks; a
//! cluster node queues them in its [`Outbox`] under the same locks. **Tripped by** `cluster_messages_by_session`.

mod handover;
mod history;
mod outbox;

use std::sync::Arc;

use crate::clients::Clients;
use crate::clients::notify::Notifier;
use crate::clients::pubsub::{ChannelKind, Message};
use crate::clustering::Cluster;
use crate::storage::backend::Backend;
use crate::storage::leadership::LeaderTerm;
use crate::storage::syncer::Syncer;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::Plan;
use aidb_redis::command::db::Notice;
use history::TermHistory;
use outbox::{Outbox, Source};

/// The reserved client ID for changes that the server makes itself, such as expirations.
pub(crate) const SERVER: u64 = 0;

/// Where a message comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A keyspace event. Events are not replicated, because replicas generate their own.
    Event,
    /// The replication stream.
    Master,
    /// A client, which is told how many subscribers receive it.
    Client,
}

/// A message or keyspace event waiting to be delivered.
struct Post {
    origin: Origin,
    message: Message,
}

impl Post {
    fn message(author: u64, message: Message) -> Post {
        Post { origin: if author == SERVER { Origin::Master } else { Origin::Client }, message }
    }

    fn event(channel: &[u8], text: &[u8]) -> Post {
        Post {
            origin: Origin::Event,
            message: Message { kind: ChannelKind::Channel, channel: channel.to_vec(), text: text.to_vec() },
        }
    }
}

/// The entries of the outbox that a confirmation will cover.
struct CoveredEntries {
    sources: Vec<Source>,
    last: u64,
}

/// Publishes messages and keyspace events in commit order.
pub(crate) struct Publisher {
    pub(crate) notifier: Notifier,
    pub(crate) backend: Arc<Backend>,
    pub(crate) syncer: Arc<Syncer>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    clients: Arc<Clients>,
    outbox: Mutex<Outbox>,
    /// Exists in a single-group cluster, where it is locked during each delivery, after the outbox.
    history: Option<Mutex<TermHistory>>,
}

impl Publisher {
    pub(crate) fn new(
        notifier: Notifier,
        backend: Arc<Backend>,
        syncer: Arc<Syncer>,
        cluster: Option<Arc<Cluster>>,
        clients: Arc<Clients>,
    ) -> Publisher {
        let has_history = cluster.as_ref().is_some_and(|cluster| cluster.has_one_group());
        let history =
            has_history.then(|| Mutex::new(TermHistory::new(backend.databases().memory_pool().reservation())));
        Publisher { notifier, backend, syncer, cluster, clients, outbox: Mutex::default(), history }
    }

    /// Publishes a message from client `author` locally, to replicas and to other nodes. Returns the number of local
    /// subscribers, or `None` if the client belongs to the term with this `opening`, and that has ended.
    pub(crate) fn publish(
        &self,
        opening: Option<u64>,
        author: u64,
        kind: ChannelKind,
        channel: &[u8],
        text: &[u8],
    ) -> Option<usize> {
        if let Some(mut outbox) =
            self.cluster.as_ref().map(|_| self.outbox.lock()).filter(|outbox| outbox.has_client(author))
        {
            let message = Message { kind, channel: channel.to_vec(), text: text.to_vec() };
            outbox.push(author, None, vec![Post::message(author, message)]);
            return Some(self.notifier.pubsub.receivers(kind, channel));
        }

        let mut history = self.history.as_ref().map(|history| history.lock());
        if let Some(history) = &mut history {
            let current = self.opening();
            if opening.is_some_and(|opening| opening != current) {
                return None;
            }
            // A master's message has no reply that counts subscribers, so those that arrive later may still get it.
            let replayed = (author == SERVER).then_some(text);
            planted!("resume_subscriber_uncounted" => let replayed = Some(text));
            history.record(current, kind, channel, replayed);
        }
        self.pass_on(kind, channel, text);
        Some(self.notifier.pubsub.publish(kind, channel, text))
    }

    /// Forwards a message to replicas and other nodes.
    fn pass_on(&self, kind: ChannelKind, channel: &[u8], text: &[u8]) {
        if let Some(cluster) = &self.cluster {
            cluster.spread(kind, channel, text);
        }
        let command: &[u8] = if kind == ChannelKind::Shard { b"SPUBLISH" } else { b"PUBLISH" };
        if let Err(error) = self.backend.databases().propagate(&[command, channel, text]) {
            self.backend.write_failed(&error);
        }
        self.sync_for_replicas();
    }

    /// Requests a sync if the replication stream is waiting for one. Under `appendfsync always` only client writes
    /// trigger syncs, so pings, messages and expirations would otherwise be delayed.
    pub(crate) fn sync_for_replicas(&self) {
        planted!("server_stream_unsynced" => return);
        if self.notifier.settings.syncs_always() && self.backend.databases().stream().awaits_sync() {
            self.syncer.tick();
        }
    }

    /// Publishes the invalidations, keyspace events and messages from a batch that client `author` ran in `group`. The
    /// caller must hold the batch's locks.
    pub(crate) fn announce(&self, group: usize, plan: &Plan, author: u64) {
        for db in plan.flushes() {
            self.log_flush(group, *db, author);
        }
        self.notifier.tracking.committed(plan, author);
        if plan.messages().is_empty() && self.notifier.settings.events().is_empty() {
            return;
        }

        let mut posts = Vec::new();
        for notice in plan.notices() {
            match notice {
                Notice::Change(change) => {
                    self.notifier.events_of(&change, &mut |channel, text| posts.push(Post::event(channel, text)))
                }
                Notice::Message(message) => posts.push(Post::message(author, message.clone().into())),
            }
        }

        planted!("cluster_event_before_commit" => return self.send(&posts));
        match &self.cluster {
            _ if posts.is_empty() => {}
            Some(_) => self.outbox.lock().push(author, Some(self.source(group)), posts),
            None => self.send(&posts),
        }
    }

    /// Logs who has flushed `db`, or all databases. Slot groups commit independently, so each gets its own line.
    #[cold]
    fn log_flush(&self, group: usize, db: Option<usize>, author: u64) {
        let command = if db.is_some() { "FLUSHDB" } else { "FLUSHALL" };
        let group = (!self.backend.has_one_group()).then_some(group);
        match self.clients.get(author) {
            Some(client) => {
                let (user, name) = client.notes(|notes| (notes.user.clone(), notes.name.clone()));
                tracing::info!(db, group, client = author, addr = %client.peer, %user, %name, "{command} executed");
            }
            None => tracing::info!(db, group, "{command} replicated from the master"),
        }
    }

    /// Sends the messages from a transaction that used no slot group, after its client's earlier messages.
    pub(crate) fn announce_without_group(&self, plan: &Plan, author: u64) {
        let posts: Vec<_> =
            plan.messages().iter().map(|message| Post::message(author, message.clone().into())).collect();
        let mut outbox = self.outbox.lock();
        if outbox.has_client(author) { outbox.push(author, None, posts) } else { self.send(&posts) }
    }

    /// Sends messages with no others between them. Events go to all nodes if `cluster-keyspace-events` says so.
    fn send(&self, posts: &[Post]) {
        let mut history = self.history.as_ref().map(|history| history.lock());
        for Post { origin, message: Message { kind, channel, text } } in posts {
            if let Some(history) = &mut history {
                let may_replay = *origin != Origin::Client;
                planted!("resume_subscriber_uncounted" => let may_replay = true);
                history.record(self.opening(), *kind, channel, may_replay.then_some(text));
            }
            if *origin != Origin::Event {
                self.pass_on(*kind, channel, text);
            } else if let Some(cluster) = &self.cluster
                && self.notifier.settings.spreads_events()
            {
                cluster.spread(*kind, channel, text);
            }
        }
        self.notifier.pubsub.publish_all(posts.iter().map(|post| &post.message));
    }

    /// Like [`Cluster::confirm_writes`], on behalf of `client`. Sends the confirmed writes' messages before returning.
    pub(crate) async fn confirm(&self, cluster: &Cluster, leads: &[(usize, LeaderTerm)], client: u64) -> Vec<usize> {
        let covered = self.covered(leads);
        let lost = cluster.confirm_writes(leads).await;
        planted!("cluster_messages_by_session" => if lost.is_empty() {
            self.send(&self.outbox.lock().take_of(client));
            return lost;
        });
        self.release(covered, &lost);
        lost
    }

    /// The blocking version of [`confirm`](Self::confirm).
    pub(crate) fn confirm_blocking(&self, cluster: &Arc<Cluster>, leads: Vec<(usize, LeaderTerm)>) -> Vec<usize> {
        let covered = self.covered(&leads);
        let lost = cluster.confirm_blocking(leads);
        self.release(covered, &lost);
        lost
    }

    /// Returns whether any messages are waiting for their session or a [`flush`](Self::flush).
    pub(crate) fn has_unsent(&self) -> bool {
        self.outbox.lock().last().is_some()
    }

    /// Confirms and sends messages that no session is waiting for, such as expiry events. Blocks until done.
    pub(crate) fn flush(&self) {
        let Some(cluster) = &self.cluster else { return };
        let groups = self.outbox.lock().groups();
        if !groups.is_empty() {
            self.confirm_blocking(
                cluster,
                groups.into_iter().filter_map(|group| Some((group, cluster.lead(group)?))).collect(),
            );
        }
    }

    /// Identifies the current term of a single-group cluster.
    fn opening(&self) -> u64 {
        self.source(0).opening
    }

    fn source(&self, group: usize) -> Source {
        Source { group, opening: self.backend.groups()[group].openings() }
    }

    fn covered(&self, leads: &[(usize, LeaderTerm)]) -> Option<CoveredEntries> {
        let last = self.outbox.lock().last()?;
        Some(CoveredEntries { sources: leads.iter().map(|(group, _)| self.source(*group)).collect(), last })
    }

    fn release(&self, covered: Option<CoveredEntries>, lost: &[usize]) {
        let Some(CoveredEntries { mut sources, last }) = covered else { return };
        sources.retain(|source| !lost.contains(&source.group));
        // Send under the lock, or another thread could overtake these messages.
        let mut outbox = self.outbox.lock();
        self.send(&outbox.take(&sources, last, |source| source != self.source(source.group)));
    }
}
