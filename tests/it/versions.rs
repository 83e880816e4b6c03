//! Format markers and `compatible-with`. `tests/released` runs the actual released binaries, and the simulator tests
//! the gate with a made-up format.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::refusal;
#[cfg(target_os = "linux")]
use crate::cluster::{Client, Cluster, until};
use crate::support::Process;
use aidb_engine::Options;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::DB;
use aidb_env::Env;
use aidb_redis::command::{Databases, EngineStore};
use std::path::Path;
use std::sync::Arc;

fn is_marked(dir: &Path) -> bool {
    let current = std::fs::read_to_string(dir.join("CURRENT")).unwrap();
    let manifest = dir.join(current.split(' ').next().unwrap());
    tool(&["dump", manifest.to_str().unwrap()]).unwrap().contains("needs release")
}

/// Creates a server's data that uses Bloom filters but has no format marker, as release 0.1.1 wrote it.
fn write_unmarked(dir: &Path) {
    let engine = DB::open_in(Env::current(), dir, Options::default()).unwrap();
    let databases = Databases::open(Arc::new(EngineStore::new(engine.clone())), 16).unwrap();
    databases.sync().unwrap();
    engine.put(b"\0featurebloom", b"").unwrap();
    engine.close().unwrap();
}

#[test]
fn every_source_of_an_older_release_is_told_to_remove_it() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let file = root.path().join("redis.conf");
    std::fs::write(&file, "compatible-with 0.3.0\n").unwrap();
    for flags in [["--compatible-with", "0.4.0"], ["--config", file.to_str().unwrap()]] {
        let said = refusal(&dir, &flags);
        assert!(said.contains("only to 0.5.0: remove that setting"), "{said}");
    }
    let restored = tool(&["restore", "backups", dir.to_str().unwrap(), "--compatible-with", "0.4.0"]);
    assert!(restored.unwrap_err().contains("only to 0.5.0") && !dir.exists());
}

#[test]
fn a_server_marks_older_data_but_an_export_does_not() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    write_unmarked(&dir);
    let export = root.path().join("dump.rdb");
    tool(&["export", export.to_str().unwrap(), "--data-dir", dir.to_str().unwrap()]).unwrap();
    assert!(!is_marked(&dir));

    Process::start(&dir, &[]).terminate();
    assert!(is_marked(&dir));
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
    write_unmarked(dir.path());

    let env = TestEnv::system();
    let engine = DB::open_in(env.env(), dir.path(), Options::default()).unwrap();
    env.fail_writes(true);
    let databases = Databases::open(Arc::new(EngineStore::new(engine)), 16).unwrap();
    assert_eq!(databases.size(0).0, 0);
    assert!(!is_marked(dir.path()));
}

#[test]
#[cfg(target_os = "linux")]
fn a_cluster_marks_all_nodes() {
    let cluster = Cluster::start_with(&["--cluster-groups", "1"]);
    let mut client = Client::new(&cluster.addresses);
    until(|| client.ask(&["BF.ADD", "filter", "item"]).then_some(()));
    for node in ["0", "1", "2"] {
        let dir = cluster.dir.path().join(node).join("cluster");
        until(|| dir.join("COLD").exists().then_some(()));
    }
}
