//! Runs standalone servers with `name-index`, and switches it off and on among the other steps and faults.
//!
//! The model checks `KEYS` within transactions, and each inspection compares the index with the records.
//!
//! **Invariant:** once faults stop, the index becomes ready on every node and lists exactly its keys. **Tripped by**
//! `cmd_name_outlives_key` and `cmd_load_keeps_name_index`.

use super::case::{Action, FOLLOWER, Flag, MASTER, Op, Round, Talk, Workload};
use super::client::{Client, field};
use super::production::insert;
use aidb_sim::base::chooser::Salted;
use aidb_sim::roll;
use std::collections::BTreeSet;
use std::ops::Range;

const FLAG: &str = "name-index yes";
/// The moduli and remainders that select about a quarter of the seeds.
const TURNS: [(u64, Range<u64>); 4] = [(42, 10..11), (43, 20..21), (51, 22..23), (267, 167..227)];

/// Enables the index, if it is the turn of `seed` and the workload allows it.
pub(super) fn stage(workload: &mut Workload, seed: u64) {
    let is_ruled_out = workload.topology.is_cluster() || workload.flags.iter().any(|flag| flag.text == "engine memory");
    if is_ruled_out || !TURNS.iter().any(|(modulus, remainders)| remainders.contains(&(seed % modulus))) {
        return;
    }
    workload.flags.push(Flag::for_all(FLAG));

    let mut random = Salted::new(roll(seed, "name index", 0));
    for _ in 0..4 {
        let action = if random.one_in(2) { rebuild(&mut random) } else { list_keys() };
        let op = Op { pause_ms: random.below(2000) as u32, node: random.pick(&[MASTER, MASTER, FOLLOWER]), action };
        let at = random.below(workload.steps.len() as u64 + 1) as usize;
        insert(workload, at, op);
    }
}

fn rebuild(random: &mut Salted) -> Action {
    let switch = |value| Box::new(Action::Send(vec![format!("CONFIG SET name-index {value}")]));
    Action::Beside(switch("no"), random.pick(&[50, 150, 500]), switch("yes"))
}

/// Lists every initial in a transaction that has uncommitted changes.
fn list_keys() -> Action {
    let mut requests = ["set name:old 1", "multi", "rename name:old name:new"].map(str::to_owned).to_vec();
    requests.extend(('a'..='{').map(|initial| format!("keys {initial}*")));
    requests.push("exec".to_owned());
    Action::Talk(Talk { key: None, rounds: vec![Round { connection: 0, requests, waits: true, pause_ms: 0 }] })
}

impl Client {
    /// Waits for each node's index, and compares it with the records.
    pub(super) fn check_name_index(&mut self) {
        if !self.shared.workload().has_flag(FLAG) {
            return;
        }
        for node in self.shared.members() {
            self.configure(node, FLAG);
            self.retry_until_ok(|client| {
                let info = client.ask_node(node, "INFO disk").text().unwrap_or_default();
                // The build waits for space, which a cache that cannot evict never gets.
                let is_done =
                    field(&info, "aidb_name_index") == "ready" || field(&info, "aidb_disk_nearly_full") == "1";
                if is_done { Ok(()) } else { Err(format!("the name index is never ready; node {node}")) }
            });
            self.retry_until_ok_as(|client| client.inspect(node));
        }
    }

    /// Returns the prefixes by which to scan `keys`, or none if the run has no index.
    pub(super) fn indexed_prefixes<'k>(&self, keys: impl Iterator<Item = &'k Vec<u8>>) -> BTreeSet<String> {
        if !self.shared.workload().has_flag(FLAG) {
            return BTreeSet::new();
        }
        let initials = keys.filter_map(|key| key.first()).filter(|byte| byte.is_ascii_alphanumeric() || **byte == b'{');
        initials.map(|byte| char::from(*byte).to_string()).collect()
    }
}
