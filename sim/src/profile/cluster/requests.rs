//! Converts a workload with membership changes or backups into flags and steps for complete servers.

use super::case::{ChangeKind, Op, Step, Workload};
use crate::profile::node::case::{self as node, Action, Form, Stop};
use crate::profile::steps;

/// The lower limit of the server for the sizes of memtable and log.
const MEMTABLE_BYTES_MIN: usize = 64 << 10;
const LOG_BYTES_MIN: u64 = 1 << 20;

pub(in crate::profile) fn of(workload: &Workload) -> node::Workload {
    let flags = [
        format!("memtable-bytes {}", workload.memtable_bytes.max(MEMTABLE_BYTES_MIN)),
        format!("cluster-log-bytes {}", workload.log_bytes.max(LOG_BYTES_MIN)),
    ];
    let request = |step: &Step| match step {
        Step::Client { id, client, op: Op { pause_ms, key, calls } } => {
            let action = Action::Calls(*key, calls.clone(), Form::Transaction);
            steps::Step::Client { id: *id, client: *client, op: node::Op { pause_ms: *pause_ms, node: 1, action } }
        }
        Step::Reopen(end) => steps::Step::Reopen(*end),
    };

    let changes = workload.changes.iter().flat_map(|change| {
        let pauses = [change.pause_ms].into_iter().chain(std::iter::repeat(0));
        pauses.zip(operations(change.kind)).map(|(pause_ms, (node, action))| (0, node::Op { pause_ms, node, action }))
    });
    let saves = workload
        .saves
        .iter()
        .map(|save| (1, node::Op { pause_ms: save.pause_ms, node: 1, action: Action::Save(false) }));

    // The operators come after the clients in the list, so that no client waits for them.
    let first = steps::Work::clients(workload);
    let operations = (0..u32::MAX).rev().zip(changes.chain(saves));
    let operations = operations.map(|(id, (operator, op))| steps::Step::Client { id, client: first + operator, op });
    node::Workload {
        flags: flags.map(|text| node::Flag { node: None, text }).to_vec(),
        patience_ms: workload.patience_ms,
        away_ms_max: workload.away_ms_max,
        steps: workload.steps.iter().map(request).chain(operations).collect(),
        ..node::Workload::plain(node::Topology::Cluster { nodes: workload.nodes, groups: workload.groups })
    }
}

/// Returns the steps of an operator for a change, each with its node.
fn operations(change: ChangeKind) -> Vec<(u8, Action)> {
    let node = |which: u8| 1 + which % (node::FOLLOWER - 1);
    match change {
        ChangeKind::Join => vec![(1, Action::Join(false))],
        ChangeKind::Forget(which) => vec![(1, Action::Forget(node(which), false))],
        ChangeKind::Die(which) => vec![
            (1, Action::Join(false)),
            (node(which), Action::Stop(Stop::PowerLoss, None)),
            (1, Action::Forget(node(which), true)),
        ],
        ChangeKind::Copies(copies) => vec![(1, Action::Send(vec![format!("CONFIG SET cluster-copies {copies}")]))],
    }
}
