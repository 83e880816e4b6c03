//! ACL users in a cluster: a change on one node applies to all, including nodes that restart or join later. Settings
//! that differ between nodes are reported.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::thread;

use crate::cluster::{Cluster, free_addresses, refusal, text, until};
use crate::support::{Process, Raw};

const OK: &str = "+OK\r\n";

fn lets_in(node: &Process, user: &str, password: &str) -> bool {
    let reply = node.connect().line_after(&format!("AUTH {user} {password}"));
    assert!(reply == OK || reply.starts_with("-WRONGPASS"), "{reply}");
    reply == OK
}

fn log_in(node: &Process, password: &str) -> Raw {
    let mut raw = node.connect();
    raw.ask(&format!("AUTH {password}"), OK);
    raw
}

/// Retries a change until a quorum accepts it.
fn change(admin: &mut Raw, line: &str) {
    until(|| (admin.line_after(line) == OK).then_some(()));
}

/// Waits until all running nodes accept a login, or all reject it. A change waits at most a second for slow nodes.
fn until_all(cluster: &Cluster, (user, password): (&str, &str), are_let_in: bool) {
    until(|| cluster.nodes.iter().flatten().all(|node| lets_in(node, user, password) == are_let_in).then_some(()));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_user_change_on_one_node_applies_to_all() {
    let cluster = Cluster::start();
    cluster.settle();
    let mut admins: Vec<Raw> = cluster.nodes.iter().flatten().map(Process::connect).collect();
    change(&mut admins[0], "ACL SETUSER app on >first ~app:* +@read +ping");
    assert!(lets_in(cluster.node(0), "app", "first"));
    until_all(&cluster, ("app", "first"), true);
    let mut app = cluster.node(2).connect();
    app.ask("AUTH app first", OK);
    app.ask("GET other", "-NOPERM No permissions to access a key\r\n");

    // A cluster client sends the same request to every node.
    for admin in &mut admins {
        admin.ask("ACL SETUSER app >second <first", OK);
    }
    until_all(&cluster, ("app", "first"), false);
    app.ask("PING", "+PONG\r\n");
    assert!(admins[1].line_after("ACL SETUSER app >third +nothing").starts_with("-ERR Error in ACL SETUSER"));
    assert!(admins[1].line_after("ACL SETUSER \"\" on").contains("must be one word each"));
    assert!(!lets_in(cluster.node(1), "app", "third"));

    // Concurrent changes do not overwrite each other.
    thread::scope(|scope| {
        for (number, admin) in admins.iter_mut().enumerate() {
            scope.spawn(move || admin.ask(&format!("ACL SETUSER user{number} on >secret"), OK));
        }
    });
    for number in 0..admins.len() {
        until_all(&cluster, (&format!("user{number}"), "secret"), true);
    }

    admins[1].ask("ACL DELUSER app nobody", ":1\r\n");
    until_all(&cluster, ("app", "second"), false);
    assert_eq!(app.line_after("PING"), "", "the user's client on another node should be disconnected");
    admins[2].ask("CONFIG SET requirepass new", OK);
    until_all(&cluster, ("default", "wrong"), false);
    until_all(&cluster, ("default", "new"), true);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_restart_never_restores_an_old_password() {
    let mut cluster = Cluster::start_with(&["--requirepass", "leaked"]);
    change(&mut log_in(cluster.node(0), "leaked"), "ACL SETUSER default resetpass >new");
    until_all(&cluster, ("default", "new"), true);

    // Without a quorum, the node has only its local user file.
    for node in &mut cluster.nodes {
        node.take().expect("it runs").kill();
    }
    cluster.revive(1);
    assert!(!lets_in(cluster.node(1), "default", "leaked") && lets_in(cluster.node(1), "default", "new"));
    cluster.revive(0);

    // A node that was down picks up the change.
    change(&mut log_in(cluster.node(0), "new"), "ACL SETUSER late on >secret");
    cluster.revive(2);
    until_all(&cluster, ("late", "secret"), true);

    // Joining requires the current password.
    let port = free_addresses()[0].port().to_string();
    let first = cluster.addresses[0].to_string();
    let dir = cluster.dir.path().join("fourth");
    let flags = ["--port", &port, "--cluster-join", &first, "--requirepass"];
    for password in ["", "leaked"] {
        let refused = refusal(&dir, &[&flags[..], &[password]].concat());
        assert!(refused.contains("the cluster has a password"), "{refused}");
    }
    let joined = Process::start(&dir, &[&flags[..], &["new"]].concat());
    until(|| lets_in(&joined, "late", "secret").then_some(()));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_node_without_quorum_reports_only_its_state() {
    let mut cluster = Cluster::start_with(&["--requirepass", "secret"]);
    let mut admin = log_in(cluster.node(0), "secret");
    change(&mut admin, "ACL SETUSER app on >other");
    for node in &mut cluster.nodes[1..3] {
        node.take().expect("it runs").kill();
    }

    until(|| admin.line_after("ACL SETUSER late on").starts_with("-CLUSTERDOWN").then_some(()));
    let mut admin = log_in(cluster.node(0), "secret");
    assert!(admin.line_after("CONFIG GET requirepass").starts_with("-CLUSTERDOWN"));
    admin.ask("MULTI", OK);
    assert!(["SET key 1", "EXEC"].iter().all(|line| admin.line_after(line).starts_with("-CLUSTERDOWN")));
    admin.ask("PING", "+PONG\r\n");
    assert!(text(&mut admin, "CLUSTER INFO").contains("cluster_state:fail"));
    cluster.revive(1);
    change(&mut admin, "ACL SETUSER late on");
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_refused_setting_changes_no_node() {
    let cluster = Cluster::start();
    let mut admin = cluster.node(0).connect();
    change(&mut admin, "ACL SETUSER app on >other");
    let both = "CONFIG SET requirepass new cluster-replace-after 77";
    assert!(admin.line_after(&format!("{both} bind 192.0.2.1")).starts_with("-ERR"));
    let has = |at: usize, seconds: &str| {
        let mut raw = cluster.node(at).connect();
        raw.line_after("AUTH default new");
        let expected = format!("*2\r\n$21\r\ncluster-replace-after\r\n${}\r\n{seconds}\r\n", seconds.len());
        raw.ask("CONFIG GET cluster-replace-after", &expected);
    };
    for at in 0..3 {
        has(at, "1800");
    }

    assert!((0..3).all(|at| lets_in(cluster.node(at), "default", "any")));
    change(&mut admin, both);
    for at in 0..3 {
        has(at, "77");
    }
    assert!((0..3).all(|at| !lets_in(cluster.node(at), "default", "any")));
}

#[test]
fn stored_users_are_encrypted_with_the_nodes_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let address = free_addresses()[0];
    let port = address.port().to_string();
    let list = address.to_string();
    let key = dir.path().join("key");
    std::fs::write(&key, format!("1 {}\n", "a7".repeat(32))).expect("a file");
    let flags = ["--port", &port, "--cluster-nodes", &list, "--key-file", key.to_str().expect("text")];
    let is_readable =
        || std::fs::read(dir.path().join("cluster/USERS")).expect("a file").windows(4).any(|of| of == b"book");
    let node = Process::start(dir.path(), &flags[..4]);
    change(&mut node.connect(), "ACL SETUSER bookkeeper on >secret");
    assert!(node.terminate() == Some(0) && is_readable());
    for _ in 0..2 {
        let node = Process::start(dir.path(), &flags);
        assert!(lets_in(&node, "bookkeeper", "secret") && !is_readable());
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_lost_password_can_be_reset() {
    let mut cluster = Cluster::start();
    change(&mut cluster.node(0).connect(), "ACL SETUSER default >lost");
    until_all(&cluster, ("default", "wrong"), false);
    assert_eq!(cluster.nodes[0].take().expect("it runs").terminate(), Some(0));
    let dir = cluster.dir.path().join("0");
    let port = cluster.addresses[0].port().to_string();
    let list = cluster.list();
    let flags = ["--port", &port, "--cluster-nodes", &list];

    std::fs::write(dir.join("cluster/USERS"), "damaged!damaged").expect("a file");
    cluster.revive(0);
    until_all(&cluster, ("default", "lost"), true);
    until_all(&cluster, ("default", "wrong"), false);
    assert_eq!(cluster.nodes[0].take().expect("it runs").terminate(), Some(0));

    let file = cluster.dir.path().join("users.acl");
    std::fs::write(&file, "user default on >found ~* &* +@all\n").expect("a file");
    let rescue = ["--cluster-ignore-users", "yes", "--aclfile", file.to_str().expect("text")];
    cluster.nodes[0] = Some(Process::start(&dir, &[&flags[..], &rescue].concat()));
    change(&mut log_in(cluster.node(0), "found"), "ACL LOAD");
    until_all(&cluster, ("default", "found"), true);
    until_all(&cluster, ("default", "lost"), false);
}

#[test]
#[ignore = "long: run with --ignored"]
fn cluster_info_names_settings_that_differ() {
    let cluster = Cluster::start();
    cluster.settle();
    let mut changed = cluster.node(0).connect();
    let mut other = cluster.node(1).connect();
    let mut until_differing = |names: &str| {
        let line = format!("aidb_cluster_settings_differing_names:{names}\r\n");
        until(|| Some(text(&mut other, "CLUSTER INFO")).filter(|info| info.contains(&line)))
    };
    changed.ask("CONFIG SET requirepass secret hash-max-listpack-entries 7", OK);
    let info = until_differing("hash-max-listpack-entries,users-or-requirepass");
    assert!(info.contains("aidb_cluster_settings_differing:2\r\n"), "{info}");
    for counter in ["messages_sent", "messages_received", "bytes_sent", "bytes_received"] {
        let name = format!("cluster_stats_{counter}:");
        assert!(info.contains(&name) && !info.contains(&format!("{name}0")), "{info}");
    }
    changed.ask("CONFIG SET requirepass \"\" hash-max-listpack-entries 512", OK);
    until_differing("");
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_password_file_applies_to_all_nodes_only_when_it_changes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "old").unwrap();
    let mut cluster = Cluster::start_with(&["--requirepass-file", file.path().to_str().unwrap()]);
    let restart = |cluster: &mut Cluster| {
        cluster.nodes[2].take().unwrap().terminate();
        cluster.revive(2);
    };
    let path = cluster.dir.path().join("2/password-history");
    change(&mut log_in(cluster.node(0), "old"), "ACL SETUSER app on >word");
    let history = until(|| std::fs::read(&path).ok());
    std::fs::write(&file, "new").unwrap();
    restart(&mut cluster);
    until_all(&cluster, ("default", "old"), false);
    until(|| std::fs::read(&path).ok().filter(|next| *next != history));
    change(&mut log_in(cluster.node(0), "new"), "CONFIG SET requirepass third");
    until_all(&cluster, ("default", "third"), true);
    restart(&mut cluster);
    let http = crate::http::open_port(&mut log_in(cluster.node(2), "third"));
    assert!(crate::http::get(http, "/").1.contains("a configured password has no effect"));
}
