//! Planned leadership transfers in a cluster of 32 groups: `CLUSTER FAILOVER`, and a node that stops.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::cluster::{Cluster, text, until};
use crate::support::request;

#[test]
#[ignore = "long: run with --ignored"]
fn cluster_failover_moves_all_groups_and_uncovers_no_slot() {
    let cluster = Cluster::start();
    cluster.settle();
    let mut observers = [0, 1, 2].map(|at| cluster.node(at).connect());
    for heir in [0, 2] {
        let mut admin = cluster.node(heir).connect();
        admin.send("CLUSTER FAILOVER\r\n");
        until(|| {
            let infos = observers.each_mut().map(|observer| text(observer, "CLUSTER INFO"));
            assert!(infos.iter().all(|info| info.contains("cluster_slots_ok:16384")), "{infos:?}");
            infos[heir].contains("aidb_cluster_groups_led_here:32").then_some(())
        });
        admin.expect("+OK\r\n");
        assert!(admin.line_after("CLUSTER FAILOVER").contains("already leads"));
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_slow_script_on_a_stopping_node_is_rolled_back_and_redirected() {
    let mut cluster = Cluster::start_with(&["--busy-reply-threshold", "100"]);
    cluster.settle();
    let [mut slow, mut other] = [(); 2].map(|()| cluster.node(2).connect());
    slow.send(request(&["EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", "foo"]));
    until(|| other.line_after("GET foo").starts_with("-BUSY").then_some(()));

    let stopping = cluster.nodes[2].take().expect("it runs");
    stopping.signal("TERM");
    let reply = slow.line();
    assert!(reply.starts_with("-MOVED 12182"), "{reply}");
    until(|| (0..2).find(|at| cluster.node(*at).connect().line_after("EXISTS foo") == ":0\r\n"));
    assert_eq!(stopping.wait(), Some(0));
}
