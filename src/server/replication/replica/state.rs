//! [`ReplicaState`]: the master that this server follows, and the links to it. Each change of master starts a new
//! *term*, which is unrelated to Raft terms.
//!
//! **Invariant:** a replica that has become a master is still one after a power loss. **Tripped by**
//! `server_promotion_unsynced`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::status::{LinkMember, LinkPhase, LinkState, LinkStatus};
use crate::clients::call;
use crate::config::value::Master;
use crate::config::{Config, setting};
use crate::error::{ReplyError, ServerError};
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::Status;
use crate::replication::Replication;
use crate::storage::loading;
use crate::table::Registered;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_env::Mono;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::Failure;
use aidb_redis::command::registry::tags::REPAIRS_LOG;
use aidb_redis::command::registry::{STALE, WRITE};
use aidb_redis::psync::ReplicationId;
use aidb_redis::repository::dataset::Role;

/// Minimum interval between full resyncs of a diverged replica.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(3600);

/// Number of unapplied stream bytes at which a replica counts as far behind.
const FAR_BEHIND_BYTES: u64 = 64 << 20;
const MASTER_DOWN: &[u8] = b"MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";

#[derive(Debug, Default)]
struct FollowState {
    /// Increases whenever the master changes.
    term: u64,
    master: Option<Master>,
    links: Vec<Arc<LinkStatus>>,
    /// When some slots lost their link, or `None` if all are covered.
    partial_since: Option<Mono>,
    last_repair: Option<Mono>,
    /// Whether any previous link has been up since this server became a replica.
    was_up: bool,
}

impl FollowState {
    /// Returns whether this replica has ever been in sync with a master.
    fn was_linked(&self) -> bool {
        self.was_up || self.links.iter().any(|link| link.phase.lock().was_up)
    }

    /// Returns the slowest link and its phase, which is reported as down while any slot has no link.
    fn slowest(&self) -> (Arc<LinkStatus>, LinkPhase) {
        let link = self.links.iter().min_by_key(|link| (link.state(), link.applied.load(Ordering::Relaxed)));
        let link = link.cloned().unwrap_or_default();
        let phase = link.phase.lock().clone();
        match self.partial_since {
            Some(down_since) => (link, LinkPhase { state: LinkState::Down, down_since, ..phase }),
            None => (link, phase),
        }
    }
}

/// The current master and the links to it.
#[derive(Default)]
pub(crate) struct ReplicaState {
    following: Mutex<FollowState>,
    changed: Notify,
    /// Caches whether there is a master, so that commands can check without locking.
    has_master: AtomicBool,
    /// Number of replicated commands that succeeded on the master but failed here.
    pub(super) unexpected: AtomicU64,
    /// Whether reads are rejected while the link is down (`replica-serve-stale-data no`).
    hides_stale: AtomicBool,
    /// Whether the data was flushed for a full resync that has not finished.
    pub(super) is_emptied: AtomicBool,
    /// Whether a full resync has run out of space beside the current data.
    pub(super) needs_room: AtomicBool,
}

impl ReplicaState {
    /// Returns the current term and master.
    pub(super) fn current(&self) -> (u64, Option<Master>) {
        let following = self.following.lock();
        (following.term, following.master.clone())
    }

    /// Waits until `term` ends.
    pub(super) async fn term_over(&self, term: u64) {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.following.lock().term != term {
                return;
            }
            changed.await;
        }
    }

    /// Starts `term`, with no links if the master changes. Returns false if this term or a later one has already started.
    pub(super) fn begin(&self, term: u64, master: Option<Master>, now: Mono) -> bool {
        let mut following = self.following.lock();
        if term <= following.term {
            return false;
        }
        self.has_master.store(master.is_some(), Ordering::Relaxed);
        self.is_emptied.fetch_and(master.is_some(), Ordering::Relaxed);
        if master.is_some() && master == following.master {
            following.term = term;
        } else {
            let last_repair = following.last_repair;
            let was_up = master.is_some() && following.was_linked();
            *following = FollowState { term, master, links: Vec::new(), partial_since: Some(now), last_repair, was_up };
        }
        drop(following);
        self.changed.notify_waiters();
        true
    }

    /// Records the links if `term` is still current. `covers_all_slots` is true if no slot still needs a link.
    pub(super) fn set_links(&self, term: u64, links: Vec<Arc<LinkStatus>>, covers_all_slots: bool, now: Mono) {
        let mut following = self.following.lock();
        if following.term == term {
            following.was_up = following.was_linked();
            following.links = links;
            following.partial_since = if covers_all_slots { None } else { following.partial_since.or(Some(now)) };
        }
    }

    /// Returns whether a link that is up feeds `member`.
    pub(super) fn is_linked(&self, member: LinkMember) -> bool {
        let links = self.following.lock().links.clone();
        links.iter().any(|link| link.state() == LinkState::Up && link.members.lock().contains(&member))
    }

    /// Creates and registers a standalone server's link for `term`.
    pub(super) fn only_link(&self, term: u64, now: Mono) -> Arc<LinkStatus> {
        let link = Arc::new(LinkStatus::new(vec![LinkMember { group: 0, term }]));
        self.set_links(term, vec![link.clone()], true, now);
        link
    }

    /// Returns whether diverged data may be resynced now. Divergence is rare, so one full resync per hour is enough.
    pub(super) fn begin_repair(&self, now: Mono) -> bool {
        let mut following = self.following.lock();
        let is_due = following.last_repair.is_none_or(|last_repair| now.since(last_repair) >= REPAIR_INTERVAL_MIN);
        if is_due {
            following.last_repair = Some(now);
        }
        is_due
    }

    /// Applies changed settings.
    pub(crate) fn adopt(&self, config: &Config) {
        let serves = config.value(setting::REPLICA_SERVE_STALE_DATA);
        self.hides_stale.store(!serves, Ordering::Relaxed);
    }

    /// Returns whether reads must be rejected because the data may be stale or missing.
    #[inline]
    pub(crate) fn hides_data(&self) -> bool {
        (self.hides_stale.load(Ordering::Relaxed) || self.is_emptied.load(Ordering::Relaxed))
            && self.role().is_some_and(|(_, link, _)| link != LinkState::Up)
    }

    /// Returns how many replicated commands succeeded on the master but failed here.
    pub(crate) fn unexpected_errors(&self) -> u64 {
        self.unexpected.load(Ordering::Relaxed)
    }

    /// Returns the master's address, the link state and the applied offset, or `None` if this server is a master.
    pub(crate) fn role(&self) -> Option<(Master, LinkState, i64)> {
        let following = self.following.lock();
        let master = following.master.clone()?;
        let (link, phase) = following.slowest();
        let offset = if phase.state == LinkState::Up { link.applied.load(Ordering::Relaxed) as i64 } else { -1 };
        Some((master, phase.state, offset))
    }

    /// Returns the bytes received so far, if a full resync is in progress.
    pub(super) fn copied_bytes(&self) -> Option<u64> {
        let (link, phase) = self.following.lock().slowest();
        (phase.state == LinkState::Copying).then(|| link.copied_bytes.load(Ordering::Relaxed))
    }

    /// Returns the applied replication offset.
    pub(crate) fn applied(&self) -> u64 {
        self.following.lock().slowest().0.applied.load(Ordering::Relaxed)
    }

    /// Adds the replica-only `INFO replication` fields. Returns false if this server is a master.
    #[rustfmt::skip]
    pub(crate) fn report(&self, replication: &Replication, list: &mut FigureList) -> bool {
        let following = self.following.lock();
        let Some((host, port)) = &following.master else { return false };
        let (link, phase) = following.slowest();
        let now = replication.env.now();
        let config = replication.config();
        let is_up = phase.state == LinkState::Up;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let heard = match phase.state {
            LinkState::Up | LinkState::Copying => now.since(Mono(read(&link.heard))).as_secs() as i64,
            _ => -1,
        };
        let is_copying = phase.state == LinkState::Copying;
        let master = [("master_host", host.clone()), ("master_port", port.to_string())];
        list.field("role", "slave");
        list.field("master_host", host.clone());
        list.field("master_port", *port);
        list.gauge("master_link_status", Status(is_up, "up", "down"), "1 while the link to the master is up, else 0.")
            .named(&["master_link_up"]).labelled(&master);
        list.gauge("master_last_io_seconds_ago", heard, "Seconds since the master has sent anything, or -1.").labelled(&master);
        list.gauge("master_sync_in_progress", is_copying, "1 during a full resync from the master.").labelled(&master);
        list.field("slave_read_repl_offset", read(&link.received));
        list.gauge("slave_repl_offset", read(&link.applied), "Applied replication offset.").labelled(&master);

        if is_copying {
            let all = phase.copy_bytes.unwrap_or(0);
            let copied = read(&link.copied_bytes);
            list.field("master_sync_total_bytes", all);
            list.field("master_sync_read_bytes", copied);
            list.field("master_sync_left_bytes", all.saturating_sub(copied));
            let part = if all == 0 { 0.0 } else { copied as f64 * 100.0 / all as f64 };
            list.field("master_sync_perc", format!("{part:.2}"));
            list.field("master_sync_last_io_seconds_ago", heard);
        }

        if !is_up {
            let seconds = if following.was_linked() { now.since(phase.down_since).as_secs() as i64 } else { -1 };
            list.field("master_link_down_since_seconds", seconds);
        }
        if !is_up && !phase.error.is_empty() {
            list.field("master_link_error", phase.error.replace(char::is_control, " "));
        }

        list.gauge("slave_priority", config.value(setting::REPLICA_PRIORITY), "Rank of this replica when Sentinel chooses a master.");
        list.gauge("slave_read_only", 1, "1 at a replica; the labels name its master.")
            .named(&["slave_info"]).labelled(&master).labelled(&[("read_only", "1".to_owned())]);
        list.field("replica_announced", config.value(setting::REPLICA_ANNOUNCED));
        true
    }
}

impl Replication {
    /// Returns whether this server or its cluster is replicating from a master.
    #[inline]
    pub(crate) fn follows(&self) -> bool {
        self.replica.has_master.load(Ordering::Relaxed) || self.backend.databases().follows()
    }

    /// Returns why this replica counts as catching up, if it does. A lost link alone does not count.
    pub(crate) fn lag(&self) -> Option<&'static str> {
        let following = self.replica.following.lock();
        following.master.as_ref()?;
        let (link, phase) = following.slowest();
        let was_linked = following.was_linked();
        drop(following);
        let unapplied = link.received.load(Ordering::Relaxed).saturating_sub(link.applied.load(Ordering::Relaxed));
        match phase.state {
            LinkState::Copying => Some("a full resync is in progress"),
            LinkState::Up => (unapplied > FAR_BEHIND_BYTES).then_some("it is far behind its master"),
            _ => (!was_linked && self.is_empty()).then_some("it has never synced with its master"),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backend.keyspace().iter().all(|(keys, _)| *keys == 0)
    }

    /// Fails if this server is a replica whose data may be stale or incomplete.
    pub(crate) fn check_link(&self) -> Result<(), &'static str> {
        match self.replica.role() {
            Some((_, state, _)) if state != LinkState::Up => {
                Err("this replica has no link to its master; REPLICAOF NO ONE promotes it")
            }
            _ => Ok(()),
        }
    }

    /// Returns whether data is flushed before a full resync (`repl-diskless-load`).
    pub(super) fn flushes_before_copy(&self) -> bool {
        let config = self.config();
        let makes_room = config.flushes_to_make_room() && self.replica.needs_room.load(Ordering::Relaxed);
        self.cluster.is_none()
            && (config.flushes_before_load() || makes_room || self.repair.lacks_space.load(Ordering::Relaxed))
    }

    /// Returns whether a pause blocks replicated writes. A failover pause does not, because it waits for the link.
    pub(super) fn holds_stream(&self) -> bool {
        self.pause.blocks_writes(&self.env) && !self.failover.is_on()
    }

    /// Returns the command if a replica may execute it now.
    ///
    /// # Errors
    /// Returns an error reply if writes are not allowed, or if the command needs data that must not be served.
    pub(crate) fn admit_on_replica(&self, command: &'static Registered) -> Result<&'static Registered, Vec<u8>> {
        if command.has(WRITE) && self.follows() {
            return Err(Failure::READ_ONLY.text().as_bytes().to_vec());
        }
        if command.has(WRITE) && self.backend.databases().lacks_replicas() {
            return Err(Failure::LACKS_REPLICAS.text().as_bytes().to_vec());
        }
        if !command.has(STALE)
            && let Some(refusal) = self.stale_refusal()
            && !(refusal == MASTER_DOWN && command.has_tag(REPAIRS_LOG) && self.backend.refuses_writes())
        {
            return Err(refusal.to_vec());
        }
        Ok(command)
    }

    /// Returns the error reply for commands without the `STALE` flag, while this replica must not serve its data.
    pub(crate) fn stale_refusal(&self) -> Option<&'static [u8]> {
        if !self.replica.hides_data() {
            return None;
        }
        let is_emptied = self.replica.is_emptied.load(Ordering::Relaxed);
        Some(if is_emptied { loading::REFUSAL } else { MASTER_DOWN })
    }

    /// Starts replicating from `master`, or promotes this server if it is `None`.
    ///
    /// # Errors
    /// Returns an error reply if the change cannot be stored.
    pub(crate) fn follow(&self, master: Option<Master>) -> Result<(), ReplyError> {
        if self.replica.current().1 == master {
            return Ok(());
        }
        let databases = self.backend.databases();
        let id = ReplicationId::random(|| self.env.rand_u64());

        // A master needs a writable AOF. Wait both before and after, since a resync can finish until the term ends.
        let await_log = || {
            if master.is_none() {
                self.backend.appending().await_copy();
            }
        };
        await_log();
        if master.is_none() {
            self.note_promotion();
        }
        let term = databases.follow(master.clone(), id).map_err(|error| Failure::Store(error).text().into_owned())?;
        await_log();
        if master.is_none() {
            // The link may have recorded a sync until its term ended.
            self.note_promotion();
            self.sync_promotion();
        }

        log_master(master.as_ref());
        self.settings.set(setting::REPLICAOF, &master);
        self.replica.begin(term, master.clone(), self.env.now());
        if master.is_some() {
            self.unblock_writers();
        }
        Ok(())
    }

    /// Makes the promotion durable. Otherwise a power loss could leave two servers replicating from each other.
    fn sync_promotion(&self) {
        planted!("server_promotion_unsynced" => return);
        if let Err(error) = run_blocking(|| self.backend.sync()) {
            tracing::warn!(
                %error,
                "cannot sync the promotion; after a power loss this server may follow its previous master again"
            );
        }
    }

    /// Follows the configured master or, without a configuration file, the one stored with the data. Called after
    /// loading.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub(crate) fn follow_at_start(&self) -> Result<(), ServerError> {
        if self.cluster.is_some() {
            return Ok(());
        }
        let config = self.config();
        let history = self.backend.databases().stream_history()?;
        let has_history = history.is_some();
        // Releases up to 0.5.0 record a promotion only in the history. An RDB file never names the master.
        let is_promoted = config.logs_writes()
            && history.as_ref().is_some_and(|history| history.master.is_none())
            && matches!(self.backend.dataset.role(), Role::Replica(_));
        let has_config_file = config.sources.origin.is_some();
        let stored_master = if has_config_file { None } else { history.and_then(|history| history.master) };
        let master = config.value(setting::REPLICAOF).or(stored_master);
        if master.is_none() || is_promoted {
            self.note_promotion();
        }

        if master.is_some() || has_history {
            let id = ReplicationId::random(|| self.env.rand_u64());
            let term = self.backend.databases().follow(master.clone(), id)?;

            let has_quarantine = self.backend.aside.lock().is_some();
            self.replica.is_emptied.store(has_quarantine && self.is_empty(), Ordering::Relaxed);
            self.settings.set(setting::REPLICAOF, &master);
            self.replica.begin(term, master, self.env.now());
        }
        Ok(())
    }

    /// Unblocks clients waiting in write commands, because this server has become read-only.
    pub(super) fn unblock_writers(&self) {
        for client in self.clients.all() {
            let blocked_command = client.notes(|notes| notes.blocked.then_some(notes.command));
            if blocked_command
                .and_then(|command| self.commands.find(command.as_bytes()))
                .is_some_and(|command| command.has(WRITE))
            {
                client.call(call::UNBLOCK_ERROR);
            }
        }
    }
}

/// Logs that the master has changed.
pub(super) fn log_master(master: Option<&Master>) {
    match master {
        Some((host, port)) => tracing::info!(%host, %port, "following the master"),
        None => tracing::info!("promoted to master: accepting writes"),
    }
}
