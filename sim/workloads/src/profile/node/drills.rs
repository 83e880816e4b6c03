//! Drills: operations that may fail while faults are active, but must succeed once they have stopped.
//!
//! A standalone server runs one drill. A cluster runs them all, because it gets fewer seeds.

use super::case::MASTER;
use super::client::{Client, command, count_field, field};
use super::disks::SECOND;
use super::settings;
use super::shared::world;
use super::supervisor::setting;
use crate::check::redis::reply::Reply;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::{Simulated, roll};

/// An operation that must succeed once faults have stopped.
#[derive(Clone, Copy)]
enum Drill {
    Save,
    Rewrite,
    Setting,
    IdleTime,
    LuaLibraries,
}

const DRILLS: [Drill; 5] = [Drill::Save, Drill::Rewrite, Drill::Setting, Drill::IdleTime, Drill::LuaLibraries];

/// Round-trips a nested value through cmsgpack and cjson, and returns the leaves of each result.
const ROUND_TRIP_SCRIPT: &str = "local value = {1, 'a', {2, 3}, {name = -4.5}} \
    local function leaves(copy) return copy[1] .. copy[2] .. copy[3][2] .. copy[4].name end \
    return {leaves(cmsgpack.unpack(cmsgpack.pack(value))), leaves(cjson.decode(cjson.encode(value)))}";
const EXPECTED_LEAVES: &str = "1a3-4.5";

impl Client {
    /// Runs this seed's drills on a random node.
    pub(super) fn drill(&mut self) {
        let mut random = Salted::new(roll(world().seed(), "drill", 0));
        let node = random.pick(&self.shared.members());
        let drills = if self.shared.topology().is_cluster() { DRILLS.to_vec() } else { vec![random.pick(&DRILLS)] };

        for drill in drills {
            match drill {
                Drill::Save => self.retry_until_ok(|client| client.save(node, false)),
                Drill::Rewrite => self.check_aof_rewrite(node),
                Drill::Setting => {
                    let generated = settings::generate(&mut random);
                    let name = generated.split(' ').next().unwrap_or_default();
                    self.retry_until_ok(|client| client.reapply_setting(node, name));
                }
                Drill::IdleTime => self.check_idle_time(),
                Drill::LuaLibraries => self.check_round_trips(),
            }
        }
    }

    /// Checks that `BGREWRITEAOF` triggers a rewrite, if the node has an AOF.
    fn check_aof_rewrite(&mut self, node: u8) {
        let before = self.ask_node(node, "INFO persistence").text().unwrap_or_default();
        if setting(&self.shared, node, "engine") != "memory" || field(&before, "aof_enabled") != "1" {
            return;
        }

        self.retry_until_ok(|client| {
            let outcome = client.ask_node(node, "BGREWRITEAOF");
            let after = client.ask_node(node, "INFO persistence").text().unwrap_or_default();
            if count_field(&after, "aof_rewrites") > count_field(&before, "aof_rewrites") {
                return Ok(());
            }
            Err(format!("the AOF rewrite did not start; node {node}, {outcome:?}"))
        });
    }

    /// Checks that `CONFIG SET` accepts the value that `CONFIG GET` reports.
    fn reapply_setting(&mut self, node: u8, name: &str) -> Result<(), String> {
        let current = self.ask_node(node, format!("CONFIG GET {name}")).reply().unwrap_or(Reply::Null);
        let Some(value) = current.elements().get(1).and_then(Reply::bytes) else {
            return Err(format!("CONFIG GET omits a setting; {name} on node {node}"));
        };

        let request = ["CONFIG", "SET", name, &String::from_utf8_lossy(value)].map(str::to_owned).to_vec();
        let outcome = self.send(self.own_port(node), &[request]).remove(0);
        if outcome.is_done() {
            return Ok(());
        }
        Err(format!("CONFIG SET rejected a setting's current value; {name} on node {node}, {outcome:?}"))
    }

    /// Checks that a read resets a key's idle time.
    fn check_idle_time(&mut self) {
        let master = self.shared.pick(MASTER);
        self.route_one(master, command("SET drill 1"));
        self.env.sleep(3 * SECOND);

        let mut outcomes = self.route(master, &["GET drill", "OBJECT IDLETIME drill"].map(command));
        // LFU policies do not track idle time.
        let Some(Reply::Integer(seconds)) = outcomes.remove(1).reply() else { return };
        if count("a read ends the idle time of a key", outcomes[0].is_done()) && seconds > 1 {
            self.env.violation("wrong-reply", format!("a read did not reset a key's idle time; idle for {seconds} s"));
        }
    }

    fn check_round_trips(&mut self) {
        let request = ["EVAL", ROUND_TRIP_SCRIPT, "1", "drill"].map(str::to_owned).to_vec();
        self.retry_until_ok(|client| {
            let outcome = client.route_one(client.shared.pick(MASTER), request.clone());
            if outcome.clone().reply() == Some(Reply::bulks([EXPECTED_LEAVES; 2])) {
                return Ok(());
            }
            Err(format!("a value did not round-trip through cmsgpack and cjson; {outcome:?}"))
        });
    }
}
