//! Builds a master and its replicas from a seed: few keys, commands that show when they run twice, and a random subset of faults.

use super::case::{Action, DATABASES, End, LARGE_BYTES, NODES, Op, Roles, Settings, Step, Storage, Workload};
use crate::chooser::Salted;
use crate::{FaultConfig, Rate, Schedule, WorldConfig};
use std::collections::BTreeSet;

/// A run with more steps counts as a livelock.
const STEPS_MAX: u64 = 20_000_000;
/// The longest stall of a disk.
const STALL_NS_MAX: u64 = 1_000_000_000;

/// Requests that write. `#` stands for the number of the step.
const WRITES: &[&str] = &[
    "INCR count",
    "INCR count",
    "APPEND text #",
    "RPUSH list #",
    "LPOP list",
    "SADD set # A#",
    "SPOP set",
    "SET due 1 PX 3",
    "SET due 1 PX 150",
    "INCR due",
    "PERSIST due",
    "PEXPIRE text 40",
    "HINCRBY hash field 1",
    "HPEXPIRE hash 60 FIELDS 1 field",
    "DEL text list",
];
/// Requests for any node. A replica refuses the last one.
const READS: &[&str] = &["GET due", "STRLEN text", "HGET hash field", "INCR count"];

fn one_of<T: Copy>(random: &mut Salted, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// Builds the workload of `seed`.
pub(super) fn workload(seed: u64) -> Workload {
    let random = &mut Salted::new(seed ^ 0x0072_6570_6c69_6361);
    let (clients, pause_ms_max) = (one_of(random, &[1, 2, 3]), one_of(random, &[3, 20, 100]));
    // Writes, pairs, reads, flushes, libraries, messages; syncs, rewrites, breaks, crashes, new roles.
    let mut kinds = [50, 10, 12, 1, 2, 3, 3, 3, 0, 0, 0];
    kinds[8..].fill_with(|| one_of(random, &[0, 2, 5]));
    let mut steps = Vec::new();
    for id in 0..20 + random.below(80) as u32 {
        if random.below(150) == 0 {
            steps.push(Step::Reopen(End { power_loss: random.below(2) == 0 }));
        }
        let kind = random.weighted(&kinds);
        let node = (kind == 2 || kind >= 6).then(|| 1 + random.below(NODES.into()) as u8);
        let pause_ms = if random.below(3) == 0 { 0 } else { random.below(pause_ms_max) as u32 };
        let op = Op { pause_ms, node, action: action(random, kind, id) };
        steps.push(Step::Client { id, client: random.below(clients) as u8, op });
    }
    Workload {
        nodes: std::array::from_fn(|_| settings(random)),
        roles: roles(random),
        memtable_bytes: one_of(random, &[4 << 10, 1 << 20]),
        frame_bytes_max: one_of(random, &[30, 200, u32::MAX]),
        feed_pause_ms_max: one_of(random, &[0, 0, 10, 100]),
        away_ms_max: one_of(random, &[5, 50, 400]),
        steps,
    }
}

fn action(random: &mut Salted, kind: usize, id: u32) -> Action {
    let db = random.below(DATABASES as u64) as u8;
    let batch = |db, requests: &[&str], is_transaction| {
        let requests = requests.iter().map(|request| request.replace('#', &id.to_string())).collect();
        Action::Batch { db, requests, is_transaction }
    };
    match kind {
        0 => {
            let requests: Vec<&str> = (0..one_of(random, &[1, 1, 3])).map(|_| one_of(random, WRITES)).collect();
            batch(db, &requests, random.below(2) == 0)
        }
        1 => batch(0, &["INCR left", "INCR right"], true),
        2 => batch(db, &[one_of(random, READS)], false),
        3 => batch(db, &[one_of(random, &["FLUSHDB", "FLUSHALL"])], false),
        4 => Action::Library(id),
        5 => Action::Publish,
        6 => Action::Sync,
        7 => Action::Rewrite,
        8 => Action::Break,
        9 => Action::Crash(End { power_loss: random.below(2) == 0 }),
        _ => Action::Arrange(roles(random)),
    }
}

fn roles(random: &mut Salted) -> Roles {
    let order = one_of(random, &[[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]]);
    Roles { order, is_chain: random.below(4) > 0 }
}

fn settings(random: &mut Salted) -> Settings {
    Settings {
        storage: if random.below(2) == 0 { Storage::Engine } else { Storage::Log { snapshot: random.below(2) == 0 } },
        backlog_bytes: one_of(random, &[1, 200, LARGE_BYTES]),
        backlog_disk_bytes: one_of(random, &[0, 0, 1, LARGE_BYTES, LARGE_BYTES]),
        lag_bytes_max: one_of(random, &[0, 0, 300]),
        syncs_always: random.below(4) == 0,
    }
}

/// Builds the world of `seed`, with these planted bugs.
pub(super) fn world(seed: u64, planted: &BTreeSet<String>) -> WorldConfig {
    let random = &mut Salted::new(seed ^ 0x0000_006c_696e_6b73);
    let mut faults = FaultConfig::survivable(seed);
    faults.stall_ns_max = faults.stall_ns_max.min(STALL_NS_MAX);
    faults.frame_latency_ns_max = one_of(random, &[100_000, 2_000_000, 10_000_000]);
    // An append-only file has no checksums, so its disk keeps a prefix of the appended bytes.
    faults.grows_in_order = true;
    if faults.crash != Rate(0) {
        let mut some = |rates: &[u32]| Rate::one_in(one_of(random, rates));
        faults.crash = some(&[0, 150, 400, 1500]);
        faults.frame_lost = some(&[0, 0, 30, 200]);
        (faults.frame_late, faults.cut, faults.slow) = (some(&[0, 20]), some(&[0, 0, 4]), some(&[0, 0, 4]));
        (faults.pause, faults.clock) = (some(&[0, 3]), some(&[0, 1, 3]));
        (faults.frame_late_ns_max, faults.pause_ns_max, faults.cut_seconds_max) = (100_000_000, 1_000_000_000, 1);
        faults.outage_percent = one_of(random, &[0, 10, 100]);
    }
    let schedule = one_of(random, &[None, Some(2), Some(10)]).map(|one_in| Schedule::Random { one_in });
    let world = WorldConfig { seed, faults, planted: planted.clone(), steps_max: STEPS_MAX, ..WorldConfig::default() };
    WorldConfig { schedule: schedule.unwrap_or(world.schedule.clone()), ..world }
}
