//! A node process: the production cluster code behind a minimal client interface that stands in for the server.
//!
//! The main thread receives frames. It passes peer frames to the node, and starts a thread for each client
//! request.
#![expect(clippy::disallowed_types, reason = "a checker's lock must not be a scheduling point")]

use super::shared::{Shared, disk};
use super::workload::ClusterShape;
use crate::SimEnv;
use crate::check::confirmed::{Acknowledged, LastWrite};
use crate::check::linear::Call;
use crate::check::promise::{Durable, DurableCache, Lost};
use crate::check::replicas::Replicas;
use crate::check::snapshot_chunks::ChunkRequests;
use crate::runtime::net::SimNet;
use aidb::cluster::{Node, format};
use aidb::command::db::Common;
use aidb::command::db::Executed;
use aidb::command::registry::Registry;
use aidb::command::slot::SLOTS;
use aidb::command::{self, CommandFn, Context, Databases, Plan};
use aidb::env::{Env, Net, NodeId};
use aidb::lsm::Options;
use aidb::raft::wire::format::decode_messages;
use aidb::raft::{Confirmation, NodeConfig};
use aidb::resp::{Encoder, Protocol};
use aidb::{Entry, Error, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, LazyLock, Mutex, Weak};

/// The command registry.
static COMMANDS: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(command::COMMANDS));

/// A message to a node that does not come from a peer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Executes a batch of commands on one key. The response echoes `number`.
    Batch { number: u64, key: u8, calls: Vec<Call> },
    /// Shuts the node down cleanly.
    Close,
    /// Sent by the node to itself to trigger a leadership check.
    Look,
}

/// The response to a batch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The batch was executed and produced these replies.
    Done(String),
    /// The batch was not executed because this node is not the leader. Holds the leader's ID, if known.
    Elsewhere(Option<u64>),
    /// The outcome is unknown, and the batch may still take effect later.
    Unknown,
}

/// Encodes a request or response.
pub(super) fn encode(what: &impl Serialize) -> Bytes {
    serde_json::to_vec(what).expect("messages are serializable").into()
}

/// State shared by a node's threads.
#[derive(Clone)]
struct NodeProcess {
    env: SimEnv,
    shared: Rc<Shared>,
    net: SimNet,
    number: u8,
    node: Arc<Node<SimEnv>>,
    /// The databases of each group.
    databases: Vec<Arc<Databases<SimEnv>>>,
}

/// Runs node `number` with its data in `dir`, until it is closed or cannot continue.
pub(super) fn run(env: &SimEnv, shared: &Rc<Shared>, number: u8, dir: &Path) {
    let opened = match open(env, shared, number, dir) {
        Ok(opened) => opened,
        Err(error) => return shared.record_error(format!("opening node {number}"), &error),
    };
    shared.with(|state| {
        state.counts.recoveries += 1;
        state.running.insert(number, Arc::downgrade(&opened.node));
    });
    opened.compare_all();
    let net = opened.net;
    let wakeup = encode(&Request::Look);
    let started = opened.node.start(opened.databases.clone(), move || net.post(number, wakeup.clone()));
    if let Err(error) = started {
        let error = Error::io("start threads of", dir, error);
        shared.record_error(format!("starting node {number}"), &error);
    }

    opened.serve();
    let closed = opened.node.close();
    let failure = opened.node.failure().map_or(closed, Err);
    if let Err(error) = failure {
        shared.record_error(format!("node {number}"), &error);
    }
}

/// The number of Raft worker threads.
const WORKERS: usize = 2;

fn open(env: &SimEnv, shared: &Rc<Shared>, number: u8, dir: &Path) -> Result<NodeProcess> {
    let ClusterShape { nodes, groups, memtable_bytes, log_bytes, .. } = shared.shape;
    let groups = usize::from(groups);
    let net = SimNet::new(number, nodes);
    let options = Options { memtable_bytes, block_cache_bytes: 64 << 10, background_threads: 1, ..Options::default() };
    let config = NodeConfig { number: NodeId(number.into()), nodes: nodes.into(), lanes: WORKERS, log_bytes };
    let transport = CheckedTransport::new(env, shared, net, dir);
    let node = Arc::new(Node::open(env.clone(), dir, options, groups, config, Arc::new(transport))?);

    // These nodes have no cluster metadata to read the version from, so set it directly.
    let common = Arc::<Common>::default();
    common.set_cluster_version(aidb::Release::CURRENT.protocol());
    let open = |group| Databases::open_part(node.store(group).clone(), 1, common.clone(), 0..SLOTS).map(Arc::new);
    let databases = (0..groups).map(open).collect::<Result<_>>()?;
    Ok(NodeProcess { env: env.clone(), shared: shared.clone(), net, number, node, databases })
}

impl NodeProcess {
    /// Handles incoming frames until the node shuts down.
    fn serve(&self) {
        while let Some(frame) = self.net.wait(None) {
            if !self.node.is_new() {
                self.shared.with(|state| state.sound.insert(self.number));
            }
            if frame.from != self.number && frame.from <= self.shared.shape.nodes {
                if !self.node.receive(&frame.bytes) {
                    self.env.violation("strange-frame", format!("node {} failed to decode a frame", self.number));
                }
                continue;
            }

            match serde_json::from_slice(&frame.bytes).expect("clients send valid frames") {
                Request::Batch { number, key, calls } => {
                    let opened = self.clone();
                    let execute = move || opened.answer(frame.from, number, key, &calls);
                    self.env.spawn_local("session", execute);
                }
                Request::Look if self.node.has_ended() => return,
                Request::Look => {
                    for group in 0..self.node.groups() {
                        self.check_leader(group);
                    }
                }
                Request::Close => return self.compare_all(),
            }
        }
    }

    /// If this node leads `group`, checks that it is the term's only leader and runs the database self-check.
    fn check_leader(&self, group: usize) {
        let Some(lead) = self.node.lead(group) else { return };
        self.enforce("two-leaders", self.replicas(group, |replicas| replicas.leads(self.number, lead.0)));
        let checked = self.databases[group].check();
        if self.node.lead(group) != Some(lead) {
            return;
        }
        match checked {
            Ok(problems) => {
                self.enforce("databases-apart", problems.first().map_or(Ok(()), |first| Err(first.clone())))
            }
            Err(error) => self.shared.record_error(format!("database self-check on node {}", self.number), &error),
        }
    }

    fn enforce(&self, kind: &str, verdict: std::result::Result<(), String>) {
        if let Err(message) = verdict {
            self.env.violation(kind, message);
        }
    }

    /// Runs `body` on the group's replica checker.
    fn replicas<R>(&self, group: usize, body: impl FnOnce(&mut Replicas) -> R) -> R {
        self.shared.with(|state| body(state.replicas.entry(group).or_default()))
    }

    fn compare_all(&self) {
        for group in 0..self.node.groups() {
            self.compare(group);
        }
    }

    /// Compares this node's data for `group` with what other nodes had at the same applied index.
    fn compare(&self, group: usize) {
        let generation = self.node.store(group).generation();
        let range = format::engine_key(generation, b"")..format::engine_end(generation);
        let read: Result<Vec<Entry>> = self.node.engine().range(range).collect();
        let content = match read {
            Ok(content) => content,
            Err(error) => return self.shared.record_error(format!("reading node {}", self.number), &error),
        };
        let applied = content.iter().find(|entry| entry.key == format::applied_key(generation));
        let Some((last, _)) = applied.and_then(|entry| format::decode_applied(&entry.value)) else { return };
        let entries = content.iter().map(|entry| (&entry.key[format::GENERATION_BYTES..], &entry.value[..]));
        self.enforce(
            "replicas-apart",
            self.replicas(group, |replicas| replicas.holds(self.number, last.index, entries)),
        );
    }

    /// Executes a client request and responds once the outcome is known.
    fn answer(&self, client: u8, number: u64, key: u8, calls: &[Call]) {
        let net = self.net;
        let group = usize::from(key) % self.node.groups();
        let respond = move |response: Response| net.post(client, encode(&(number, response)));
        let redirect = || Response::Elsewhere(self.node.leader(group).map(|node| node.0));
        let mut reply = PendingReply::to(self, group);
        let Some(lead) = self.node.lead(group) else { return respond(redirect()) };
        self.enforce("two-leaders", self.replicas(group, |replicas| replicas.leads(self.number, lead.0)));
        let key = format!("key{key}");
        reply.term = lead.0;
        let Some(replies) = self.execute(group, &key, calls) else { return respond(redirect()) };

        // A command that hit a disk read error wrote nothing, so the last write is known only if none failed.
        let has_no_errors = !replies.lines().any(|line| line.starts_with('-'));
        reply.write = if has_no_errors { LastWrite::of(&key, calls) } else { None };
        let answer = move |outcome| match outcome {
            Confirmation::Reached => {
                reply.check_quorum();
                respond(Response::Done(replies));
            }
            Confirmation::Lost => respond(Response::Unknown),
        };
        self.node.ask(group, lead, Box::new(answer));
    }

    /// Executes `calls` and returns the replies, which must not be sent until a quorum confirms them. Returns `None` if
    /// the batch had no effect.
    fn execute(&self, group: usize, key: &str, calls: &[Call]) -> Option<String> {
        let mut words: Vec<Vec<String>> = calls.iter().map(|call| call.words(key)).collect();
        let padding_bytes = self.shared.shape.ballast_bytes as usize;
        if padding_bytes > 0 && calls.iter().any(|call| !matches!(call, Call::Get)) {
            // Each new TTL deletes an expiry index key, which exposes a replica that wrongly keeps deleted keys.
            words.push(vec!["setex".into(), format!("{key}ballast"), "900000".into(), "x".repeat(padding_bytes)]);
        }

        let views: Vec<Vec<&[u8]>> = words.iter().map(|words| words.iter().map(String::as_bytes).collect()).collect();
        let spec = |args: &Vec<&[u8]>| COMMANDS.get(args[0])?.called(args).ok();
        let specs: Vec<_> = views.iter().map(|args| spec(args).expect("a known command with its arguments")).collect();
        let mut plan = Plan::new();
        let mut out = Encoder::new(Protocol::Resp2);
        for (spec, args) in specs.iter().zip(&views) {
            plan.add(spec, args);
        }

        let context = Context { now_ms: self.env.wall().0 / 1000, seed: self.env.rand_u64() };
        let mut batch = self.databases[group].begin(&mut plan, context);
        let mut discarded = Encoder::new(Protocol::Resp2);
        for (number, (spec, args)) in specs.iter().zip(&views).enumerate() {
            let out = if number < calls.len() { &mut out } else { &mut discarded };
            let executed = batch.execute(0, spec.run, spec, args, out);
            assert_eq!(executed, Executed::Done, "no command here waits or needs other keys");
        }
        batch.commit().ok()?;
        Some(String::from_utf8_lossy(out.bytes()).into_owned())
    }
}

/// A reply awaiting quorum confirmation, with the node's state from when the request arrived.
struct PendingReply {
    env: SimEnv,
    acknowledged: Arc<Acknowledged>,
    number: NodeId,
    node: Weak<Node<SimEnv>>,
    group: usize,
    term: u64,
    write: Option<LastWrite>,
    arrived: u64,
    /// The last entry in the node's log.
    last: u64,
    disks_lost: Vec<u64>,
    voters: Vec<u8>,
}

impl PendingReply {
    fn to(opened: &NodeProcess, group: usize) -> PendingReply {
        let acknowledged = opened.shared.acknowledged.clone();
        PendingReply {
            env: opened.env.clone(),
            number: NodeId(opened.number.into()),
            node: Arc::downgrade(&opened.node),
            group,
            term: 0,
            write: None,
            arrived: acknowledged.tick(),
            last: opened.node.progress(group).1,
            disks_lost: acknowledged.disks_lost(),
            voters: (1..=opened.shared.shape.nodes).collect(),
            acknowledged,
        }
    }

    /// Checks that the reply is backed by a quorum.
    fn check_quorum(&self) {
        // If the node has lost its leadership, a later leader has committed the entry that the reply waited for.
        let Some(node) = self.node.upgrade() else { return };
        let voters = &self.voters;
        if node.lead(self.group).is_some_and(|lead| lead.0 == self.term)
            && let Err(message) = self.acknowledged.proves(self.group, (self.number, self.term), self.arrived, voters)
        {
            self.env.violation("unproved-reply", message);
        }

        let Some(write) = &self.write else { return };
        let now = self.acknowledged.disks_lost();
        let holds = |(node, (before, now)): &(u8, (&u64, &u64))| {
            let read = |files: &[&[u8]]| write.is_held(files.iter().copied(), self.group, self.last);
            // A disk that was lost meanwhile may have held the write.
            before != now || self.env.durable_log_of(*node, &disk(**now).join("raft"), read)
        };
        let disks = (1..).zip(self.disks_lost.iter().zip(&now));
        let count = disks.filter(holds).count();
        if count <= voters.len() / 2 {
            let what = format!(
                "node {} acknowledged {write:?}, which is on only {count} of {} disks",
                self.number,
                voters.len()
            );
            self.env.violation("unsaved-reply", what);
        }
    }
}

/// A transport that checks each outgoing message against the node's durable state.
pub(super) struct CheckedTransport {
    env: SimEnv,
    promises: Arc<Lost>,
    acknowledged: Arc<Acknowledged>,
    /// Neither lock is held across an `Env` call, which could switch fibers.
    durable: Mutex<DurableCache>,
    chunk_requests: Mutex<ChunkRequests>,
    net: SimNet,
    log: PathBuf,
}

impl CheckedTransport {
    pub(super) fn new(env: &SimEnv, shared: &Shared, net: SimNet, dir: &Path) -> CheckedTransport {
        CheckedTransport {
            env: env.clone(),
            promises: shared.promises.clone(),
            acknowledged: shared.acknowledged.clone(),
            durable: Mutex::default(),
            chunk_requests: Mutex::default(),
            net,
            log: dir.join("raft"),
        }
    }

    /// Returns the part of the node's log that survives a power loss.
    pub(super) fn durable(&self) -> Durable {
        let mut cache = self.durable.lock().expect("the checker does not panic");
        self.env.durable_log_of(self.env.process().node, &self.log, |files| cache.update(files).clone())
    }

    /// Checks a frame that the node is about to send.
    pub(super) fn check(&self, frame: &[u8]) {
        let durable = self.durable();
        if let Err(what) = durable.is_sound() {
            self.env.violation("broken-promise", what);
        }

        for (group, message) in decode_messages(frame).expect("nodes send valid messages") {
            let allowed = || self.promises.allows(group, &message, &durable);
            if let Err(what) = durable.covers(group, &message).and_then(|()| allowed()) {
                self.env.violation("broken-promise", what);
            }
            self.acknowledged.sends(group, &message);

            let verdict = self.chunk_requests.lock().expect("the checker does not panic").sends(group, &message);
            if let Err(what) = verdict {
                self.env.violation("part-out-of-turn", what);
            }
        }
    }
}

impl Net for CheckedTransport {
    fn send(&self, to: NodeId, message: Bytes) {
        self.check(&message);
        self.net.post(u8::try_from(to.0).expect("a valid node number"), message);
    }
}
