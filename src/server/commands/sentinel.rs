//! `SENTINEL`: lets Redis Sentinel clients discover the leader.
//!
//! Every node of a single-group cluster answers on its `cluster-sentinel-port`, reporting the leader as the master and
//! the other nodes as Sentinels. No read replicas are reported. Any master name refers to the cluster, which is listed
//! as [`SENTINEL_MASTER`].
//!
//! Clients subscribed to `+switch-master` on that port are notified of leader changes.

use super::{Command, Flow, SessionState};
use crate::Server;
use crate::clustering::view::{Peer, Report, SENTINEL_MASTER};
use aidb_redis::command::registry::tags::{NO_LEASE, tagged};
use aidb_redis::command::registry::{CLUSTER, Keys, LOADING, NOSCRIPT, STALE, help};

/// How long a node can be unresponsive before it is considered down, in milliseconds.
const DOWN_AFTER_MS: u64 = 2000;
const FLAGS: u32 = NOSCRIPT | LOADING | STALE;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    tagged(NO_LEASE, Command::container("sentinel", SUBCOMMANDS))
        .docs(CLUSTER, "2.8.4", "",
        "Lets Redis Sentinel clients discover the leader."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("sentinel|ckquorum", quorum, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.4", "O(nodes)", "Checks whether a majority of the voting nodes is up."),
    Command::new("sentinel|get-master-addr-by-name", address, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.4", "O(1)", "Returns the leader's address and port."),
    Command::new("sentinel|help", help_sentinel, "", Keys::NONE, FLAGS)
        .docs(CLUSTER, "6.2.0", "O(1)", "Lists the subcommands."),
    Command::new("sentinel|master", master, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.4", "O(nodes)", "Returns the leader's state."),
    Command::new("sentinel|masters", masters, "", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.4", "O(nodes)", "Returns the leader's state as a list of one."),
    Command::new("sentinel|myid", myid, "", Keys::NONE, FLAGS)
        .docs(CLUSTER, "6.2.0", "O(1)", "Returns this node's ID."),
    Command::new("sentinel|replicas", replicas, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "5.0.0", "O(1)", "Returns an empty list: there are no read replicas."),
    Command::new("sentinel|sentinels", sentinels, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.4", "O(nodes)", "Lists the other nodes."),
    Command::new("sentinel|slaves", replicas, "master-name", Keys::NONE, FLAGS)
        .docs(CLUSTER, "2.8.0", "O(1)", "Alias of SENTINEL REPLICAS."),
];

/// Returns the cluster state and the leader, if any. The command exists only on the node's administration port.
fn leader_and_report(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Option<(Option<Peer>, Report)> {
    let cluster = match &server.cluster {
        Some(cluster) if state.client.is_at_node() => cluster,
        _ => {
            state.out.error(SessionState::unknown_command(args));
            return None;
        }
    };
    let (leader, report) = cluster.master();
    Some((leader.map(|leader| report.nodes[leader].clone()), report))
}

fn help_sentinel(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn address(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match leader_and_report(server, state, args) {
        Some((Some(leader), _)) => {
            state.out.array(2);
            state.out.bulk(leader.sentinel_host().as_bytes());
            state.out.bulk(leader.port_for(state.client.has_tls()).to_string().as_bytes());
        }
        Some((None, _)) => state.out.null_array(),
        None => {}
    }
    Flow::Continue
}

/// Writes `fields` as a string map.
fn write_fields(state: &mut SessionState, fields: &[(&str, &str)]) {
    state.out.map(fields.len());
    for (name, value) in fields {
        state.out.bulk(name.as_bytes());
        state.out.bulk(value.as_bytes());
    }
}

fn write_master(state: &mut SessionState, (leader, report): &(Option<Peer>, Report)) {
    let unknown = Peer::default();
    let flags = if leader.is_some() { "master" } else { "master,s_down,o_down,disconnected" };
    let leader = leader.as_ref().unwrap_or(&unknown);
    let nodes = report.nodes.len();
    let down_after = DOWN_AFTER_MS.to_string();
    write_fields(
        state,
        &[
            ("name", SENTINEL_MASTER),
            ("ip", leader.sentinel_host()),
            ("port", &leader.port_for(state.client.has_tls()).to_string()),
            ("runid", &leader.name),
            ("flags", flags),
            ("link-pending-commands", "0"),
            ("link-refcount", "1"),
            ("last-ping-sent", "0"),
            ("last-ok-ping-reply", "0"),
            ("last-ping-reply", "0"),
            ("down-after-milliseconds", &down_after),
            ("info-refresh", "0"),
            ("role-reported", "master"),
            ("role-reported-time", "0"),
            ("config-epoch", &report.term.to_string()),
            ("num-slaves", "0"),
            ("num-other-sentinels", &(nodes - 1).to_string()),
            ("quorum", &(nodes / 2 + 1).to_string()),
            ("failover-timeout", &down_after),
            ("parallel-syncs", "1"),
        ],
    );
}

fn master(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if let Some(found) = leader_and_report(server, state, args) {
        write_master(state, &found);
    }
    Flow::Continue
}

fn masters(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if let Some(found) = leader_and_report(server, state, args) {
        state.out.array(1);
        write_master(state, &found);
    }
    Flow::Continue
}

fn replicas(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if leader_and_report(server, state, args).is_some() {
        state.out.array(0);
    }
    Flow::Continue
}

fn sentinels(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some((_, report)) = leader_and_report(server, state, args) else { return Flow::Continue };
    let others: Vec<&Peer> =
        report.nodes.iter().enumerate().filter(|(at, _)| *at != report.own).map(|(_, node)| node).collect();
    state.out.array(others.len());
    for node in others {
        let flags = if node.connected { "sentinel" } else { "sentinel,s_down,disconnected" };
        write_fields(
            state,
            &[
                ("name", &node.name),
                ("ip", node.sentinel_host()),
                ("port", &node.node_port.to_string()),
                ("runid", &node.name),
                ("flags", flags),
                ("link-pending-commands", "0"),
                ("link-refcount", "1"),
                ("last-ping-sent", "0"),
                ("last-ok-ping-reply", "0"),
                ("last-ping-reply", "0"),
                ("down-after-milliseconds", &DOWN_AFTER_MS.to_string()),
                ("last-hello-message", "0"),
                ("voted-leader", "?"),
                ("voted-leader-epoch", "0"),
            ],
        );
    }
    Flow::Continue
}

fn quorum(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some((_, report)) = leader_and_report(server, state, args) else { return Flow::Continue };
    let usable = report.nodes.iter().filter(|node| node.connected).count();
    if report.has_majority() {
        state.out.simple(&format!("OK {usable} usable Sentinels. Quorum and failover authorization can be reached"));
    } else {
        state
            .out
            .error(format!("NOQUORUM {usable} usable Sentinels. Not enough available Sentinels to reach the majority"));
    }
    Flow::Continue
}

fn myid(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if let Some((_, report)) = leader_and_report(server, state, args) {
        state.out.bulk(report.nodes[report.own].name.as_bytes());
    }
    Flow::Continue
}
