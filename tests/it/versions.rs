//! Downgrades: `compatible-with`, and nodes that are older than their data. `tests/released` runs the actual released
//! binaries.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::refusal;
#[cfg(target_os = "linux")]
use crate::cluster::{Client, Cluster, until};
use crate::support::Process;
#[cfg(target_os = "linux")]
use crate::support::free_port;
use aidb_engine::Options;
use aidb_engine::env::StdEnv;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::Engine;
use aidb_redis::command::{Databases, EngineStore};
use std::path::Path;
use std::sync::Arc;

const AS_0_1_0: [&str; 2] = ["--compatible-with", "0.1.0"];
const AS_0_1_1: [&str; 2] = ["--compatible-with", "0.1.1"];

fn is_marked(dir: &Path) -> bool {
    let current = std::fs::read_to_string(dir.join("CURRENT")).unwrap();
    let manifest = dir.join(current.split(' ').next().unwrap());
    tool(&["dump", manifest.to_str().unwrap()]).unwrap().contains("needs release")
}

#[test]
fn a_command_that_needs_a_later_release_names_the_setting() {
    for engine in ["aidb", "memory"] {
        let dir = tempfile::tempdir().unwrap();
        let server =
            Process::start(dir.path(), &[&AS_0_1_0[..], &["--engine", engine, "--appendonly", "yes"]].concat());
        let mut client = server.connect();
        for line in ["JSON.SET document $ 1", "BF.ADD filter item"] {
            assert!(client.line_after(line).contains("compatible-with is 0.1.0"), "{line}");
        }
        client.ask("SETRANGE long 50000 a", ":50001\r\n");
        client.ask("DBSIZE", ":1\r\n");
    }
}

#[test]
fn no_write_is_logged_that_the_previous_release_cannot_apply() {
    let dir = tempfile::tempdir().unwrap();
    let server = Process::start(dir.path(), &[&AS_0_1_1[..], &["--engine", "memory", "--appendonly", "yes"]].concat());
    let mut client = server.connect();
    client.ask("JSON.SET document $ [2]", "+OK\r\n");
    for line in [
        "JSON.NUMPOWBY document $[0] 2",
        "JSON.SET document $[0] 3 FORMAT JSON",
        "JSON.MERGE document $[0] 3 FORMAT JSON",
        "JSON.SET document $.a~b 3",
        "JSON.DEL document $[?(@a)]",
    ] {
        assert!(client.line_after(line).contains("compatible-with is 0.1.1"), "{line}");
    }
}

#[test]
fn json_path_escapes_are_rejected_while_compatible_with_0_2_0() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        Process::start(dir.path(), &["--compatible-with", "0.2.0", "--engine", "memory", "--appendonly", "yes"]);
    let mut client = server.connect();
    client.ask("JSON.SET document $ {}", "+OK\r\n");
    client.send(crate::support::request(&["JSON.SET", "document", r"$['\u00fc']", "1"]));
    assert!(client.line().contains("compatible-with is 0.2.0"));
}

#[test]
fn only_a_server_without_the_setting_marks_its_directory() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let server = Process::start(&dir, &AS_0_1_1);
    server.connect().ask("BF.ADD filter item", ":1\r\n");
    server.terminate();
    let export = root.path().join("dump.rdb");
    tool(&["export", export.to_str().unwrap(), "--data-dir", dir.to_str().unwrap()]).unwrap();
    assert!(!is_marked(&dir));
    assert!(refusal(&dir, &AS_0_1_0).contains("needs release 0.1.1, for the feature bloom"));

    Process::start(&dir, &[]).terminate();
    assert!(is_marked(&dir), "the features that 0.1.1 has written count too");
}

#[test]
fn the_log_names_the_release_that_a_marker_requires() {
    let root = tempfile::tempdir().unwrap();
    let log = root.path().join("log");
    let server =
        Process::start(&root.path().join("data"), &["--logfile", log.to_str().unwrap(), "--loglevel", "notice"]);
    server.connect().ask("BF.ADD filter item", ":1\r\n");
    server.terminate();

    let logged = std::fs::read_to_string(log).unwrap();
    assert!(logged.contains("feature=bloom min_release=0.1.1"), "{logged}");
}

#[test]
fn data_without_a_format_marker_opens_on_a_full_disk() {
    let dir = tempfile::tempdir().unwrap();
    let server = Process::start(dir.path(), &AS_0_1_1);
    server.connect().ask("BF.ADD filter item", ":1\r\n");
    server.terminate();

    let env = TestEnv::system();
    let engine = Engine::open_in(env.clone(), dir.path(), Options::default()).unwrap();
    env.fail_writes(true);
    let databases = Databases::<StdEnv>::open(Arc::new(EngineStore::new(engine)), 16).unwrap();
    assert_eq!(databases.size(0).0, 1);
    assert!(!is_marked(dir.path()));
}

#[test]
#[cfg(target_os = "linux")]
fn a_cluster_marks_all_nodes_and_refuses_an_older_one() {
    let cluster = Cluster::start_with(&["--cluster-groups", "1"]);
    let mut client = Client::new(&cluster.addresses);
    until(|| client.ask(&["BF.ADD", "filter", "item"]).then_some(()));
    for node in ["0", "1", "2"] {
        let dir = cluster.dir.path().join(node).join("cluster");
        until(|| dir.join("COLD").exists().then_some(()));
    }

    let port = free_port().port().to_string();
    let seed = cluster.addresses[0].to_string();
    let flags = [&AS_0_1_0[..], &["--port", &port, "--cluster-join", &seed, "--cluster-groups", "1"]].concat();
    let said = refusal(&cluster.dir.path().join("newcomer"), &flags);
    assert!(said.contains("is older than the data of this cluster, which needs release 0.1.1"), "{said}");
}
