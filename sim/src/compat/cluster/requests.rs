//! Converts a workload with membership changes or backups into flags and steps for complete servers.

use super::case::{ChangeKind, Op, Step, Workload};
use crate::profile::node::case::{self as node, Action, Form, Stop};
use crate::profile::steps;

/// The smallest memtable and log sizes that the server accepts.
const MEMTABLE_BYTES_MIN: usize = 64 << 10;
const LOG_BYTES_MIN: u64 = 1 << 20;

pub(in crate::compat) fn of(workload: &Workload) -> node::Workload {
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

    // List the operator steps after the client steps, so that no client waits for them.
    let first_operator = steps::Work::clients(workload);
    let operations = (0..u32::MAX).rev().zip(changes.chain(saves));
    let operations =
        operations.map(|(id, (operator, op))| steps::Step::Client { id, client: first_operator + operator, op });
    node::Workload {
        flags: flags.map(|text| node::Flag { node: None, text }).to_vec(),
        patience_ms: workload.patience_ms,
        away_ms_max: workload.away_ms_max,
        steps: workload.steps.iter().map(request).chain(operations).collect(),
        ..node::Workload::plain(node::Topology::Cluster { nodes: workload.nodes, groups: workload.groups })
    }
}

/// Returns the operator actions that carry out `change`, each with its target node.
fn operations(change: ChangeKind) -> Vec<(u8, Action)> {
    let node = |index: u8| 1 + index % (node::FOLLOWER - 1);
    match change {
        ChangeKind::Join => vec![(1, Action::Join(false))],
        ChangeKind::Forget(index) => vec![(1, Action::Forget(node(index), false))],
        ChangeKind::Die(index) => vec![
            (1, Action::Join(false)),
            (node(index), Action::Stop(Stop::PowerLoss, None)),
            (1, Action::Forget(node(index), true)),
        ],
        ChangeKind::Copies(copies) => vec![(1, Action::Send(vec![format!("CONFIG SET cluster-copies {copies}")]))],
    }
}
