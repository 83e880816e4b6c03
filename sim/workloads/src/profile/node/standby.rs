//! Attaches a replica to a single-group cluster, and moves leadership while a client writes.
//!
//! Each write stores a unique *token*. The checker collects tokens from the Raft entries that nodes apply, which gives
//! the commit order, and compares the bytes that the replica receives with that.
//!
//! **Invariants:**
//! - A snapshot or stream contains a token only once it has committed. **Tripped by** `server_uncommitted_streamed`.
//! - A stream skips and repeats no token, even across partial resyncs.
//! - Unless another fault or `CLIENT KILL` interferes, `CLUSTER FAILOVER` succeeds and causes no full resync.
//! - Nor does losing the leader, even if the replica is away meanwhile, as long as the Raft log must still have its
//!   position. **Tripped by** `standby_backlog_stays_on_leader`.

use super::case::{ALL_NODES, FOLLOWER, MASTER, Stop};
use super::client::{Client, Connection, command, deadline, encode};
use super::disks::SECOND;
use super::shared::{Shared, now_ns, ns_after, world};
use super::supervisor::{PORT, setting};
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::{Simulated, roll};
use std::io;
use std::time::Duration;

/// A token is this prefix and six digits, which is too short for a snapshot to compress.
const TOKEN_PREFIX: &str = "standby#";
const TOKEN_BYTES: usize = TOKEN_PREFIX.len() + 6;
const WRITE_INTERVAL: Duration = Duration::from_millis(40);
const ACK_INTERVAL_MS: u32 = 300;
/// The replica reconnects after this many acknowledgements without any input.
const SILENT_ACKS_MAX: u32 = 10;
const OUTAGE_MS: u32 = 2_500;
const CATCH_UP_POLLS: u32 = 300;
pub(super) const KILL_REPLICAS: &str = "client kill type replica";
/// The time for that request to arrive, and for the replica to reconnect.
const RECONNECT_MS: u32 = 300;

/// Every node's log retains more than this for a replica, even at its smallest size.
const RETAINED_BYTES_MIN: usize = 128 << 10;
/// The time for all nodes to notice that there is a stream, and for the replica to miss a few writes.
const SETTLE_TIME: Duration = Duration::from_millis(1_200);

/// What the cluster has committed, and what the replica has received.
#[derive(Default)]
pub(super) struct Standby {
    is_running: bool,
    committed: Vec<Vec<u8>>,
    /// The number of committed tokens that the replica has, if that is known.
    received: Option<usize>,
    full_resyncs: u32,
    /// Whether the replica stays disconnected.
    is_away: bool,
    /// The size of the entries that nodes have applied, summed over all nodes.
    applied_bytes: usize,
    /// Until when `CLIENT KILL` may keep the replica from getting a leader's last writes.
    killed_until_ns: u64,
}

fn tokens_in(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.windows(TOKEN_BYTES).filter(|window| window.starts_with(TOKEN_PREFIX.as_bytes()))
}

impl Standby {
    /// Records that a client has sent [`KILL_REPLICAS`].
    pub(super) fn note_kill(&mut self) {
        self.killed_until_ns = ns_after(RECONNECT_MS);
    }

    /// Records the data of an entry that a node is about to apply.
    #[cfg(target_os = "linux")]
    pub(super) fn note_committed(&mut self, entry: &[u8]) {
        self.applied_bytes += entry.len();
        for token in tokens_in(if self.is_running { entry } else { &[] }) {
            if !self.committed.iter().any(|known| known == token) {
                self.committed.push(token.to_vec());
            }
        }
    }

    fn check_received(&mut self, bytes: &[u8], is_snapshot: bool) -> Result<(), String> {
        for token in tokens_in(bytes) {
            let name = token.escape_ascii();
            let Some(at) = self.committed.iter().position(|known| known == token) else {
                return Err(format!("a replica received an uncommitted write; {name}"));
            };
            // Other clients flush and swap databases, so a snapshot need not have the latest token.
            if !is_snapshot && self.received.replace(at + 1).is_some_and(|expected| expected != at) {
                return Err(format!("a replica's stream skips or repeats a write; {name}"));
            }
        }
        Ok(())
    }
}

fn is_running(shared: &Shared) -> bool {
    shared.with(|state| state.standby.is_running)
}

fn is_away(shared: &Shared) -> bool {
    shared.with(|state| state.standby.is_away)
}

/// The replica's connection, with all of its unparsed input.
struct MasterLink {
    shared: Shared,
    connection: Connection,
    input: Vec<u8>,
    read_bytes: usize,
}

impl MasterLink {
    fn fill(&mut self) -> io::Result<()> {
        for _ in 0..SILENT_ACKS_MAX {
            if self.read_bytes > 0 {
                self.connection.write_bytes(b"\n", deadline(ACK_INTERVAL_MS))?;
            }
            match self.connection.fill(deadline(ACK_INTERVAL_MS)) {
                _ if !is_running(&self.shared) || is_away(&self.shared) => break,
                Ok(all) => {
                    self.input.extend(&all[self.read_bytes..]);
                    self.read_bytes = all.len();
                    return Ok(());
                }
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    fn take(&mut self, count: usize) -> io::Result<Vec<u8>> {
        while self.input.len() < count {
            self.fill()?;
        }
        Ok(self.input.drain(..count).collect())
    }

    /// Reads a line, skipping keepalives.
    fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            line.extend(self.take(1)?);
        }
        Ok(String::from_utf8_lossy(&line).trim().to_owned())
    }

    /// Reads the header of an array or a string. Returns the length in it, and its own size.
    fn header(&mut self) -> io::Result<(usize, usize)> {
        let line = self.line()?;
        Ok((line[1..].parse().expect("the stream consists of commands"), line.len() + 2))
    }
}

impl Client {
    pub(super) fn attach_standby(&mut self) {
        if !self.shared.topology().has_one_group() || !self.await_health() {
            return;
        }
        let mut random = Salted::new(roll(world().seed(), "standby", 0));
        let members = self.shared.members();
        let entry = random.pick(&members);
        self.shared.with(|state| state.standby.is_running = true);

        let mut writer = Client::new(&self.env, &self.shared, self.number);
        let writing = self.env.spawn_local("standby's writer", move || {
            let shared = writer.shared.clone();
            for number in (0..).take_while(|_| is_running(&shared)) {
                writer.route_one(entry, command(format!("set standby {TOKEN_PREFIX}{number:06}")));
                writer.env.sleep(WRITE_INTERVAL);
            }
        });
        let replica = Client::new(&self.env, &self.shared, self.number);
        let replicating = self.env.spawn_local("standby", move || {
            let mut position = ("?".to_owned(), 0);
            while is_running(&replica.shared) {
                if !is_away(&replica.shared) {
                    let Err(error) = replica.replicate(entry, &mut position);
                    replica.tell(entry, || format!("loses its replication link: {error}"));
                }
                replica.env.sleep(WRITE_INTERVAL);
            }
        });

        self.await_standby();
        self.transfer_with_standby();
        self.lose_leader_with_standby(&mut random);
        if random.below(2) == 0 {
            self.prefer_zone();
            self.await_standby();
        }

        self.shared.with(|state| state.standby.is_running = false);
        writing.join();
        replicating.join();
    }

    /// Waits until the replica has received a write that commits from now on.
    fn await_standby(&mut self) {
        let committed = |shared: &Shared| shared.with(|state| state.standby.committed.len());
        let before = committed(&self.shared);
        for _ in 0..CATCH_UP_POLLS {
            if self.shared.with(|state| state.standby.received > Some(before)) {
                return;
            }
            self.env.sleep(WRITE_INTERVAL);
        }
        if committed(&self.shared) > before && self.is_standby_calm() {
            self.env.violation("no-progress", "a cluster's replica does not catch up");
        }
    }

    fn is_standby_calm(&self) -> bool {
        // These settings end a stream, or keep too little of it.
        let is_default = |node: &u8| {
            ["repl-backlog-ttl", "repl-backlog-size"].iter().all(|name| setting(&self.shared, *node, name).is_empty())
        };
        self.shared.members().iter().all(is_default) && self.is_calm("a cluster's replica follows its leaders")
    }

    fn transfer_with_standby(&mut self) {
        let full_resyncs = |shared: &Shared| shared.with(|state| state.standby.full_resyncs);
        let before = full_resyncs(&self.shared);
        self.patience_ms = self.patience_ms.max(3 * OUTAGE_MS);
        let began_ns = now_ns();
        let outcome = self.ask_node(self.shared.pick(FOLLOWER), "CLUSTER FAILOVER");
        let was_attached = self.shared.with(|state| state.standby.killed_until_ns < began_ns);
        self.await_standby();
        if self.is_standby_calm() && (!outcome.is_done() || was_attached && full_resyncs(&self.shared) != before) {
            self.env.violation("no-progress", format!("a planned failover fails or costs a full resync; {outcome:?}"));
        }
        self.await_health();
    }

    fn lose_leader_with_standby(&mut self, random: &mut Salted) {
        let counts = |shared: &Shared| shared.with(|state| (state.standby.full_resyncs, state.standby.applied_bytes));
        self.env.sleep(SETTLE_TIME);
        self.await_standby();
        let (full_resyncs_before, bytes_before) = counts(&self.shared);
        let fault = random.below(3);
        if random.below(3) > 0 {
            self.shared.with(|state| state.standby.is_away = true);
            self.env.sleep(SETTLE_TIME);
        }

        let leader = self.shared.pick(MASTER);
        match fault {
            0 => self.cut(leader, &Vec::from_iter(ALL_NODES), OUTAGE_MS, true),
            1 => self.stop(leader, Stop::PowerLoss, ns_after(OUTAGE_MS)),
            _ => self.stop(leader, Stop::Terminate, 0),
        }
        self.env.sleep(3 * SECOND);
        self.shared.with(|state| state.standby.is_away = false);
        self.await_standby();

        let (full_resyncs, bytes) = counts(&self.shared);
        let must_resume = bytes - bytes_before < RETAINED_BYTES_MIN && self.is_standby_calm();
        count("a cluster's replica resumes after the loss of a leader", must_resume);
        if must_resume && full_resyncs != full_resyncs_before {
            self.env.violation("no-progress", "the loss of a leader costs a replica a full resync");
        }
    }

    /// Resyncs from `node`, and checks what arrives until the connection ends.
    fn replicate(&self, node: u8, (id, offset): &mut (String, usize)) -> io::Result<std::convert::Infallible> {
        let check = |bytes: &[u8], is_snapshot| {
            count("a cluster's replica receives only committed writes", true);
            if let Err(why) = self.shared.with(|state| state.standby.check_received(bytes, is_snapshot)) {
                self.env.violation("replicas-apart", why);
            }
        };
        let connection = Connection::open((node, PORT), deadline(OUTAGE_MS))?;
        let handshake = [command("replconf capa psync2"), command(format!("psync {id} {}", *offset + 1))];
        connection.write_bytes(&encode(&handshake), deadline(OUTAGE_MS))?;
        let mut link = MasterLink { shared: self.shared.clone(), connection, input: Vec::new(), read_bytes: 0 };

        link.line()?;
        let reply = link.line()?;
        self.tell(node, || format!("replicates: {reply}"));
        match reply.split(' ').collect::<Vec<_>>()[..] {
            ["+CONTINUE", new_id] => new_id.clone_into(id),
            ["+FULLRESYNC", new_id, new_offset] => {
                let (length, _) = link.header()?;
                check(&link.take(length)?, true);
                new_id.clone_into(id);
                *offset = new_offset.parse().expect("an offset is a number");
                self.shared.with(|state| {
                    state.standby.received = None;
                    state.standby.full_resyncs += 1;
                });
            }
            _ => return Err(io::Error::other(reply)),
        }

        loop {
            let (args, mut header_bytes) = link.header()?;
            let mut bytes = Vec::new();
            for _ in 0..args {
                let (length, size) = link.header()?;
                header_bytes += size;
                bytes.extend(link.take(length + 2)?);
            }
            check(&bytes, false);
            *offset += header_bytes + bytes.len();
        }
    }
}
