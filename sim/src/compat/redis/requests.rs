//! Converts a data-command workload into flags and steps for a complete server.

use super::case::{Op, Step, Storage, Workload, words};
use crate::profile::node::case::{self as node, Action, Round, Talk};

/// The smallest memtable size that the server accepts.
const MEMTABLE_BYTES_MIN: usize = 64 << 10;
/// How long a blocked client waits before disconnecting.
const TIMEOUT_MS: u32 = 1000;

pub(in crate::compat) fn of(workload: &Workload) -> node::Workload {
    let step = |step: &Step| match step {
        Step::Client { id, client, op } => node::Step::Client { id: *id, client: *client, op: operation(op) },
        Step::Reopen(end) => node::Step::Reopen(*end),
    };
    node::Workload {
        flags: flags(workload).into_iter().map(|text| node::Flag { node: None, text }).collect(),
        patience_ms: TIMEOUT_MS,
        last_blow: Some(1),
        steps: workload.steps.iter().map(step).collect(),
        ..node::Workload::plain(node::Topology::Single)
    }
}

fn flags(workload: &Workload) -> Vec<String> {
    match workload.storage {
        Storage::Engine => vec![format!("memtable-bytes {}", workload.options.memtable_bytes.max(MEMTABLE_BYTES_MIN))],
        Storage::Log { snapshot } => {
            let preamble = format!("aof-use-rdb-preamble {}", if snapshot { "yes" } else { "no" });
            ["engine memory", "appendonly yes", "save ", &preamble].map(str::to_owned).to_vec()
        }
        Storage::Snapshots => vec!["engine memory".to_owned()],
    }
}

fn operation(op: &Op) -> node::Op {
    let send = |request: &str| Action::Send(vec![request.to_owned()]);
    let after = |pause_ms, action| node::Op { pause_ms, node: 1, action };
    match op {
        Op::Batch { db, commands, sync } => {
            let mut requests: Vec<String> = commands.iter().map(|line| request(line)).collect();
            if *sync {
                requests.push("waitaof 1 0 100".to_owned());
            }
            after(0, session(*db, vec![round(0, requests)]))
        }
        Op::Exec { db, watch, pause_us, commands } => {
            let mut requests = vec!["multi".to_owned()];
            requests.extend(commands.iter().map(|line| request(line)));
            requests.push("exec".to_owned());
            let watch = round(0, vec![format!("watch {}", watch.join(" "))]);
            after(0, session(*db, vec![watch, round(pause_us / 1000, requests)]))
        }
        Op::Wait { db, command, .. } => after(0, Action::Send(vec![format!("select {db}"), request(command)])),
        Op::Save => after(0, Action::Save(false)),
        Op::Reload => after(0, Action::Reload(false)),
        Op::Rewrite => after(0, send("BGREWRITEAOF")),
        Op::Sync => after(0, send("WAITAOF 1 0 100")),
        Op::Clock { ms } if *ms >= 1000 => after(0, Action::StepClock((ms / 1000) as i32)),
        Op::Clock { ms } => after(*ms, Action::Inspect),
        Op::Sleep { us } => after(us / 1000, Action::Inspect),
        // The server runs these automatically in the background.
        Op::Maintain { .. } | Op::Flush | Op::Compact => after(0, Action::Inspect),
    }
}

fn session(db: u8, mut rounds: Vec<Round>) -> Action {
    rounds.insert(0, round(0, vec![format!("select {db}")]));
    Action::Talk(Talk { key: None, rounds })
}

fn round(pause_ms: u32, requests: Vec<String>) -> Round {
    Round { connection: 0, requests, waits: true, pause_ms }
}

/// Expands the shorthands in a command line.
fn request(line: &str) -> String {
    String::from_utf8_lossy(&words(line).join(&b' ')).into_owned()
}
