//! Audits what a server reports about itself, and whether its settings take effect.
//!
//! While clients and faults are active, nobody knows the right value for a gauge or counter. The audits therefore run
//! last, as the servers' only clients, on whatever data, settings and history the run has left behind.
//!
//! | file | checks |
//! |---|---|
//! | `connections.rs` | `CLIENT`, `PUBSUB` and the client gauges, against a model of each connection |
//! | `counters.rs` | counters, `MONITOR`, the command and ACL logs, and keyspace events, against the requests sent |
//! | `status.rs` | `INFO`, `CLUSTER`, the health probes and `/metrics`, against the model and the disk |
//! | `limits.rs` | each limit rejects work while it is exceeded, and only then |
//! | `administration.rs` | settings, users and scripts read back as they were written |
//! | `transactions.rs` | a running transaction keeps its permissions and scripts |
//! | `passwords.rs` | a changed `requirepass` replaces the password in saved or shared users |
//! | `forgotten_settings.rs` | a server refuses to start with the other engine, or without its password |
//! | `probe.rs` | the connection that audits use |

mod administration;
mod connections;
mod counters;
mod forgotten_settings;
mod limits;
mod passwords;
mod probe;
mod status;
mod transactions;

use super::backups::HTTP_FLAG;
use super::case::{MASTER, Topology};
use super::client::Client;
use super::healing::RECOVERY_TIMEOUT_MS;
use super::shared::{now_ns, ns_after, world};
use super::supervisor::{PORT, setting};
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::exemptions::{DISK, Nodes, count, is_exempt, since};
use aidb_sim::{Simulated, roll};
use probe::AuditProbe;
use std::fmt::Debug;
use std::time::Duration;

/// An error describes what the server got wrong.
type AuditResult<T = ()> = Result<T, String>;

/// A rule, the topologies in which it applies, and its check.
type AuditRule = (&'static str, fn(Topology) -> bool, fn(&mut Audit<'_>) -> AuditResult);

pub(super) const AUDITS: [AuditRule; 12] = [
    ("a node reports its keys, role and health", |_| true, status::check_nodes),
    ("a server reports its saves and compactions", is_single, status::check_jobs),
    (
        "connections are reported as they are",
        |topology| is_single(topology) || topology.has_one_group(),
        connections::check,
    ),
    ("counters and logs match the requests", is_single, counters::check_requests),
    ("keyspace events follow their setting", is_single, counters::check_events),
    ("metrics agree with INFO", |_| true, status::check_metrics),
    ("a limit applies exactly while it is exceeded", is_single, limits::check),
    ("users survive being listed and reloaded", is_single, administration::check_users),
    ("a script stays cached until a flush", is_single, administration::check_scripts),
    ("commands without arguments succeed", is_single, administration::check_bare_commands),
    ("CONFIG SET changes all of its settings or none", is_single, administration::check_settings),
    ("a running transaction is not affected by other clients", |_| true, transactions::check),
];

/// Overrides the generated settings that would close an audit's connections or reject its writes.
const NEUTRAL_SETTINGS: &str = "timeout 0 maxmemory 0 maxdisk 0 busy-reply-threshold 5000";

fn is_single(topology: Topology) -> bool {
    topology == Topology::Single
}

/// The state of one audit.
pub(super) struct Audit<'c> {
    client: &'c mut Client,
    random: Salted,
    /// The master or a leader, and a connection to it that has all permissions.
    node: u8,
    operator: AuditProbe,
}

impl Client {
    /// Returns whether all nodes are alive and have working disks.
    fn can_audit(&self) -> bool {
        let lacks_node = self.shared.topology().is_cluster() && self.shared.workload().last_blow.is_some();
        !lacks_node && !is_exempt(DISK, Nodes::All, since(now_ns()))
    }

    /// Runs a random subset of the audits.
    pub(super) fn audit(&mut self) {
        let topology = self.shared.topology();
        if !self.can_audit() {
            return;
        }

        world().tcp.borrow_mut().segment_bytes_max = None;
        let mut random = Salted::new(roll(world().seed(), "audit", 0));
        for (rule, applies_in, check) in AUDITS {
            // Clusters get fewer seeds, so they run all of their audits.
            if !applies_in(topology) || !(topology.is_cluster() || random.one_in(3)) {
                continue;
            }

            let elections = self.shared.with(|state| state.elections);
            let result = Audit::begin(self, random.bits()).and_then(|mut audit| check(&mut audit));
            let has_same_leaders = self.shared.with(|state| state.elections) == elections;
            if count(rule, has_same_leaders)
                && let Err(reason) = result
            {
                self.env.violation("wrong-report", format!("{reason}; rule: {rule}"));
            }
        }
    }
}

impl<'c> Audit<'c> {
    fn begin(client: &'c mut Client, seed: u64) -> AuditResult<Audit<'c>> {
        client.retry_until_ok(Client::health);
        for node in client.shared.members() {
            client.configure(node, &format!("{NEUTRAL_SETTINGS} {HTTP_FLAG}"));
        }

        let node = client.shared.pick(MASTER);
        let mut operator = AuditProbe::open((node, PORT))?;
        operator.run("client kill not-type replica")?;
        Ok(Audit { client, random: Salted::new(seed), node, operator })
    }

    fn connect(&self) -> AuditResult<AuditProbe> {
        AuditProbe::open((self.node, PORT))
    }

    fn set(&mut self, name: &str, value: &str) -> AuditResult {
        self.client.shared.with(|state| state.model.note_setting(self.node, name, value));
        self.operator.expect(&format!("config set {name} {}", value.replace(' ', "\t")), "OK")
    }

    fn is_in_memory(&self) -> bool {
        setting(&self.client.shared, self.node, "engine") == "memory"
    }

    /// Retries a check of state that the server updates in the background.
    fn eventually(&mut self, mut check: impl FnMut(&mut Self) -> AuditResult) -> AuditResult {
        let give_up_ns = ns_after(RECOVERY_TIMEOUT_MS);
        let mut pause = Duration::from_millis(5);
        loop {
            match check(self) {
                Err(_) if now_ns() < give_up_ns => self.client.env.sleep(pause),
                result => return result,
            }
            pause = (2 * pause).min(Duration::from_millis(730));
        }
    }

    fn expect_probe(&self, node: u8, path: &str, passes: bool) -> AuditResult {
        let response = self.client.http_get(node, path);
        let status = response.split(' ').nth(1).unwrap_or_default();
        expect_equal(path, status, if passes { "200" } else { "503" })
            .map_err(|reason| format!("{reason}: {}", response.lines().last().unwrap_or_default()))
    }
}

fn expect_equal<T: PartialEq + Debug>(what: &str, found: T, expected: T) -> AuditResult {
    if found == expected { Ok(()) } else { Err(format!("{what} is wrong; it is {found:?}, expected {expected:?}")) }
}

fn expect_field(info: &str, name: &str, expected: impl ToString) -> AuditResult {
    expect_equal(name, super::client::field(info, name), &expected.to_string())
}

fn expect_within(what: &str, found: u64, expected: impl std::ops::RangeBounds<u64> + Debug) -> AuditResult {
    if expected.contains(&found) {
        Ok(())
    } else {
        Err(format!("{what} is wrong; it is {found}, expected {expected:?}"))
    }
}

/// Returns a value from a list such as `id=7 db=0` or `keys=1,expires=0`, or an empty string if it is missing.
fn attribute<'l>(list: &'l str, name: &str) -> &'l str {
    list.split([' ', ',']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}
