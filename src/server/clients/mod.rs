//! The registry of connected clients, used by `CLIENT LIST`, `CLIENT KILL`, `maxclients` and graceful shutdown.
//!
//! Every session holds an `Arc<Client>` and updates its client info once per request batch, for other sessions and the
//! housekeeping task to read. They can end the session with [`Client::kill`] or send it messages through its
//! [outbox](Client::post). The session reacts only while waiting, never in the middle of a command.
//!
//! **A killed client makes no further changes** once `CLIENT KILL` has replied. A session announces that a request is
//! about to take effect and then checks the kill flag. The killer sets the flag and then waits for any announced
//! request. At least one of them therefore sees the other.
//!
//! **Invariants:** identifiers grow and are never reused, except that a resumed connection keeps its own. A client is
//! registered exactly as long as its session runs: [`Registration`] removes it when dropped. **Checked by**
//! `the_registry_is_bounded_and_drops_closed_clients`.

mod active;
mod closing;
pub(crate) mod filter;
mod memory;
pub(crate) mod monitors;
pub(crate) mod notify;
pub(crate) mod pause;
pub(crate) mod pubsub;
pub(crate) mod snapshot_hold;
pub(crate) mod state_charge;
pub(crate) mod tracking;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use self::memory::{ClientMemory, ClientPool, SharedFrame};
use crate::config::output_limits::OutputLimit;
use aidb_engine::base::memory_pool::Reservation;
use aidb_env::Mono;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::resp::Protocol;

/// Session state that is visible to other sessions.
#[derive(Clone, Debug, Default)]
pub struct ClientInfo {
    /// Name given with `CLIENT SETNAME`.
    pub name: String,
    /// Library given with `CLIENT SETINFO LIB-NAME`.
    pub lib_name: String,
    /// Version given with `CLIENT SETINFO LIB-VER`.
    pub lib_version: String,
    /// The client's user name.
    pub user: String,
    /// Selected database.
    pub db: usize,
    /// Protocol in use.
    pub protocol: Protocol,
    /// Name of the last command executed.
    pub command: &'static str,
    /// When the last command was executed.
    pub active: Mono,
    /// Bytes in the read buffer.
    pub input_bytes: usize,
    /// Other memory for input and output buffers, in bytes.
    pub buffer_bytes: usize,
    /// Whether `CLIENT NO-EVICT` is on.
    pub no_evict: bool,
    /// Whether `CLIENT NO-TOUCH` is on.
    pub no_touch: bool,
    /// Channels, patterns and shard channels subscribed to.
    pub subscriptions: [usize; 3],
    /// Keys watched by `WATCH`.
    pub watched: usize,
    /// Commands queued by `MULTI`.
    pub queued: Option<usize>,
    /// Whether it is blocked on a key.
    pub blocked: bool,
    /// Whether the client is in `MONITOR` mode.
    pub monitors: bool,
    /// Whether the client is a replica receiving the replication stream.
    pub is_replica: bool,
    /// Whether `CLIENT TRACKING` is on.
    pub tracks: bool,
    /// Whether it tracks by prefix (`BCAST`).
    pub tracks_prefixes: bool,
    /// ID of the client that invalidations are redirected to, or 0 if there is none.
    pub tracking_redirect: u64,
    /// Whether the redirect target has disconnected.
    pub tracking_broken: bool,
}

impl ClientInfo {
    /// Returns true if the client is expected to be idle because it is blocked or waiting for messages.
    pub(super) fn waits(&self) -> bool {
        self.blocked || self.monitors || self.is_replica || self.listens()
    }

    /// Returns true if the client has any subscriptions.
    pub(super) fn listens(&self) -> bool {
        self.subscriptions != [0; 3]
    }
}

/// How a client connected to this server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// Whether the connection uses TLS.
    pub has_tls: bool,
    /// Whether another cluster node proxies the connection.
    pub is_passed_on: bool,
    /// Whether the client connected to `cluster-sentinel-port`, where requests are handled locally.
    pub is_at_node: bool,
}

/// One connection, as other sessions see it.
#[derive(Debug)]
pub struct Client {
    /// The client ID, which is unique for the lifetime of the process.
    pub id: u64,
    /// The peer's address.
    pub peer: String,
    /// The server's address.
    pub local: String,
    /// When it connected.
    pub since: Mono,
    notes: Mutex<ClientInfo>,
    outbox: Mutex<Outbox>,
    shared: Arc<SharedLimits>,
    memory: ClientMemory,
    calls: AtomicU8,
    wake: Notify,
    route: OnceLock<Route>,
    /// The user name from the client's TLS certificate.
    certified_user: OnceLock<String>,
    /// Whether the client is waiting for a pause to end or for its writes to replicate.
    is_held: AtomicBool,
    /// The [pause](pause) epoch in which the running requests started, or 0 between requests.
    pause_epoch: AtomicU64,
    /// Whether the running requests are past the point where a kill can cancel them.
    has_effects: AtomicBool,
    /// When the current key lock wait began, in nanoseconds, or [`NOT_WAITING`].
    key_wait_since: AtomicU64,
    /// Total duration of completed key lock waits, in nanoseconds.
    key_wait_nanos: AtomicU64,
    /// Since when a snapshot has been waiting for the client to read it, in nanoseconds, or [`NOT_WAITING`].
    snapshot_since: AtomicU64,
    /// Whether it has sent `CLIENT CAPA redirect`.
    can_redirect: AtomicBool,
    /// Whether this is the client-facing end of a resumable connection, whose session is registered separately.
    is_relayed: AtomicBool,
    /// Whether that session is on this node, and is listed and counted in place of this client.
    is_hidden: AtomicBool,
    /// Whether it is on the list of [`active`] clients.
    is_active: AtomicBool,
}

const NOT_WAITING: u64 = u64::MAX;
/// How many clients are woken at a time when all have to act, so that the tasks of the cluster bus run in between.
pub(crate) const WAKE_GROUP: usize = 32;

/// The limits and counters that all clients share.
#[derive(Debug, Default)]
struct SharedLimits {
    /// Maximum bytes queued per client, or 0 for no limit.
    bytes_max: AtomicU64,
    /// Number of clients disconnected for exceeding the limit.
    overflows: AtomicU64,
    memory: ClientPool,
    state: state_charge::StateBudget,
    /// The number of clients and exports that hold a snapshot.
    snapshot_holders: AtomicUsize,
    exports: Mutex<Vec<std::sync::Weak<snapshot_hold::ExportHold>>>,
    /// The IDs of the [`active`] clients. No other lock is taken under this one.
    active: Mutex<BTreeSet<u64>>,
}

/// Messages for a client that are not replies to its requests.
#[derive(Debug, Default)]
struct Outbox {
    frames: Vec<Bytes>,
    bytes: u64,
    /// How many messages must be sent before a blocked command's reply. `None` unless such a reply is pending.
    before_reply: Option<usize>,
    /// How long the outbox has been over the soft limit, in seconds.
    seconds: u64,
    /// Memory reserved for the `frames` vector itself, once it grows large.
    reservation: Option<Reservation>,
}

/// Bit flags with which other sessions signal a session.
pub mod call {
    /// Close after replying to the requests already read.
    pub const DRAIN: u8 = 1;
    /// Close immediately, even if the peer is not reading its replies.
    pub const KILL: u8 = 2;
    /// The outbox holds messages.
    pub const MAIL: u8 = 4;
    /// Unblock from a key, as if the timeout had expired.
    pub const UNBLOCK: u8 = 8;
    /// Unblock from a key, with an error.
    pub const UNBLOCK_ERROR: u8 = 16;
    /// Unblock from a key if another node leads its slot.
    pub const LEAD: u8 = 32;
    /// Unsubscribe from shard channels whose messages no longer reach this node.
    pub const SHARD: u8 = 64;
    /// Recheck the client's permissions for the key it is blocked on and the channels it subscribes to.
    pub const ACCESS: u8 = 128;
}

impl Client {
    /// Creates an unregistered client for commands called from scripts.
    pub(super) fn guest() -> Arc<Client> {
        Arc::new(Client::new(0, String::new(), String::new(), Mono(0), Arc::default()))
    }

    /// Like [`guest`](Self::guest), on behalf of a client that uses TLS.
    pub(super) fn tls_guest() -> Arc<Client> {
        let guest = Client::guest();
        guest.route.get_or_init(|| Route { has_tls: true, ..Route::default() });
        guest
    }

    fn new(id: u64, peer: String, local: String, now: Mono, shared: Arc<SharedLimits>) -> Client {
        Client {
            id,
            peer,
            local,
            since: now,
            notes: Mutex::new(ClientInfo { active: now, ..ClientInfo::default() }),
            outbox: Mutex::new(Outbox::default()),
            memory: ClientMemory::new(&shared.memory),
            shared,
            calls: AtomicU8::new(0),
            wake: Notify::new(),
            route: OnceLock::new(),
            certified_user: OnceLock::new(),
            is_held: AtomicBool::new(false),
            pause_epoch: AtomicU64::new(0),
            has_effects: AtomicBool::new(false),
            key_wait_since: AtomicU64::new(NOT_WAITING),
            key_wait_nanos: AtomicU64::new(0),
            snapshot_since: AtomicU64::new(NOT_WAITING),
            can_redirect: AtomicBool::new(false),
            is_relayed: AtomicBool::new(false),
            is_hidden: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
        }
    }

    /// Returns true if the client is on this machine: at a loopback address or a Unix socket.
    pub fn is_local(&self) -> bool {
        !self.route().is_passed_on && self.is_at_loopback()
    }

    fn is_at_loopback(&self) -> bool {
        self.uses_socket() || self.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().to_canonical().is_loopback())
    }

    /// Returns how the client connected to this server.
    pub fn route(&self) -> Route {
        self.route.get().copied().unwrap_or_default()
    }

    /// Records how the client connected to this server. Only the first call has an effect.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only used in cluster mode"))]
    #[cfg(target_os = "linux")]
    pub(super) fn set_route(&self, route: Route) {
        let _ = self.route.set(route);
    }

    /// Returns the user name from the client's TLS certificate.
    pub(super) fn certified_user(&self) -> Option<&str> {
        self.certified_user.get().map(String::as_str)
    }

    /// Records the certificate's user name. Call this before starting the session.
    pub(super) fn set_certified_user(&self, name: String) {
        let _ = self.certified_user.set(name);
    }

    /// Records whether the client is waiting for a pause to end or for its writes to replicate.
    pub(super) fn set_held(&self, is_held: bool) {
        self.is_held.store(is_held, Ordering::Relaxed);
    }

    /// Returns whether a request is blocked on a key, a pause or replication.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_held.load(Ordering::Relaxed) || self.notes(|notes| notes.blocked)
    }

    /// Returns whether the client connected to `cluster-sentinel-port`.
    pub(super) fn is_at_node(&self) -> bool {
        self.route().is_at_node
    }

    /// Returns whether it uses TLS.
    pub(super) fn has_tls(&self) -> bool {
        self.route().has_tls
    }

    /// Returns true if it is connected through a Unix socket.
    fn uses_socket(&self) -> bool {
        self.peer.starts_with('/')
    }

    /// Calls `look` with mutable access to the client info.
    pub fn notes<R>(&self, look: impl FnOnce(&mut ClientInfo) -> R) -> R {
        look(&mut self.notes.lock())
    }

    /// Ends the session without starting any further requests.
    pub fn kill(&self) {
        self.call(call::KILL | call::DRAIN);
    }

    /// Returns whether the client has been killed.
    #[inline]
    pub(super) fn is_killed(&self) -> bool {
        planted!("server_killed_client_goes_on" => return false);
        self.calls.load(Ordering::SeqCst) & call::KILL != 0
    }

    /// Announces that the running requests are about to take effect. Returns false if the client has been killed, in
    /// which case they must be abandoned.
    #[inline]
    pub(super) fn begin_effects(&self) -> bool {
        self.has_effects.store(true, Ordering::SeqCst);
        !self.is_killed()
    }

    /// Records that the running requests have finished taking effect.
    #[inline]
    pub(super) fn end_effects(&self) {
        self.has_effects.store(false, Ordering::Release);
    }

    /// Returns whether the client was killed while a request is still taking effect.
    pub(super) fn outlives_kill(&self) -> bool {
        self.is_killed() && self.has_effects.load(Ordering::SeqCst)
    }

    /// Records the start of a key lock wait.
    pub(super) fn begin_key_wait(&self, now: Mono) {
        self.key_wait_since.store(now.0, Ordering::Relaxed);
    }

    /// Records the end of a key lock wait and returns its duration.
    pub(super) fn end_key_wait(&self, now: Mono) -> Duration {
        let waited = self.key_wait(now).unwrap_or_default();
        self.key_wait_since.store(NOT_WAITING, Ordering::Relaxed);
        self.key_wait_nanos.fetch_add(waited.as_nanos() as u64, Ordering::Relaxed);
        waited
    }

    /// Returns the duration of the current key lock wait, if any.
    pub(super) fn key_wait(&self, now: Mono) -> Option<Duration> {
        let since = self.key_wait_since.load(Ordering::Relaxed);
        (since != NOT_WAITING).then(|| now.since(Mono(since)))
    }

    pub(super) fn is_relayed(&self) -> bool {
        self.is_relayed.load(Ordering::Relaxed)
    }

    /// Records `CLIENT CAPA redirect`.
    pub(super) fn set_can_redirect(&self) {
        self.can_redirect.store(true, Ordering::Relaxed);
    }

    pub(super) fn can_redirect(&self) -> bool {
        self.can_redirect.load(Ordering::Relaxed)
    }

    /// Ends the session once it has replied to the requests that it has read.
    pub fn drain(&self) {
        self.call(call::DRAIN);
    }

    /// Signals the session with the given [`call`] flags.
    pub fn call(&self, mask: u8) {
        self.calls.fetch_or(mask, Ordering::SeqCst);
        self.wake.notify_one();
    }

    /// Queues a message in the outbox. The session sends it after any replies already written.
    pub fn post(&self, frame: Bytes) {
        self.post_shared(&mut frame.into());
    }

    /// Like [`post`](Self::post), for a message that other clients may receive too.
    fn post_shared(&self, frame: &mut SharedFrame) {
        let mut outbox = self.outbox.lock();
        outbox.bytes += frame.bytes.len() as u64;
        let bytes_max = self.shared.bytes_max.load(Ordering::Relaxed);
        planted!("srv_outbox_unbounded" => let bytes_max = 0);
        if bytes_max != 0 && outbox.bytes > bytes_max {
            *outbox = Outbox::default();
            drop(outbox);
            return self.give_up();
        }
        if !self.charge_message(&mut outbox, frame) {
            *outbox = Outbox::default();
            drop(outbox);
            return self.evict();
        }

        outbox.frames.push(frame.bytes.clone());
        self.memory.outbox_bytes.store(outbox.bytes as usize, Ordering::Relaxed);
        drop(outbox);
        self.note_active();
        self.call(call::MAIL);
    }

    /// Posts the message that `encode` returns, if any. The client info stays locked so that the protocol cannot change
    /// in between. A session that updates its info and then [collects](Self::collect) receives all earlier messages.
    pub(super) fn post_as(&self, encode: impl FnOnce(&mut ClientInfo) -> Option<Bytes>) {
        self.notes(|notes| {
            if let Some(frame) = encode(notes) {
                self.post(frame);
            }
        });
    }

    /// Records that a blocked command has been served. Later messages are sent after its reply.
    pub(super) fn reply_given(&self) {
        let mut outbox = self.outbox.lock();
        outbox.before_reply = Some(outbox.frames.len());
    }

    /// Records that the blocked command's reply is written, which releases the messages queued after it.
    pub(super) fn reply_written(&self) {
        let mut outbox = self.outbox.lock();
        outbox.before_reply = None;
        if !outbox.frames.is_empty() {
            drop(outbox);
            self.call(call::MAIL);
        }
    }

    /// Ends the session if its messages have exceeded the soft limit for too long. Must be called once a second.
    pub(super) fn check_outbox(&self, limit: OutputLimit) {
        let mut outbox = self.outbox.lock();
        outbox.seconds = if limit.soft != 0 && outbox.bytes > limit.soft { outbox.seconds + 1 } else { 0 };
        if outbox.seconds > limit.seconds {
            *outbox = Outbox::default();
            drop(outbox);
            self.give_up();
        }
    }

    /// Disconnects the client for exceeding its output buffer limit.
    pub(super) fn give_up(&self) {
        let id = self.id;
        self.shared.overflows.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            client = %id,
            address = %self.peer,
            "client closed: it reads its replies too slowly; see client-output-buffer-limit"
        );
        self.kill();
    }

    /// Returns the bytes used by the client's buffers and unsent messages.
    pub fn held_bytes(&self) -> u64 {
        let noted = self.notes(|notes| (notes.input_bytes + notes.buffer_bytes) as u64);
        noted + self.outbox.lock().bytes
    }

    /// Drains the outbox, except for messages that must follow a pending reply.
    pub fn collect(&self) -> Vec<Bytes> {
        self.withdraw(call::MAIL);
        let mut outbox = self.outbox.lock();
        self.memory.outbox_bytes.store(0, Ordering::Relaxed);
        let Some(before) = outbox.before_reply else { return std::mem::take(&mut *outbox).frames };
        outbox.before_reply = Some(0);
        let frames: Vec<Bytes> = outbox.frames.drain(..before).collect();
        outbox.bytes -= frames.iter().map(|frame| frame.len() as u64).sum::<u64>();
        frames
    }

    /// Returns which of the flags in `mask` are pending.
    #[inline]
    pub fn called(&self, mask: u8) -> u8 {
        self.calls.load(Ordering::Acquire) & mask
    }

    /// Clears the flags in `mask`.
    pub fn withdraw(&self, mask: u8) {
        self.calls.fetch_and(!mask, Ordering::AcqRel);
    }

    /// Waits until one of the flags in `mask` is set.
    pub async fn calls(&self, mask: u8) {
        while self.called(mask) == 0 {
            self.wake.notified().await;
        }
    }

    /// Returns the letters that `CLIENT LIST` shows as its flags.
    pub(super) fn flags(&self, notes: &ClientInfo) -> String {
        let mut flags = String::new();
        for (set, flag) in [
            (notes.is_replica, 'S'),
            (notes.monitors, 'O'),
            (notes.listens(), 'P'),
            (notes.queued.is_some(), 'x'),
            (self.is_blocked(), 'b'),
            (notes.tracks, 't'),
            (notes.tracking_broken, 'R'),
            (notes.tracks_prefixes, 'B'),
            (self.uses_socket(), 'U'),
            (notes.no_evict, 'e'),
            (notes.no_touch, 'T'),
        ] {
            if set {
                flags.push(flag);
            }
        }

        if flags.is_empty() {
            flags.push('N');
        }
        flags
    }

    /// Describes the client as a line of `CLIENT LIST`, without the line end.
    pub fn describe(&self, now: Mono) -> String {
        let notes = self.notes.lock().clone();
        let flags = self.flags(&notes);
        let key_wait = self.key_wait(now).unwrap_or_default();
        let all_key_waits = Duration::from_nanos(self.key_wait_nanos.load(Ordering::Relaxed)) + key_wait;

        let mut line = String::with_capacity(320);
        let _ = write!(
            line,
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub={} multi={} watch={} \
             qbuf={} qbuf-free=0 argv-mem=0 multi-mem=0 rbs={} rbp=0 obl=0 oll=0 omem=0 tot-mem={} events=r cmd={} \
             user={} redir={} resp={} lib-name={} lib-ver={} key-wait-ms={} tot-key-wait-ms={}",
            self.id,
            self.peer,
            self.local,
            notes.name,
            now.since(self.since).as_secs(),
            now.since(notes.active).as_secs(),
            notes.db,
            notes.subscriptions[0],
            notes.subscriptions[1],
            notes.subscriptions[2],
            notes.queued.map_or(-1, |queued| queued as i64),
            notes.watched,
            notes.input_bytes,
            notes.buffer_bytes,
            notes.input_bytes + notes.buffer_bytes,
            if notes.command.is_empty() { "NULL" } else { notes.command },
            notes.user,
            if notes.tracks { notes.tracking_redirect as i64 } else { -1 },
            if notes.protocol == Protocol::Resp3 { 3 } else { 2 },
            notes.lib_name,
            notes.lib_version,
            key_wait.as_millis(),
            all_key_waits.as_millis(),
        );
        line
    }
}

/// All connections.
#[derive(Debug, Default)]
pub struct Clients {
    all: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The number of clients that are not hidden.
    count: AtomicUsize,
    /// The number of connections that are lingering after their clients were unregistered.
    closing: AtomicUsize,
    next_id: AtomicU64,
    shared: Arc<SharedLimits>,
    /// Signalled when a client disconnects.
    left: Notify,
}

impl Clients {
    /// Tells every session to recheck its permissions for blocked keys and subscribed channels.
    pub(crate) fn recheck_permissions(&self) {
        for client in &self.all() {
            client.call(call::ACCESS);
        }
    }

    /// Returns whether any killed client has a request that is still taking effect.
    pub(super) fn any_outlives_kill(&self) -> bool {
        self.all().iter().any(|client| client.outlives_kill())
    }

    /// Registers a connection, unless there are `clients_max` already.
    pub fn register(
        self: &Arc<Self>,
        peer: String,
        local: String,
        now: Mono,
        clients_max: usize,
    ) -> Option<Registration> {
        self.register_as(None, peer, local, now, clients_max)
    }

    /// Returns an identifier that this process has not issued before.
    pub(super) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns an identifier that is unique in the cluster, and higher than all earlier ones, for a leader's client.
    pub(super) fn new_id_in(&self, term: u64) -> u64 {
        (term << 32) + self.new_id()
    }

    /// Like [`register`](Self::register), but uses the given identifier if it is free.
    pub(super) fn register_as(
        self: &Arc<Self>,
        id: Option<u64>,
        peer: String,
        local: String,
        now: Mono,
        clients_max: usize,
    ) -> Option<Registration> {
        let count = self.count.fetch_add(1, Ordering::AcqRel);
        if count >= clients_max {
            self.count.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        let mut all = self.all.lock();
        let mut id = id.unwrap_or_else(|| self.new_id());
        while all.contains_key(&id) {
            id = self.new_id();
        }
        let client = Arc::new(Client::new(id, peer, local, now, self.shared.clone()));
        all.insert(client.id, client.clone());
        Some(Registration { clients: self.clone(), client })
    }

    /// Returns the number of connections.
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns true if no client is connected.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.all.lock().is_empty()
    }

    /// Returns every connection, oldest first.
    pub fn all(&self) -> Vec<Arc<Client>> {
        self.all.lock().values().filter(|client| !client.is_hidden.load(Ordering::Relaxed)).cloned().collect()
    }

    /// Like [`all`](Self::all), but returns both ends of a resumable connection whose session is on this node.
    pub(super) fn all_with_hidden(&self) -> Vec<Arc<Client>> {
        self.all.lock().values().cloned().collect()
    }

    /// Sets the maximum bytes queued per client. 0 means no limit.
    pub(super) fn set_outbox_bytes_max(&self, bytes_max: u64) {
        self.shared.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Returns how many clients were closed because they did not read their messages.
    pub(super) fn output_overflows(&self) -> u64 {
        self.shared.overflows.load(Ordering::Relaxed)
    }

    /// Returns a connection by its identifier.
    pub fn get(&self, id: u64) -> Option<Arc<Client>> {
        self.all.lock().get(&id).cloned()
    }

    /// Completes when a client has disconnected since the last call.
    pub async fn left(&self) {
        self.left.notified().await;
    }
}

/// Keeps a client registered.
#[derive(Debug)]
pub struct Registration {
    clients: Arc<Clients>,
    /// The registered client.
    pub client: Arc<Client>,
}

impl Registration {
    /// Marks the client as the entry node's end of a resumable connection, and hides it if its session `is_local`.
    #[cfg(target_os = "linux")]
    pub(super) fn set_relayed(&self, is_local: bool) {
        self.client.is_relayed.store(true, Ordering::Relaxed);
        match (self.client.is_hidden.swap(is_local, Ordering::Relaxed), is_local) {
            (false, true) => _ = self.clients.count.fetch_sub(1, Ordering::AcqRel),
            (true, false) => _ = self.clients.count.fetch_add(1, Ordering::AcqRel),
            _ => {}
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let removed = self.clients.all.lock().remove(&self.client.id);
        assert!(removed.is_some(), "client {} was registered once", self.client.id);
        if !self.client.is_hidden.load(Ordering::Relaxed) {
            self.clients.count.fetch_sub(1, Ordering::AcqRel);
        }
        self.clients.left.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_registry_is_bounded_and_drops_closed_clients() {
        let clients = Arc::new(Clients::default());
        let join = || clients.register("p".into(), "l".into(), Mono(0), 2);
        let first = join().unwrap();
        let second = join().unwrap();
        assert!(join().is_none());
        assert_eq!((first.client.id, second.client.id), (1, 2));
        drop(first);
        assert_eq!(clients.all().len(), 1);
        assert_eq!(join().unwrap().client.id, 3);
    }

    #[test]
    fn messages_behind_a_reply_wait_for_it() {
        let client = Client::guest();
        client.post(Bytes::from_static(b"a"));
        client.reply_given();
        client.post(Bytes::from_static(b"b"));
        assert_eq!((client.collect().concat(), client.collect().concat()), (b"a".to_vec(), Vec::new()));
        client.reply_written();
        assert_eq!((client.called(call::MAIL), client.collect().concat()), (call::MAIL, b"b".to_vec()));
        assert_eq!(client.held_bytes(), 0);
    }

    #[test]
    fn client_list_has_the_fields_that_tools_parse() {
        let clients = Arc::new(Clients::default());
        let one = clients.register("1.2.3.4:5".into(), "l".into(), Mono(0), 1).unwrap();
        one.client.notes(|notes| notes.name = "me".into());
        let line = one.client.describe(Mono(3_000_000_000));
        assert!(line.starts_with("id=1 addr=1.2.3.4:5 laddr=l fd=-1 name=me age=3 idle=3 flags=N db=0 "), "{line}");
    }
}
