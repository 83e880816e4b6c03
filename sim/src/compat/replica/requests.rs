//! Converts a replication workload into flags and steps for complete servers.

use super::case::{Action, NODES, Op, Roles, Settings, Step, Storage, Workload};
use crate::profile::engine::case::End;
use crate::profile::node::case as node;
use crate::profile::steps;

pub(in crate::compat) fn of(workload: &Workload) -> node::Workload {
    let memtable = node::Flag { node: None, text: format!("memtable-bytes {}", workload.memtable_bytes.max(64 << 10)) };
    let node_flags = (1..).zip(workload.nodes).flat_map(|(number, settings)| {
        flags(settings).into_iter().map(move |text| node::Flag { node: Some(number), text })
    });
    let first = Op { pause_ms: 0, node: None, action: Action::Arrange(workload.roles) };
    let first = Step::Client { id: u32::MAX, client: 0, op: first };
    let step = |step: &Step| match step {
        Step::Client { id, client, op } => {
            let op =
                node::Op { pause_ms: op.pause_ms, node: op.node.unwrap_or(node::MASTER), action: action(&op.action) };
            steps::Step::Client { id: *id, client: *client, op }
        }
        Step::Reopen(end) => steps::Step::Reopen(End { close: false, power_loss: end.power_loss }),
    };

    node::Workload {
        flags: node_flags.chain([memtable]).collect(),
        segment_bytes_max: Some(workload.frame_bytes_max),
        patience_ms: 1000,
        away_ms_max: workload.away_ms_max,
        last_blow: Some(1),
        steps: [&first].into_iter().chain(&workload.steps).map(step).collect(),
        ..node::Workload::plain(node::Topology::Replicas(NODES))
    }
}

fn flags(settings: Settings) -> Vec<String> {
    let mut flags = vec![
        format!("repl-backlog-size {}", settings.backlog_bytes),
        format!("repl-backlog-disk-size {}", settings.backlog_disk_bytes),
        format!("client-output-buffer-limit replica {} 0 0", settings.lag_bytes_max),
        format!("appendfsync {}", if settings.syncs_always { "always" } else { "everysec" }),
        "repl-ping-replica-period 1".to_owned(),
        "repl-timeout 5".to_owned(),
    ];

    if let Storage::Log { snapshot } = settings.storage {
        let preamble = format!("aof-use-rdb-preamble {}", if snapshot { "yes" } else { "no" });
        flags.extend(["engine memory", "appendonly yes", "save ", &preamble].map(str::to_owned));
    }
    flags
}

fn action(action: &Action) -> node::Action {
    let send = |request: &str| node::Action::Send(vec![request.to_owned()]);
    match action {
        // Map these two batches to the `node` profile's equivalent actions, so that the write history checker covers
        // them.
        Action::Batch { requests, .. } if requests.iter().eq(["INCR left", "INCR right"]) => {
            node::Action::Extend(false)
        }
        Action::Batch { requests, .. } if requests.iter().eq(["STRLEN text"]) => node::Action::Trace,
        Action::Batch { db, requests, is_transaction } => {
            let if_transaction = |word: &str| is_transaction.then(|| word.to_owned());
            let requests =
                if_transaction("MULTI").into_iter().chain(requests.iter().cloned()).chain(if_transaction("EXEC"));
            node::Action::Send([format!("SELECT {db}")].into_iter().chain(requests).collect())
        }
        Action::Library(_) => node::Action::Change(node::Metadata::Library),
        Action::Publish => send("PUBLISH news text"),
        Action::Sync => send("WAITAOF 1 0 100"),
        Action::Rewrite => send("BGREWRITEAOF"),
        Action::Break => send("CLIENT KILL TYPE replica"),
        Action::Crash(end) => {
            node::Action::Stop(if end.power_loss { node::Stop::PowerLoss } else { node::Stop::Kill }, Some(0))
        }
        Action::Arrange(Roles { order, is_chain }) => node::Action::Arrange(order.to_vec(), *is_chain),
    }
}
