//! [`ServerModel`]: the reference model for complete servers. It sees every client request and every node's
//! [`Observed`] events.
//!
//! The model runs on the fiber that reports an event and makes no environment calls, so each event is checked at the
//! instant it occurs.
//!
//! | file | checks | kinds of violation |
//! |---|---|---|
//! | `batch.rs`, `reference.rs` | replies, time, expiry, eviction, pauses | `wrong-reply`, `time-goes-back`, `lost-key`, `broken-pause` |
//! | `laws.rs` | the effect of any command, by its row in the registry | `wrong-reply` |
//! | `module_values.rs` | JSON and Bloom filter commands | `wrong-reply` |
//! | `watches.rs` | `WATCH` | `wrong-watch` |
//! | `waiters.rs` | blocked clients | `wrong-wait` |
//! | `history.rs`, `content.rs` | the content of a restart, replica, leader or backup | `copy-apart` |
//! | `durability.rs` | acknowledgements, `WAIT`, `WAITAOF`, reads in a cluster | `lost-write`, `wait-broken`, `unproved-reply` |
//! | `session.rs` | connections, client caches | `false-refusal`, `lost-reply`, `stale-cache` |
//! | `resumption.rs` | connections that move to another leader | `lost-reply`, `unproved-reply` |
//! | `messages.rs` | subscriptions | `messages-apart`, `lost-message` |
//! | `acl.rs` | ACL permissions | `wrong-rights` |
//! | `rejections.rs` | the cause of each rejection | `error-without-cause` |
//! | `errors.rs` | the kind of an error | |
//!
//! **Limits:** the only script that may write is [`SCRIPT`]. The names of keyspace events are taken from the server.

mod acl;
mod batch;
mod content;
mod durability;
pub(crate) mod errors;
mod history;
mod laws;
mod messages;
mod module_values;
mod reference;
mod rejections;
mod resumption;
mod session;
mod waiters;
mod watches;

pub(crate) use content::{Content, read_content};
pub(crate) use durability::SYNCED_NS;
pub(crate) use reference::DATABASES;
pub(crate) use rejections::is_permanent_rejection;

use super::evidence::Time;
use super::redis::reply::Reply;
use crate::check::Counts;
use crate::program::specs;
use aidb_redis::command::db::Observed;
use aidb_redis::command::module_settings::BloomDefaults;
use aidb_redis::command::registry::Spec;
use aidb_sim::host::world;
use aidb_sim::runtime::disk::DiskState;
use aidb_sim::runtime::exemptions::{DISK, Nodes, is_exempt, since};
use history::WriteSet;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A script that runs each argument as a space-separated command. `fail` raises an error, and `spin` is a slow
/// `EXISTS`.
pub(crate) const SCRIPT: &str = "local replies = {} for at, line in ipairs(ARGV) do local words = {} \
    for word in string.gmatch(line, '%S+') do table.insert(words, word) end \
    if line == 'fail' then error('failed') elseif line == 'spin' then words = {'exists', KEYS[1]} \
    for _ = 1, 100 do redis.pcall(unpack(words)) end end \
    replies[at] = redis.pcall(unpack(words)) end return replies";

/// Maximum number of request arguments, and of bytes per argument, shown in a message.
const SHOWN_WORDS_MAX: usize = 16;
const SHOWN_BYTES_MAX: usize = 60;

/// The words of a request.
pub(crate) type Words = Vec<Vec<u8>>;
/// The result of a check. An error holds the violation's kind and message.
pub(crate) type CheckResult = Result<(), (&'static str, String)>;

/// The origin of an event. A session is one fiber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) node: u8,
    pub(crate) group: usize,
    pub(crate) fiber: u32,
}

/// A reading of a node's wall clock.
#[derive(Clone, Copy, Default)]
struct WallReading {
    now_us: u64,
    /// The sum of the clock's steps.
    ahead_us: i64,
}

/// A key's latest change that requires a client-side cache invalidation.
struct Modification {
    changed: Time,
    /// The end of its batch; `Time::MAX` while a load is in flight.
    ended: Time,
    /// The fiber of its batch.
    author: u32,
}

/// The reference model that checks all client requests and node events.
#[derive(Default)]
pub(crate) struct ServerModel {
    is_cluster: bool,
    pub(crate) groups: usize,
    settings: BTreeMap<u8, BTreeMap<String, String>>,
    has_clock_stepped: bool,
    /// The logical clock that orders all events.
    clock: Time,
    /// The latest time seen by any batch or clock. Comparisons ignore data that has expired by then.
    horizon_ms: u64,
    /// The largest difference between a cluster command's timestamp and the true time.
    pub(crate) clock_error_us: u64,
    /// Nodes suspected of acknowledging data that is not on disk.
    pub(crate) suspects: Vec<u8>,
    pub(crate) counts: Counts,
    /// The number of loads started so far.
    pub(crate) loads: u64,

    reference: reference::Reference,
    history: history::WriteHistory,
    /// The data, by node and group.
    copies: BTreeMap<(u8, usize), durability::DataCopy>,
    /// The time of the last message from another node, by node and group.
    answered: BTreeMap<(u8, usize), Time>,
    /// The acknowledged writes, by group.
    acknowledged: BTreeMap<usize, WriteSet>,
    /// The acknowledged writes, with their reply times.
    acknowledgements: Vec<(Time, WriteSet)>,
    /// Writes that some node was allowed to discard.
    exempt: WriteSet,

    /// The open batch of each fiber.
    batches: BTreeMap<u32, batch::OpenBatch>,
    /// By fiber: the pending violation for a batch that skipped a blocked client. It is reported only if the batch
    /// commits, because a deposed leader serves no clients.
    passed_over: BTreeMap<u32, String>,
    /// By fiber: how often its request has queued for locks.
    queueings: BTreeMap<u32, u32>,
    /// The client port that each fiber serves.
    ports: BTreeMap<u32, u16>,
    /// The ports of clients for which a `CLIENT KILL` was sent.
    killed_ports: BTreeSet<u16>,
    /// Sessions, keyed by client port.
    sessions: BTreeMap<u16, session::SessionModel>,
    resumable: BTreeMap<u16, resumption::ResumableConnection>,
    /// Attached sessions, keyed by fiber.
    attached: BTreeMap<u32, resumption::AttachedSession>,
    waiters: Vec<Rc<waiters::Waiter>>,
    watches: Vec<watches::KeyWatch>,
    /// Each key that a fiber has ever watched.
    ever_watched: BTreeSet<(u32, content::DbKey)>,
    /// The latest modifications, keyed by node and key name.
    modified: BTreeMap<(u8, Vec<u8>), Modification>,
    /// When each node's `CLIENT PAUSE` ends. A pause that overlaps a `CLIENT UNPAUSE` is not enforced.
    paused_until_ns: BTreeMap<u8, u64>,
    open_unpauses: u32,
    /// The time of the last reply to a `CLIENT UNPAUSE`.
    unpaused: Time,
    publications: Vec<messages::Publication>,
    acl_users: acl::AclUsers,
    pub(crate) causes: rejections::RejectionCauses,
}

impl ServerModel {
    /// Configures the model for a cluster with the given number of `groups`, or for standalone servers with optional
    /// replicas.
    pub(crate) fn configure(&mut self, groups: Option<usize>, has_replicas: bool) {
        self.is_cluster = groups.is_some();
        self.groups = groups.unwrap_or(1);
        self.history.splits_batches = has_replicas;
    }

    /// Counts executed commands. A command counts as unchecked if it has no single correct reply or its acknowledged
    /// write is exempt.
    pub(crate) fn counts(&self) -> Counts {
        let mut counts = self.counts;
        for writes in self.acknowledged.values() {
            counts.unjudged += writes.within(&self.exempt).numbers().count() as u64;
        }
        counts
    }

    /// Advances the logical clock and returns the new timestamp.
    pub(crate) fn tick(&mut self) -> Time {
        self.clock += 1;
        self.clock
    }

    /// Checks an event. The caller handles events that need the environment.
    pub(crate) fn check_event(&mut self, place: Place, event: Observed<'_>) -> CheckResult {
        self.has_clock_stepped |= wall(place.node).ahead_us != 0;

        match event {
            Observed::Began => self.begin_batch(place),
            Observed::Ran(command) => self.note_command(place, command)?,
            Observed::Blocked { waiter, args, keys } => self.note_blocked(place, waiter, args, keys),
            Observed::Left { waiter } => self.check_leaving(waiter)?,
            Observed::Watched { db, key, now_ms } => self.note_watch(place, (db, key.to_vec()), now_ms),
            Observed::Aborted { now_ms } => self.check_watches(place, now_ms, false)?,
            Observed::Committing(commit) => self.check_batch(place, &commit)?,
            Observed::Committed { has_written } => self.end_batch(place, true, has_written)?,
            Observed::Refused => self.end_batch(place, false, false)?,
            Observed::Replacing { may_differ } => self.begin_replacement(place, may_differ),
            Observed::Connected { peer } => self.note_connected(place, peer),
            Observed::Sent(bytes) => self.check_output(place, bytes)?,
            Observed::Shown(..) | Observed::Reached(_) => {}
        }
        Ok(())
    }

    fn copy(&mut self, place: Place) -> &mut durability::DataCopy {
        self.copies.entry((place.node, place.group)).or_default()
    }

    /// Returns a node's data for `group`, if the node serves that group.
    fn content(&self, node: u8, group: usize) -> Option<&Content> {
        self.copies.get(&(node, group))?.content.as_ref()
    }

    /// Returns a node's command-line setting, or an empty string if it is unset.
    fn setting(&self, node: u8, name: &str) -> &str {
        self.settings.get(&node).and_then(|settings| settings.get(name)).map_or("", |value| value)
    }

    /// Returns the parameters that a node's command line gives to new Bloom filters.
    fn bloom_defaults(&self, node: u8) -> BloomDefaults {
        let usual = BloomDefaults::USUAL;
        BloomDefaults {
            error_rate: self.setting(node, "bf-error-rate").parse().unwrap_or(usual.error_rate),
            capacity: self.setting(node, "bf-initial-size").parse().unwrap_or(usual.capacity),
            expansion: self.setting(node, "bf-expansion-factor").parse().unwrap_or(usual.expansion),
        }
    }
}

fn ensure(holds: bool, kind: &'static str, why: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err((kind, why())) }
}

/// Reads the wall clock of a node. Node 0 has the true time.
fn wall(node: u8) -> WallReading {
    let world = world();
    let core = world.core.borrow();
    WallReading { now_us: core.wall_us(node), ahead_us: core.faults.clocks[usize::from(node)].ahead_us }
}

fn now_ns() -> u64 {
    world().core.borrow().now_ns
}

/// Returns whether a node's current process has encountered disk errors or corruption.
fn has_bad_disk(node: u8) -> bool {
    is_exempt(DISK, Nodes::One(node), since(now_ns()))
}

fn disk<R>(node: u8, read: impl FnOnce(&DiskState) -> R) -> R {
    read(&world().disks[usize::from(node)].borrow())
}

fn views(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

/// Looks up a request's command. Returns `None` if it is unknown or the argument count is wrong.
fn spec_of(args: &[Vec<u8>]) -> Option<&'static Spec> {
    let named_by = |words: usize| {
        let name = args.get(..words)?.join(&b'|');
        let name = String::from_utf8_lossy(&name).to_ascii_lowercase();
        specs().get(name.as_str()).copied()
    };

    // Try the name as given first, since most are already lowercase. Subcommand names have two words.
    let as_given = str::from_utf8(args.first()?).ok().and_then(|name| specs().get(name).copied());
    let spec = as_given.or_else(|| named_by(1)).or_else(|| named_by(2))?;
    spec.accepts(args.len()).then_some(spec)
}

fn keys_of<'a>(spec: &Spec, args: &'a [Vec<u8>]) -> Vec<&'a Vec<u8>> {
    let mut keys = Vec::new();
    spec.key_positions(&views(args), &mut |at| keys.push(&args[at]));
    keys
}

/// Returns the commands of a request that runs [`SCRIPT`] with one declared key.
fn script_calls(args: &[Vec<u8>]) -> Option<Vec<Words>> {
    if args.get(1)? != SCRIPT.as_bytes() {
        return None;
    }

    // The request is `EVAL script 1 key line..`.
    let key = &args[3];
    let mut calls = Vec::new();
    for line in &args[4..] {
        if line == b"spin" {
            calls.push(vec![b"exists".to_vec(), key.clone()]);
        } else {
            let words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
            calls.push(words.map(<[u8]>::to_vec).collect());
        }
    }
    Some(calls)
}

/// Returns whether [`SCRIPT`] ends with an error when it runs these commands.
fn script_fails(calls: &[Words]) -> bool {
    calls.iter().any(|call| call[0] == b"fail")
}

/// Returns the database that a request has selected.
fn selected(args: &[Vec<u8>], reply: &Reply) -> Option<usize> {
    if !args[0].eq_ignore_ascii_case(b"select") || reply.error().is_some() {
        return None;
    }
    // Workloads use only databases with one digit.
    Some(usize::from(args[1][0] - b'0'))
}

/// Returns the start of a request as one line, without the text of [`SCRIPT`].
fn show(args: &[Vec<u8>]) -> String {
    let mut words = Vec::new();
    for arg in args.iter().filter(|arg| *arg != SCRIPT.as_bytes()).take(SHOWN_WORDS_MAX) {
        let start = &arg[..arg.len().min(SHOWN_BYTES_MAX)];
        words.push(String::from_utf8_lossy(start).replace('\n', " "));
    }
    words.join(" ")
}
