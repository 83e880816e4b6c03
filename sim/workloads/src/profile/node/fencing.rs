//! Disconnects a client with `CLIENT KILL` while one of its writes is in flight.
//!
//! **Invariant:** after the reply to `CLIENT KILL`, the killed client changes nothing. **Tripped by**
//! `server_killed_client_goes_on`.

use super::case::{Action, Obstacle};
use super::client::{Client, Connection, command, deadline, encode};
use super::shared::Shared;
use super::supervisor::PORT;
use crate::check::redis::reply::Reply;
use crate::check::server::CheckResult;
use crate::profile::steps::StepId;
use aidb_redis::command::db::{Class, ObservedCommit};
use aidb_sim::base::chooser::Salted;
use std::time::Duration;

/// How long to wait for a request to reach the server.
const DELIVERY_DELAY: Duration = Duration::from_millis(30);
/// Pipeline length, chosen to exceed one server batch.
const PIPELINE_LEN: usize = 100;

/// Generates a fencing step. Clusters never filter by ID, because client IDs overlap between nodes and a new leader
/// would kill the wrong client.
pub(super) fn generate(random: &mut Salted, is_cluster: bool) -> Action {
    let obstacle =
        random.pick(&[Obstacle::Locks, Obstacle::Locks, Obstacle::Pause, Obstacle::EmptyList, Obstacle::Pipeline]);
    let filters: &[&str] = if is_cluster { &["addr", "name"] } else { &["addr", "name", "id"] };
    Action::Fence(obstacle, random.pick(filters).to_owned())
}

/// Checks a batch submitted to the store on `node`.
pub(super) fn check_commit(shared: &Shared, node: u8, commit: &ObservedCommit<'_>) -> CheckResult {
    // At startup, the server replays the AOF at time 0, including writes made before the kill.
    let is_replayed = commit.now_ms == 0;
    if commit.is_relayed || is_replayed || !commit.has_changes {
        return Ok(());
    }

    for change in commit.plan.changes().filter(|change| change.modifies && change.class != Class::Evicted) {
        if shared.node(node, |node_state| node_state.fenced_keys.iter().any(|key| key.as_bytes() == change.key)) {
            return Err(("wrong-rights", format!("a killed client committed a write; {}", change.key.escape_ascii())));
        }
    }
    Ok(())
}

/// Sends requests whose replies the model does not check.
fn send(connection: &Connection, requests: &[&str], deadline_ns: u64) -> Option<()> {
    let commands: Vec<_> = requests.iter().map(command).collect();
    connection.write_bytes(&encode(&commands), deadline_ns).ok()
}

/// Sets the connection's name and returns the value that selects it with the given `CLIENT KILL` filter.
fn identify(connection: &mut Connection, name: &str, filter: &str, deadline_ns: u64) -> Option<String> {
    send(connection, &[&format!("CLIENT SETNAME {name}"), "CLIENT INFO"], deadline_ns)?;
    connection.read(deadline_ns).ok()?;

    let reply = connection.read(deadline_ns).ok()?;
    let info = String::from_utf8_lossy(reply.bytes()?);
    let value = info.split(' ').find_map(|pair| pair.strip_prefix(filter)?.strip_prefix('='))?;
    Some(value.to_owned())
}

impl Client {
    /// Kills a client using `filter` while `obstacle` delays its write. Returns `None` if a connection fails.
    pub(super) fn fence(&mut self, (step, node): (StepId, u8), obstacle: Obstacle, filter: &str) -> Option<()> {
        // Only the victim writes to `key`. The `gate` key is used to delay that write.
        let key = format!("{{fence}}victim{step}");
        let gate = format!("{{fence}}gate{step}");
        self.route_one(node, command(format!("DEL {gate}"))).reply()?;

        let node = self.last_node;
        let deadline_ns = deadline(self.patience_ms + 1000);
        let mut victim = Connection::open((node, PORT), deadline_ns).ok()?;
        let mut killer = Connection::open((node, PORT), deadline_ns).ok()?;
        let blocker = Connection::open((node, PORT), deadline_ns).ok()?;
        let value = identify(&mut victim, &format!("victim{step}"), filter, deadline_ns)?;

        match obstacle {
            Obstacle::Locks => {
                send(&blocker, &["MULTI", &format!("GET {gate}"), "DEBUG SLEEP 0.2", "EXEC"], deadline_ns)?
            }
            Obstacle::Pause => send(&blocker, &["CLIENT PAUSE 200 WRITE"], deadline_ns)?,
            Obstacle::EmptyList | Obstacle::Pipeline => {}
        }
        self.env.sleep(DELIVERY_DELAY);

        let write = match obstacle {
            Obstacle::Locks | Obstacle::Pause => format!("mset {gate} 1 {key} 1"),
            Obstacle::EmptyList => format!("blmove {gate} {key} LEFT LEFT 1"),
            Obstacle::Pipeline => format!("incr {key}"),
        };
        if obstacle == Obstacle::Pipeline {
            send(&victim, &[write.as_str(); PIPELINE_LEN], deadline_ns)?;
        } else {
            send(&victim, &[&write], deadline_ns)?;
            self.env.sleep(DELIVERY_DELAY);
        }

        self.tell(node, || format!("kills the client with {filter} {value}, which has sent {write}"));
        self.shared.with(|state| state.model.note_kill(victim.port()));
        send(&killer, &[&format!("CLIENT KILL {filter} {value}")], deadline_ns)?;
        if killer.read(deadline_ns).ok()? == Reply::Integer(1) {
            self.shared.node(node, |node_state| node_state.fenced_keys.push(key));
        }

        // Wait for the lock or pause to end, or push the element that would wake `BLMOVE`.
        self.route_one(node, command(format!("lpush {gate} 1")));
        Some(())
    }
}
