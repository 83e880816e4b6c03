//! Backups of running servers and clusters, and their restores.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use crate::cluster::{Client, Cluster, refusal, text, until};
use crate::http::{get, open_port};
use crate::support::{Process, Raw};
use std::fs;
use std::path::Path;
use std::process::Command;

const LIBRARY: &str = "#!lua name=app\nredis.register_function('one', function() return 1 end)";
/// One write for each kind of data that a backup contains.
const WRITES: [&[&str]; 4] = [
    &["SET", "a", "then"],
    &["RPUSH", "b", "x", "y"],
    &["FUNCTION", "LOAD", "REPLACE", LIBRARY],
    &["ACL", "SETUSER", "app", "on", ">word", "~*", "+@all"],
];
const READS: [(&[&str], &str); 4] = [
    (&["GET", "a"], "then"),
    (&["LINDEX", "b", "1"], "y"),
    (&["FCALL", "one", "1", "a"], ":1"),
    (&["AUTH", "app", "word"], "+OK"),
];

fn ask(client: &mut Client<'_>, args: &[&str]) -> String {
    until(|| client.ask(args).then(|| client.reply.trim_end().to_owned()))
}

fn check(client: &mut Client<'_>) {
    for (args, reply) in &READS {
        assert_eq!(ask(client, args), *reply);
    }
}

pub(crate) fn tool(words: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_aidb")).args(words).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Restores a backup and starts a server with the flags that the CLI prints.
fn check_restored(target: &str, flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let restore = [&["restore", target, dir.path().to_str().unwrap()], flags].concat();
    let said = tool(&restore).unwrap();
    assert!(tool(&restore).unwrap_err().contains("is not empty"));
    let advice: Vec<&str> = said.split_once("with: aikv").unwrap().1.split_whitespace().collect();
    let server = Process::start(dir.path(), &advice);
    until(|| (server.connect().line_after("PING") == "+PONG\r\n").then_some(()));
    check(&mut Client::new(&[server.address]));
}

fn await_info(client: &mut Raw, field: &str) {
    until(|| text(client, "INFO backup").contains(field).then_some(()));
}

#[test]
fn a_server_is_restored_with_keys_functions_and_users() {
    for engine in ["aidb", "memory"] {
        let dir = tempfile::tempdir().unwrap();
        let target = &format!("{}/backups", dir.path().display());
        let server = Process::start(
            &dir.path().join("data"),
            &["--engine", engine, "--backup-target", target, "--backup-keep", "2"],
        );
        let client = &mut Client::new(std::slice::from_ref(&server.address));
        for args in &WRITES {
            ask(client, args);
        }

        for command in &["BACKUP", "BACKUP", "BACKUP", "FLUSHALL", "BACKUP"] {
            assert_eq!(ask(client, &[command]), "+OK");
        }
        assert_eq!(tool(&["backup", "list", target]).unwrap().lines().count(), 3, "the empty backup evicted another");
        assert!(tool(&["restore", target, &format!("{target}.new")]).unwrap_err().contains("--number"));
        assert!(tool(&["backup", "verify", target, "--number", "1"]).unwrap_err().contains("there is no backup 1"));
        assert!(tool(&["backup", "verify", target, "--number", "2"]).unwrap().contains("2 keys read: sound"));
        check_restored(target, &["--number", "2"]);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_cluster_backup_restores_to_a_cluster_or_a_single_server() {
    let dir = tempfile::tempdir().unwrap();
    let [target, keys] = &["backups", "keys"].map(|name| format!("{}/{name}", dir.path().display()));
    fs::write(keys, format!("1 {}", "ab".repeat(32))).unwrap();
    let cluster = Cluster::start_with(&["--backup-target", target, "--key-file", keys]);
    cluster.settle();
    let client = &mut Client::new(&cluster.addresses);
    for args in &WRITES {
        ask(client, args);
    }

    assert_eq!(ask(client, &["ACL", "SETUSER", "default", "-flushall"]), "+OK");
    until(|| (cluster.node(1).connect().line_after("BACKUP") == "+OK\r\n").then_some(()));
    drop(cluster);
    assert!(tool(&["backup", "verify", target]).unwrap_err().contains("--key-file"));
    check_restored(target, &["--key-file", keys]);

    let flags = ["--key-file", keys, "--cluster-groups", "1", "--requirepass", "new"];
    let cluster = Cluster::load(Some(target.into()), &flags);
    let is_served = |mut raw: Raw| {
        raw.line_after("AUTH app word") == "+OK\r\n"
            && raw.line_after("FCALL one 1 a") == ":1\r\n"
            && raw.line_after("EXISTS a b") == ":2\r\n"
    };
    until(|| is_served(cluster.node(2).connect()).then_some(()));
    until(|| cluster.node(2).connect().line_after("GET a").starts_with("-NOAUTH").then_some(()));
}

#[test]
fn a_failed_or_overdue_backup_is_reported_until_the_next_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let [target, log] = &["backups", "log"].map(|name| format!("{}/{name}", dir.path().display()));
    fs::write(target, "a file is in the way").unwrap();
    let server = Process::start(
        &dir.path().join("data"),
        &["--backup-target", target, "--backup-every", "1s", "--logfile", log],
    );
    let client = &mut server.connect();
    for field in &["aidb_backup_last_status:err", "aidb_backup_late:1"] {
        await_info(client, field);
    }

    let metrics = get(open_port(client), "/metrics").1;
    assert!(metrics.contains("\naidb_backup_last_status 0") && metrics.contains("\naidb_backup_late 1"));
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("has failed") && log.contains("a backup is late"), "{log}");
    fs::remove_file(target).unwrap();
    await_info(client, "aidb_backup_last_status:ok");
    client.ask("CONFIG SET backup-every 1h", "+OK\r\n");
    await_info(client, "aidb_backup_late:0");
}

#[test]
fn a_server_notices_another_one_at_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let [target, log] = &["backups", "log"].map(|name| format!("{}/{name}", dir.path().display()));
    let servers = ["one", "other"]
        .map(|name| Process::start(&dir.path().join(name), &["--backup-target", target, "--logfile", log]));
    for server in &servers {
        server.connect().ask("BACKUP", "+OK\r\n");
    }
    // A short interval makes the server read the target soon.
    servers[0].connect().ask("CONFIG SET backup-every 1s", "+OK\r\n");
    until(|| fs::read_to_string(log).unwrap().contains("another server has written").then_some(()));
}

#[test]
fn a_server_deletes_only_its_own_backups() {
    let dir = tempfile::tempdir().unwrap();
    let target = &format!("{}/backups", dir.path().display());
    for name in ["one", "other", "other"] {
        let server = Process::start(&dir.path().join(name), &["--backup-target", target, "--backup-keep", "1"]);
        server.connect().ask("BACKUP", "+OK\r\n");
    }
    let is_sound = |number| tool(&["backup", "verify", target, "--number", number]).is_ok();
    assert_eq!(["1", "2", "3"].map(is_sound), [true, false, true]);
}

#[test]
fn a_server_and_a_copy_of_its_directory_keep_their_backups_apart() {
    let dir = tempfile::tempdir().unwrap();
    let target = &format!("{}/backups", dir.path().display());
    let [one, copy] = &["one", "copy"].map(|name| dir.path().join(name));
    let back_up = |data: &Path| {
        Process::start(data, &["--backup-target", target, "--backup-keep", "1"]).connect().ask("BACKUP", "+OK\r\n");
    };
    back_up(one);
    fs::create_dir(copy).unwrap();
    fs::copy(one.join("backup-origin"), copy.join("backup-origin")).unwrap();
    for data in [one, copy, copy, one] {
        back_up(data);
    }
    let is_sound = |number| tool(&["backup", "verify", target, "--number", number]).is_ok();
    assert_eq!(["1", "2", "3", "4", "5"].map(is_sound), [false, false, false, true, true]);
}

#[test]
fn wrong_targets_and_unfinished_restores_are_refused_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    assert!(refusal(dir.path(), &["--backup-every", "1d"]).contains("--backup-target"));
    assert!(refusal(dir.path(), &["--backup-target", "ftp://x"]).contains("s3://BUCKET/PREFIX"));
    fs::write(dir.path().join("INCOMPLETE"), "").unwrap();
    assert!(refusal(dir.path(), &["--engine", "memory"]).contains("restore again"));
}

/// The archive holds an encrypted three-node cluster backup and a memory engine backup, both taken after [`WRITES`].
#[test]
fn backups_of_the_first_format_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join("corpus/formats/v7/repository.tar");
    assert!(Command::new("tar").arg("-xf").arg(golden).current_dir(&dir).status().unwrap().success());
    let [target, keys] = &["backups", "keys"].map(|name| format!("{}/{name}", dir.path().display()));
    check_restored(target, &["--number", "1", "--key-file", keys]);
    check_restored(target, &["--number", "2"]);
}

#[test]
fn a_target_missing_the_last_backup_is_refused_until_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let [target, away] = &["backups", "away"].map(|name| format!("{}/{name}", dir.path().display()));
    let start = |target: &str| Process::start(&dir.path().join("data"), &["--backup-target", target]);
    start(target).connect().ask("BACKUP", "+OK\r\n");
    fs::rename(target, away).unwrap();
    let server = start(target);
    let client = &mut server.connect();
    await_info(client, "aidb_backup_last_status:err");
    assert!(client.line_after("BACKUP").contains("BACKUP ANEW") && !Path::new(target).exists());
    for line in &["BACKUP ANEW", "BACKUP"] {
        client.ask(line, "+OK\r\n");
    }

    await_info(client, "aidb_backup_last_status:ok");
    drop(server);
    start(&format!("{target}.other")).connect().ask("BACKUP", "+OK\r\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn every_node_knows_the_last_backup_of_its_cluster() {
    let target = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_with(&["--backup-target", target.path().to_str().unwrap(), "--cluster-groups", "1"]);
    until(|| (cluster.node(0).connect().line_after("BACKUP") == "+OK\r\n").then_some(()));
    fs::remove_dir_all(target.path()).unwrap();
    for address in &cluster.addresses {
        let mut node = Raw::connect((address.ip(), address.port() + 20_000).into());
        let reply = until(|| Some(node.line_after("BACKUP")).filter(|reply| !reply.contains("CLUSTER")));
        assert!(reply.contains("BACKUP ANEW"), "{reply}");
    }
}

#[test]
fn a_check_of_an_empty_mount_point_fails() {
    let dir = tempfile::tempdir().unwrap();
    for [command, verb] in [["aof", "verify"], ["aof", "list"], ["aof", "metrics"], ["backup", "verify"]] {
        assert!(
            tool(&[command, verb, dir.path().to_str().unwrap()]).unwrap_err().contains("mounted"),
            "{command} {verb}"
        );
    }
}
