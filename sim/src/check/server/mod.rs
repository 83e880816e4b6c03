//! [`ServerModel`]: the reference behind whole servers. It sees the requests of all clients, and the [`Observed`] events of all nodes.
//!
//! It runs on the fiber that reports an event, and makes no operation of the environment. So it judges each event at its moment.
//!
//! | file | judges | kinds of violation |
//! |---|---|---|
//! | `batch.rs`, `reference.rs` | replies, time, expiry, eviction, `WATCH`, blocking, pauses | `wrong-reply`, `time-goes-back`, `lost-key`, `wrong-watch`, `wrong-wait`, `broken-pause` |
//! | `history.rs`, `content.rs` | the content of a restart, replica, leader or backup | `copy-apart` |
//! | `promises.rs` | acknowledgements, `WAIT`, `WAITAOF`, reads in a cluster | `lost-write`, `wait-broken`, `unproved-reply` |
//! | `session.rs` | connections, client caches | `false-refusal`, `lost-reply`, `stale-cache` |
//! | `messages.rs` | subscriptions | `messages-apart`, `lost-message` |
//! | `rights.rs` | users | `wrong-rights` |
//!
//! **Limits:** the only script that may write is [`SCRIPT`]. The names of keyspace events are taken from the server.

mod batch;
mod content;
mod history;
mod messages;
mod promises;
mod reference;
mod rights;
mod session;

pub(crate) use content::{Content, read_content};
pub(crate) use promises::SYNCED_NS;
pub(crate) use reference::DATABASES;

use super::evidence::Time;
use super::redis::reply::Reply;
use crate::check::Counts;
use crate::disk::DiskState;
use crate::host::world;
use crate::program::specs;
use aidb::command::db::Observed;
use aidb::command::module_settings::BloomDefaults;
use aidb::command::registry::Spec;
use history::WriteSet;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Runs its arguments as commands, whose words are separated by blanks. The command `fail` ends it with an error, and `spin` is a long
/// `EXISTS`.
pub(crate) const SCRIPT: &str = "local replies = {} for at, line in ipairs(ARGV) do local words = {} \
    for word in string.gmatch(line, '%S+') do table.insert(words, word) end \
    if line == 'fail' then error('failed') elseif line == 'spin' then words = {'exists', KEYS[1]} \
    for _ = 1, 100 do redis.pcall(unpack(words)) end end \
    replies[at] = redis.pcall(unpack(words)) end return replies";

/// The words of a request.
pub(crate) type Words = Vec<Vec<u8>>;
/// The error is the kind of a violation, and its message.
pub(crate) type Judged = Result<(), (&'static str, String)>;

/// The origin of an event. A session is one fiber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) node: u8,
    pub(crate) group: usize,
    pub(crate) fiber: u32,
}

/// See the module.
#[derive(Default)]
pub(crate) struct ServerModel {
    is_cluster: bool,
    pub(crate) groups: usize,
    settings: BTreeMap<u8, BTreeMap<String, String>>,
    /// Whether an operator or a fault has made a node discard writes that only other nodes have promised.
    pub(crate) may_discard: bool,
    /// Whether a disk has failed, so that a command may fail in the store.
    pub(crate) may_refuse: bool,
    /// Whether a machine has stalled.
    pub(crate) may_be_late: bool,
    has_clock_stepped: bool,
    clock: Time,
    horizon_ms: u64,
    /// The largest distance between the time of a command in a cluster and the true one.
    pub(crate) clock_error_us: u64,
    /// The nodes that seem to have promised more than their disks have.
    pub(crate) suspects: Vec<u8>,
    pub(crate) counts: Counts,
    /// Counts the loads that have begun.
    pub(crate) loads: u64,

    reference: reference::Reference,
    history: history::WriteHistory,
    /// By node and group: the data, and the last message of another node.
    copies: BTreeMap<(u8, usize), promises::DataCopy>,
    answered: BTreeMap<(u8, usize), Time>,
    /// By group, and by the moment of the reply.
    acknowledged: BTreeMap<usize, WriteSet>,
    acknowledgements: Vec<(Time, WriteSet)>,
    excused: WriteSet,

    /// By fiber. A client that a batch has passed over counts once that batch is stored: a deposed leader serves nobody.
    batches: BTreeMap<u32, batch::OpenBatch>,
    passed_over: BTreeMap<u32, String>,
    queueings: BTreeMap<u32, u32>,
    ports: BTreeMap<u32, u16>,
    /// By the port of the client.
    sessions: BTreeMap<u16, session::SessionModel>,
    waiters: Vec<Rc<batch::Waiter>>,
    watches: Vec<batch::KeyWatch>,
    ever_watched: BTreeSet<(u32, content::DbKey)>,
    /// By node and name of a key: the moment of its last change, the end of that batch, and its fiber.
    modified: BTreeMap<(u8, Vec<u8>), (Time, Time, u32)>,
    /// By node: the end of its `CLIENT PAUSE`. No pause counts while a `CLIENT UNPAUSE` is under way, or if one has overlapped it.
    paused_until_ns: BTreeMap<u8, u64>,
    open_unpauses: u32,
    unpaused: Time,
    posts: Vec<messages::Post>,
    rights: rights::UserRights,
}

impl ServerModel {
    /// Makes it the model of a cluster with so many `groups`, or else of servers that may have replicas.
    pub(crate) fn configure(&mut self, groups: Option<usize>, has_replicas: bool) {
        self.is_cluster = groups.is_some();
        self.groups = groups.unwrap_or(1);
        self.history.splits_batches = has_replicas;
    }

    /// Counts the commands that batches have run. One is unjudged if no single reply is right, or if its acknowledged write is excused.
    pub(crate) fn counts(&self) -> Counts {
        let excused = self.acknowledged.values().map(|writes| writes.within(&self.excused).numbers().count() as u64);
        Counts { unjudged: self.counts.unjudged + excused.sum::<u64>(), ..self.counts }
    }

    /// Returns the next moment in the order of all events.
    pub(crate) fn tick(&mut self) -> Time {
        self.clock += 1;
        self.clock
    }

    /// Judges an event. The caller handles those that need the environment.
    pub(crate) fn judge(&mut self, place: Place, event: Observed<'_>) -> Judged {
        self.has_clock_stepped |= wall(place.node).1 != 0;
        match event {
            Observed::Began => self.begin_batch(place),
            Observed::Ran(command) => self.note_command(place, command)?,
            Observed::Blocked { waiter, args, keys } => self.note_blocked(place, waiter, args, keys),
            Observed::Left { waiter } => self.judge_leaving(waiter)?,
            Observed::Watched { db, key, now_ms } => self.note_watch(place, (db, key.to_vec()), now_ms),
            Observed::Aborted { now_ms } => self.judge_watches(place, now_ms, false)?,
            Observed::Committing(commit) => self.judge_batch(place, &commit)?,
            Observed::Committed { has_written } => self.end_batch(place, true, has_written)?,
            Observed::Refused => self.end_batch(place, false, false)?,
            Observed::Replacing { may_differ } => self.begin_replacement(place, may_differ),
            Observed::Connected { peer } => self
                .ports
                .extend(peer.rsplit(':').next().and_then(|port| Some((place.fiber, port.parse::<u16>().ok()?)))),
            Observed::Sent(bytes) => self.judge_sent(place, bytes)?,
            Observed::Shown(..) | Observed::Reached(_) => {}
        }
        Ok(())
    }

    fn copy(&mut self, place: Place) -> &mut promises::DataCopy {
        self.copies.entry((place.node, place.group)).or_default()
    }

    /// Returns a setting on a node's command line; an empty text if it is not there.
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

fn ensure(holds: bool, kind: &'static str, why: impl FnOnce() -> String) -> Judged {
    if holds { Ok(()) } else { Err((kind, why())) }
}

/// Returns the wall clock of a node in microseconds, and the sum of its steps.
fn wall(node: u8) -> (u64, i64) {
    let world = world();
    let core = world.core.borrow();
    (core.wall_us(node), core.faults.clocks[usize::from(node)].ahead_us)
}

fn now_ns() -> u64 {
    world().core.borrow().now_ns
}

fn disk<R>(node: u8, read: impl FnOnce(&DiskState) -> R) -> R {
    read(&world().disks[usize::from(node)].borrow())
}

fn views(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

/// Finds the command of a request that has the right number of arguments.
fn spec_of(args: &[Vec<u8>]) -> Option<&'static Spec> {
    let find = |count: usize| {
        specs().get(String::from_utf8_lossy(&args.get(..count)?.join(&b'|')).to_ascii_lowercase().as_str()).copied()
    };
    find(1).or_else(|| find(2)).filter(|spec| spec.accepts(args.len()))
}

fn keys_of<'a>(spec: &Spec, args: &'a [Vec<u8>]) -> Vec<&'a Vec<u8>> {
    let mut keys = Vec::new();
    spec.key_positions(&views(args), &mut |at| keys.push(&args[at]));
    keys
}

/// Returns the commands of a request that runs [`SCRIPT`] with one declared key.
fn script_calls(args: &[Vec<u8>]) -> Option<Vec<Words>> {
    let words =
        |line: &Vec<u8>| line.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).map(<[u8]>::to_vec).collect();
    let call = |line: &Vec<u8>| if line == b"spin" { vec![b"exists".to_vec(), args[3].clone()] } else { words(line) };
    (args.get(1)? == SCRIPT.as_bytes()).then(|| args[4..].iter().map(call).collect())
}

/// Returns the database that a request has selected.
fn selected(args: &[Vec<u8>], reply: &Reply) -> Option<usize> {
    (args[0].eq_ignore_ascii_case(b"select") && reply.error().is_none()).then(|| usize::from(args[1][0] - b'0'))
}

fn show(args: &[Vec<u8>]) -> String {
    let words = args.iter().filter(|arg| *arg != SCRIPT.as_bytes()).take(16);
    words.map(|arg| String::from_utf8_lossy(&arg[..arg.len().min(60)]).replace('\n', " ")).collect::<Vec<_>>().join(" ")
}
