//! `CLUSTER`, `READONLY` and `READWRITE`.
//!
//! To clients, each node is a master with the slots of the groups that it leads. The replies are those of Redis 7.0.

use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::{Command, Flow, SYNTAX, SessionState, integer};
use crate::Server;
use crate::clustering::Cluster;
use crate::clustering::view::{Health, Report};
use crate::error::ReplyError;
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::{Decimal, Status};
use aidb_consensus::membership::address::ListedNode;
use aidb_redis::command::registry::tags::{NEEDS_LEASE, NO_LEASE, WHILE_IDLE, tagged};
use aidb_redis::command::registry::{
    ADMIN, CLUSTER, FAST, Keys, LOADING, NO_ASYNC_LOADING, NOSCRIPT, STALE, acl, help,
};
use aidb_redis::command::slot::{SLOTS, part_of, slot};

const DISABLED: &str = "ERR This instance has cluster support disabled";

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    tagged(NO_LEASE | WHILE_IDLE, Command::container("cluster", SUBCOMMANDS))
        .docs(CLUSTER, "3.0.0", "", "Inspects and manages the cluster."),
    tagged(NO_LEASE, Command::new("readonly", no_effect, "", Keys::NONE, LOADING | STALE | FAST))
        .docs(CLUSTER, "3.0.0", "O(1)", "Has no effect: only the leader of a slot serves its reads.")
        .categories(acl::CONNECTION),
    tagged(NO_LEASE, Command::new("readwrite", no_effect, "", Keys::NONE, LOADING | STALE | FAST))
        .docs(CLUSTER, "3.0.0", "O(1)", "Has no effect: only the leader of a slot serves its reads.")
        .categories(acl::CONNECTION),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("cluster|addslots", add_slots, "(slot:integer)+", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)",
            "Accepted without effect before a node joins: slots are assigned automatically."),
    Command::new("cluster|addslotsrange", add_slots, "(start-slot:integer end-slot:integer)+", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "7.0.0", "O(1)", "Behaves like CLUSTER ADDSLOTS."),
    tagged(NEEDS_LEASE,
        Command::new("cluster|countkeysinslot", |server, state, args| keys_in_slot(server, state, args, false), "slot:integer", Keys::NONE, STALE))
        .docs(CLUSTER, "3.0.0", "O(keys in the slot)", "Counts the keys in a hash slot."),
    Command::new("cluster|failover", failover, "[FORCE|TAKEOVER]", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Makes this node the leader of all groups with a replica on it. Rejects both options."),
    tagged(NEEDS_LEASE, Command::new("cluster|forget", forget, "node-id", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE))
        .docs(CLUSTER, "3.0.0", "O(1)", "Removes a node by its ID, its host or MYSELF: at once if it is down, else after its data has moved."),
    tagged(NEEDS_LEASE,
        Command::new("cluster|getkeysinslot", |server, state, args| keys_in_slot(server, state, args, true), "slot:integer count:integer",
        Keys::NONE, STALE))
        .docs(CLUSTER, "3.0.0", "O(count)", "Lists the keys in a hash slot.").tips(&["nondeterministic_output"]),
    Command::new("cluster|help", help_cluster, "", Keys::NONE, LOADING | STALE)
        .docs(CLUSTER, "5.0.0", "O(1)", "Lists the subcommands."),
    Command::new("cluster|info", info, "", Keys::NONE, STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Returns the health and size of the cluster.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|keyslot", keyslot, "key:string", Keys::NONE, STALE)
        .docs(CLUSTER, "3.0.0", "O(bytes)", "Computes a key's hash slot."),
    Command::new("cluster|links", links, "", Keys::NONE, STALE)
        .docs(CLUSTER, "7.0.0", "O(nodes)", "Lists the connections to other nodes.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|meet", meet, "ip port:integer [cluster-bus-port:integer]", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Joins two servers in one cluster. At least one must not be in a cluster yet."),
    Command::new("cluster|myid", myid, "", Keys::NONE, STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Returns this node's ID."),
    Command::new("cluster|myshardid", myid, "", Keys::NONE, STALE)
        .docs(CLUSTER, "7.2.0", "O(1)", "Returns this node's shard ID. Each node is a shard of its own.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|nodes", nodes, "", Keys::NONE, STALE)
        .docs(CLUSTER, "3.0.0", "O(nodes)", "Lists all nodes and their slots as text.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|replicas", replicas, "node-id", Keys::NONE, ADMIN | STALE)
        .docs(CLUSTER, "5.0.0", "O(1)", "Returns an empty list: every node is a master.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|replicate", no_effect, "node-id", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Has no effect: replicas are placed automatically."),
    Command::new("cluster|reset", reset, "[HARD|SOFT]", Keys::NONE, ADMIN | NOSCRIPT | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)",
            "Has no effect on a node that is being removed. Returns an error on other members.").arity(-2),
    Command::new("cluster|set-config-epoch", no_effect, "config-epoch:integer", Keys::NONE, ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Has no effect: epochs follow from elections."),
    Command::new("cluster|setslot", reject_slot_change, "slot:integer (IMPORTING node-id | MIGRATING node-id | NODE node-id | STABLE)", Keys::NONE,
        ADMIN | NO_ASYNC_LOADING | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Returns an error: a slot never leaves its Raft group."),
    Command::new("cluster|shards", shards, "", Keys::NONE, STALE)
        .docs(CLUSTER, "7.0.0", "O(nodes)", "Lists each node with its slot ranges.")
        .tips(&["nondeterministic_output"]),
    Command::new("cluster|slaves", replicas, "node-id", Keys::NONE, ADMIN | STALE)
        .docs(CLUSTER, "3.0.0", "O(1)", "Alias of CLUSTER REPLICAS.").tips(&["nondeterministic_output"]),
    Command::new("cluster|slots", slots, "", Keys::NONE, STALE)
        .docs(CLUSTER, "3.0.0", "O(nodes)", "Lists each slot range with the node that serves it.")
        .tips(&["nondeterministic_output"]),
];

/// Returns this server's cluster. For an idle server, this is the cluster that it has since joined.
fn cluster_of(server: &Server) -> Option<&Arc<Cluster>> {
    server.cluster.as_ref().or_else(|| server.idle.get()?.node())
}

/// Returns the cluster state. With one slot group, the cluster is visible only on the node's administration port.
fn cluster_report(server: &Server, state: &mut SessionState) -> Option<Report> {
    if let Some(idle) = server.idle.get() {
        return Some(idle.report(&server.config(), &state.client.local));
    }
    let cluster = server.cluster.as_ref().filter(|cluster| !cluster.hides_nodes_from(&state.client));
    if cluster.is_none() {
        state.out.error(DISABLED);
    }
    cluster.map(|cluster| cluster.report())
}

fn no_effect(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if cluster_report(server, state).is_some() {
        state.out.ok();
    }
    Flow::Continue
}

fn failover(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.cluster.as_ref().is_some_and(|cluster| cluster.hides_nodes_from(&state.client)) {
        return state.refuse(
            "ERR This instance has cluster support disabled on this port: send CLUSTER FAILOVER to the \
             cluster-sentinel-port of the node that should lead",
        );
    }
    change(server, state, || match args[2..] {
        [] => cluster_of(server).ok_or("ERR this server is in no cluster yet")?.take_lead(),
        [option] if option.eq_ignore_ascii_case(b"force") || option.eq_ignore_ascii_case(b"takeover") => {
            Err("ERR failover is automatic when a leader is down: without a quorum, see cluster-recover".into())
        }
        _ => Err(SYNTAX.into()),
    })
}

/// Runs a membership change, which may block on other nodes, and writes the reply.
fn change(server: &Server, state: &mut SessionState, change: impl FnOnce() -> Result<(), ReplyError>) -> Flow {
    if cluster_report(server, state).is_none() {
        return Flow::Continue;
    }
    if state.messages.is_some() {
        return state.refuse("ERR cluster membership changes are not allowed in transactions or scripts");
    }
    match change() {
        Ok(()) => state.ok(),
        // Report an unknown outcome to the operator as an error instead of closing the connection.
        Err(error) => state.refuse(error),
    }
}

fn meet(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    change(server, state, || {
        let host = String::from_utf8_lossy(args[2]);
        let port = |at: usize| u64::try_from(integer(args.get(at)?)?).ok();
        let address = match (args.len(), port(3), port(4)) {
            (4, Some(port), None) => ListedNode::at(&host, port, None).ok(),
            (5, Some(port), Some(link_port)) => ListedNode::at(&host, port, Some(link_port)).ok(),
            _ => None,
        };
        let invalid = || format!("ERR Invalid node address specified: {host}:{}", String::from_utf8_lossy(args[3]));
        let address = address.ok_or_else(invalid)?;
        match (cluster_of(server), server.idle.get()) {
            (Some(cluster), _) => cluster.invite(&address),
            (None, idle) => idle.map_or(Ok(()), |idle| idle.meet(address)),
        }
    })
}

fn forget(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let unknown = || Err(format!("ERR Unknown node {}", String::from_utf8_lossy(args[2])).into());
    change(server, state, || cluster_of(server).map_or_else(unknown, |cluster| cluster.forget(args[2])))
}

fn reset(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    change(server, state, || match cluster_of(server).is_none_or(|cluster| cluster.is_leaving()) {
        true => Ok(()),
        false => {
            Err("ERR this node still holds replicas: CLUSTER FORGET MYSELF moves them away and stops the node".into())
        }
    })
}

fn add_slots(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match server.idle.get().filter(|idle| idle.node().is_none()) {
        Some(idle) => {
            idle.give_slots();
            state.ok()
        }
        None => reject_slot_change(server, state, args),
    }
}

fn reject_slot_change(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    refuse(
        server,
        state,
        "ERR slots stay in their groups, which are balanced automatically: see CLUSTER INFO; CLUSTER FORGET \
         drains a node",
    )
}

/// Rejects an unsupported cluster operation.
fn refuse(server: &Server, state: &mut SessionState, text: &str) -> Flow {
    match cluster_report(server, state) {
        Some(_) => state.refuse(text),
        None => Flow::Continue,
    }
}

fn help_cluster(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn info(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    let mut list = FigureList::default();
    add_figures(server, &report, &mut list);
    state.out.verbatim("txt", list.lines().as_bytes());
    Flow::Continue
}

/// Adds the `CLUSTER INFO` fields to `list`.
#[rustfmt::skip]
pub(crate) fn add_figures(server: &Server, report: &Report, list: &mut FigureList) {
    let served: u16 = report.ranges().iter().map(|(range, _)| range.end() - range.start() + 1).sum();
    let groups_led_by = |node: usize| report.leaders.iter().filter(|leader| **leader == Some(node)).count();
    let masters = (0..report.nodes.len()).filter(|node| groups_led_by(*node) > 0).count();
    let connected = report.nodes.iter().filter(|node| node.connected).count();
    list.field("cluster_enabled", 1);
    list.gauge("cluster_state", Status(served == SLOTS && !report.lacks_lease, "ok", "fail"), "1 if all hash slots are served, else 0.");
    list.gauge("cluster_slots_assigned", SLOTS, "Hash slots that belong to a group.");
    list.gauge("cluster_slots_ok", served, "Hash slots with a leader.");
    list.gauge("cluster_slots_pfail", 0, "Always 0, since a hash slot has a leader or has none.");
    list.gauge("cluster_slots_fail", SLOTS - served, "Hash slots without a leader.");
    list.gauge("cluster_known_nodes", report.nodes.len(), "Nodes of the cluster.");
    list.gauge("cluster_size", masters, "Nodes that lead a group.");
    list.gauge("cluster_current_epoch", report.term, "The epoch of the cluster, which grows with elections.");
    list.gauge("cluster_my_epoch", report.term, "The epoch of this node, which is that of the cluster.");
    let idle =
        || Health { status: "this server is in no cluster yet, see CLUSTER MEET".to_owned(), ..Health::default() };
    let health = cluster_of(server).map_or_else(idle, |cluster| cluster.health());
    list.counter("cluster_stats_messages_sent", health.sent.messages, "Messages sent to other nodes.")
        .named(&["cluster_messages_sent_total"]);
    list.counter("cluster_stats_messages_received", health.received.messages, "Messages received from other nodes.")
        .named(&["cluster_messages_received_total"]);
    list.gauge("cluster_stats_bytes_sent", health.sent.bytes, "Bytes of messages sent to other nodes.");
    list.gauge("cluster_stats_bytes_received", health.received.bytes, "Bytes of messages received from other nodes.");
    list.field("aidb_cluster_status", health.status);
    list.gauge("aidb_cluster_nodes_connected", connected, "Nodes that this one reaches, itself included.");
    let ready = report.nodes.iter().filter(|node| node.connected && node.health.as_ref().is_none_or(|(health, _)| health.state.is_ready()));
    list.gauge("aidb_cluster_nodes_ready", ready.count(), "Connected nodes whose replicas are all up to date.");
    let behind = report.nodes.get(report.own).and_then(|own| own.health.as_ref()).map_or(0, |(_, behind)| *behind);
    list.gauge("aidb_cluster_entries_behind", behind, "Entries that the leaders have applied and this node has not.");
    list.counter("aidb_cluster_resync_bytes", health.snapshot_bytes_received, "Snapshot bytes received from peers.");
    list.gauge("aidb_cluster_groups",  report.leaders.len(), "Groups of hash slots.");
    list.gauge("aidb_cluster_copies", health.copies, "Replication factor of each group.");
    list.gauge("aidb_cluster_copies_missing", health.copies_missing, "Group replicas that are unavailable.");
    list.gauge("aidb_cluster_groups_here", health.groups_here, "Groups with a replica on this node.");
    list.gauge("aidb_cluster_groups_led_here", groups_led_by(report.own), "Groups that this node leads.");
    list.gauge("aidb_cluster_groups_without_leader", report.leaders.iter().filter(|leader| leader.is_none()).count(),
        "Groups without a leader.");
    list.counter("aidb_cluster_elections", health.elections, "Elections in the groups of this node.");
    list.gauge("aidb_cluster_log_entries", report.entries, "Entries appended to the logs of this node's groups.");
    list.gauge("aidb_cluster_log_applied", report.applied, "Entries applied in this node's groups.");
    list.gauge("aidb_cluster_clock_correction_ms", report.clock_correction_ms,
        "As aidb_cluster_clock_correction_seconds, in milliseconds.");
    list.gauge("aidb_cluster_clock_correction_seconds", Decimal(report.clock_correction_ms as f64 / 1000.0, 3),
        "Offset from this node's clock to cluster time, in seconds.");
    list.gauge("aidb_cluster_settings_differing", health.differing.len(), "Settings in which connected nodes differ from this one.");
    list.field("aidb_cluster_settings_differing_names", health.differing.join(","));
}

fn keyslot(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if cluster_report(server, state).is_some() {
        state.out.integer(slot(args[2]).into());
    }
    Flow::Continue
}

fn myid(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if let Some(report) = cluster_report(server, state) {
        state.out.bulk(report.nodes[report.own].name.as_bytes());
    }
    Flow::Continue
}

fn replicas(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    if report.nodes.iter().all(|node| node.name.as_bytes() != args[2]) {
        return state.refuse([b"ERR Unknown node ", args[2]].concat());
    }
    state.out.array(0);
    Flow::Continue
}

fn links(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    let others = report.nodes.iter().enumerate().filter(|(at, node)| *at != report.own && node.connected);
    let links: Vec<_> = others.flat_map(|(_, node)| [("to", node), ("from", node)]).collect();
    let out = &mut state.out;
    out.array(links.len());
    for (direction, node) in links {
        out.map(6);
        for (name, text) in [("direction", direction), ("node", &node.name)] {
            out.bulk(name.as_bytes());
            out.bulk(text.as_bytes());
        }

        out.bulk(b"create-time");
        out.integer(i64::try_from(node.since_ms).unwrap_or(i64::MAX));
        out.bulk(b"events");
        out.bulk(if direction == "to" { b"rw" } else { b"r" });
        for name in ["send-buffer-allocated", "send-buffer-used"] {
            out.bulk(name.as_bytes());
            out.integer(0);
        }
    }
    Flow::Continue
}

fn nodes(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    let mut text = String::new();
    for (at, node) in report.nodes.iter().enumerate() {
        let flags = match (at == report.own, node.connected || node.is_behind_broken_link) {
            (true, _) => "myself,master",
            (false, true) => "master",
            // Without a quorum, this node may be the one that is partitioned, so it only reports a suspected failure.
            (false, false) if report.has_majority() => "master,fail",
            (false, false) => "master,fail?",
        };

        let link = if node.connected { "connected" } else { "disconnected" };
        let slots: String = report.ranges_of(at).map(|range| format!(" {}-{}", range.start(), range.end())).collect();
        let name = &node.name;
        let address = node.address();
        let term = report.term;
        let port = node.port_for(state.client.has_tls());
        let link_port = node.link_port;
        let hostname = if node.hostname.is_empty() { String::new() } else { format!(",{}", node.hostname) };
        let _ = writeln!(text, "{name} {address}:{port}@{link_port}{hostname} {flags} - 0 0 {term} {link}{slots}");
    }
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

fn slots(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    let has_tls = state.client.has_tls();
    let out = &mut state.out;
    let ranges = report.routes();
    out.array(ranges.len());
    for (range, node) in ranges {
        let node = &report.nodes[node];
        out.array(3);
        out.integer((*range.start()).into());
        out.integer((*range.end()).into());
        out.array(4);
        match &node.host {
            Some(host) => out.bulk(host.as_bytes()),
            None => out.null(),
        }

        out.integer(node.port_for(has_tls).into());
        out.bulk(node.name.as_bytes());
        // List the node's addresses other than its preferred endpoint.
        let others = [("ip", &node.ip), ("hostname", &node.hostname)];
        let others = others.into_iter().filter(|(_, name)| !name.is_empty() && node.host.as_ref() != Some(name));
        let others: Vec<_> = others.flat_map(|(kind, name)| [kind, &**name]).collect();
        out.array(others.len());
        for text in &others {
            out.bulk(text.as_bytes());
        }
    }
    Flow::Continue
}

fn shards(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(report) = cluster_report(server, state) else { return Flow::Continue };
    let out = &mut state.out;
    out.array(report.nodes.len());
    for (at, node) in report.nodes.iter().enumerate() {
        let ranges: Vec<_> = report.ranges_of(at).collect();
        out.map(2);
        out.bulk(b"slots");
        out.array(2 * ranges.len());
        for slot in ranges.iter().flat_map(|range| [*range.start(), *range.end()]) {
            out.integer(slot.into());
        }

        out.bulk(b"nodes");
        out.array(1);
        let endpoint = node.host.as_deref().unwrap_or("?");
        let texts = [("id", &*node.name), ("ip", node.address()), ("endpoint", endpoint), ("hostname", &node.hostname)];
        let texts = texts.into_iter().filter(|(name, text)| *name != "hostname" || !text.is_empty());
        let texts: Vec<_> = texts.chain([("role", "master")]).collect();
        let ports = [("port", node.port), ("tls-port", node.tls_port)].into_iter().filter(|(_, port)| *port != 0);
        let numbers: Vec<_> = ports.chain([("replication-offset", 0)]).collect();
        out.map(texts.len() + numbers.len() + 1);
        for (name, text) in texts {
            out.bulk(name.as_bytes());
            out.bulk(text.as_bytes());
        }

        for (name, number) in numbers {
            out.bulk(name.as_bytes());
            out.integer(number.into());
        }
        out.bulk(b"health");
        out.bulk(if node.connected || node.is_behind_broken_link { b"online" } else { b"fail" });
    }
    Flow::Continue
}

/// Implements `GETKEYSINSLOT` if `list_keys` is set, and `COUNTKEYSINSLOT` otherwise.
fn keys_in_slot(server: &Server, state: &mut SessionState, args: &[&[u8]], list_keys: bool) -> Flow {
    if server.cluster.as_ref().is_none_or(|cluster| cluster.has_one_group()) {
        return state.refuse(DISABLED);
    }
    if state.messages.is_some() {
        return state.refuse("ERR CLUSTER cannot count or list keys in transactions or scripts");
    }

    let slot = integer(args[2]).and_then(|slot| u16::try_from(slot).ok()).filter(|slot| *slot < SLOTS);
    let count =
        if list_keys { integer(args[3]).and_then(|count| usize::try_from(count).ok()) } else { Some(usize::MAX) };
    let Some((slot, count)) = slot.zip(count) else {
        return state.refuse(if list_keys { "ERR Invalid slot or number of keys" } else { "ERR Invalid slot" });
    };
    let context = state.context(server);
    let mut found = 0;
    let mut keys = Vec::new();
    let databases = &server.backend.groups()[part_of(slot, server.backend.groups().len())];
    let walked = databases.walk_slot(context, 0, slot, &mut |key| {
        if found == count {
            return ControlFlow::Break(());
        }
        found += 1;
        if list_keys {
            keys.push(key.to_vec());
        }
        ControlFlow::Continue(())
    });

    match walked {
        Err(failure) => state.out.error(failure.text().as_bytes()),
        Ok(()) if list_keys => {
            state.out.array(keys.len());
            for key in &keys {
                state.out.bulk(key);
            }
        }
        Ok(()) => state.out.integer(found as i64),
    }
    Flow::Continue
}
