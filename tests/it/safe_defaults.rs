//! Ordinary operator mistakes under default settings: none loses data, leaves plaintext or removes a password.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::backups::tool;
use crate::cluster::free_addresses;
use crate::support::{Process, Raw, command, eventually, free_port, image};

/// Returns the error of a server that must not start.
fn refusal(command: &mut Command) -> String {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("aikv runs");
    for line in BufReader::new(child.stdout.take().expect("a pipe")).lines() {
        if line.expect("text").contains("listens on") {
            child.kill().expect("our own child");
        }
    }
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(output.status.code(), Some(1), "{command:?}");
    String::from_utf8(output.stderr).expect("text")
}

fn info(client: &mut Raw, section: &str) -> String {
    client.send(format!("INFO {section}\r\n"));
    String::from_utf8(client.bulk().expect("a report")).expect("text")
}

fn await_info(server: &Process, section: &str, part: &str) {
    eventually(part, || info(&mut server.connect(), section).contains(part));
}

fn has_plaintext(dir: &Path) -> bool {
    image(dir).values().any(|bytes| bytes.windows(6).any(|word| word == b"secret"))
}

#[test]
fn a_replica_keeps_its_data_when_its_master_comes_back_empty() {
    for engine in ["aidb", "memory"] {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let address = free_port();
        let port = address.port().to_string();
        let master_flags = ["--port", &port, "--engine", engine];
        let replica_flags = ["--engine", engine, "--replicaof", "127.0.0.1", &port];

        let master = Process::start(dirs[0].path(), &master_flags);
        master.connect().ask("SET only copy", "+OK\r\n");
        let replica = Process::start(dirs[1].path(), &replica_flags);
        await_info(&replica, "replication", "master_link_status:up");
        master.kill();
        replica.kill();

        let master = Process::start(dirs[2].path(), &master_flags);
        let replica = Process::start(dirs[1].path(), &replica_flags);
        await_info(&master, "stats", "sync_full:2");
        replica.connect().ask("GET only", "$4\r\ncopy\r\n");

        assert!(replica.connect().line_after(&format!("REPLICAOF 127.0.0.1 {port}")).starts_with("+OK"));
        await_info(&replica, "replication", "master_link_status:up");
        replica.connect().ask("DBSIZE", ":0\r\n");
    }
}

#[test]
fn a_promoted_replica_keeps_its_writes_despite_its_old_flags() {
    for engine in ["aidb", "memory"] {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let master = Process::start(dirs[0].path(), &[]);
        let port = master.address.port().to_string();
        let flags = ["--engine", engine, "--replicaof", "127.0.0.1", &port];
        master.connect().ask("SET early 1", "+OK\r\n");

        let replica = Process::start(dirs[1].path(), &flags);
        await_info(&replica, "replication", "master_link_status:up");
        replica.connect().ask("REPLICAOF NO ONE", "+OK\r\n");
        replica.connect().ask("SET late 1", "+OK\r\n");
        replica.kill();

        let replica = Process::start(dirs[1].path(), &flags);
        await_info(&master, "stats", "sync_full:3");
        replica.connect().ask("EXISTS early late", ":2\r\n");
    }
}

#[test]
fn a_password_disappears_only_on_confirmation() {
    for engine in ["aidb", "memory"] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &["--engine", engine]);
        let mut client = server.connect();
        client.ask("SET key 1", "+OK\r\n");
        client.ask("CONFIG SET requirepass secret", "+OK\r\n");
        server.kill();

        let flags = ["--engine", engine];
        assert!(refusal(&mut command(dir.path(), &flags)).contains("--confirm no-password"));
        assert!(refusal(command(dir.path(), &flags).env("AIKV_REQUIREPASS", "")).contains("AIKV_REQUIREPASS"));
        assert!(refusal(command(dir.path(), &flags).env("AIKV_REQUIREPAS", "secret")).contains("AIKV_REQUIREPAS"));

        for flags in [&["--engine", engine, "--confirm", "no-password"][..], &flags] {
            Process::start(dir.path(), flags).connect().ask("GET key", "$1\r\n1\r\n");
        }
    }
}

#[test]
fn a_dump_is_not_served_next_to_a_newer_log() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &["--engine", "memory"]);
    let mut client = server.connect();
    client.ask("SAVE", "+OK\r\n");
    client.ask("SET late 1", "+OK\r\n");
    server.kill();

    for persistence in [["--appendonly", "no"], ["--save", "60 1"], ["--engine", "aidb"]] {
        let text = refusal(command(dir.path(), &["--engine", "memory"]).args(persistence));
        assert!(text.contains("--confirm storage"), "{text}");
    }
    Process::start(dir.path(), &["--engine", "memory"]).connect().ask("GET late", "$1\r\n1\r\n");
}

#[test]
fn a_server_with_a_key_leaves_no_plaintext() {
    let scratch = tempfile::tempdir().expect("a directory");
    let [dir, target, key] = ["data", "backups", "key"].map(|name| scratch.path().join(name));
    std::fs::write(&key, format!("1 {}\n", "5e".repeat(32))).expect("written");
    let server = Process::start(&dir, &["--compression", "none"]);
    server.connect().ask("SET old secret", "+OK\r\n");
    server.connect().ask("SAVE", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));
    assert!(has_plaintext(&dir));

    let flags = ["--key-file", key.to_str().expect("text"), "--backup-target", target.to_str().expect("text")];
    assert!(refusal(&mut command(&dir, &flags)).contains("dump.rdb has data in plaintext"));
    std::fs::remove_file(dir.join("dump.rdb")).expect("removed");

    let server = Process::start(&dir, &flags);
    let mut client = server.connect();
    client.ask("SET new secret", "+OK\r\n");
    for line in ["SAVE", "BGSAVE", "CONFIG SET save \"1 1\"", "SHUTDOWN SAVE"] {
        assert!(client.line_after(line).starts_with("-ERR"), "{line}");
    }
    await_info(&server, "everything", "compact_in_progress:0");
    assert!(client.line_after("BACKUP").starts_with('+'));
    await_info(&server, "everything", "backup_in_progress:0");
    assert_eq!(server.terminate(), Some(0));
    assert!(!image(&target).is_empty() && !has_plaintext(scratch.path()));
}

#[test]
fn a_forgotten_file_name_hides_no_data_and_no_password() {
    let port = free_port().port().to_string();
    for (persistence, name) in [("", "--appendfilename"), ("", "--appenddirname"), ("--save=60 1", "--dbfilename")] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut flags = vec!["--port", &port, "--engine", "memory"];
        flags.extend(persistence.split_terminator('='));
        let complete = [&flags[..], &[name, "own", "--requirepass", "word"]].concat();
        let server = Process::start(dir.path(), &complete);
        server.connect().ask("AUTH word\r\nSET key 1", "+OK\r\n+OK\r\n");
        assert_eq!(server.terminate(), Some(0));

        for flags in [&flags[..], &flags[..2]] {
            assert!(refusal(&mut command(dir.path(), flags)).contains("last wrote to"), "{name}");
        }
        assert!(refusal(command(dir.path(), &flags).args(["--confirm", "storage"])).contains("no-password"));

        // The other name does not matter.
        let other = if persistence.is_empty() { "--dbfilename" } else { "--appendfilename" };
        let server = Process::start(dir.path(), &[&complete[..], &[other, "unused"]].concat());
        server.connect().ask("AUTH word\r\nGET key", "+OK\r\n$1\r\n1\r\n");
    }
}

#[test]
fn a_dump_that_appears_after_a_clean_stop_is_not_ignored() {
    let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    for dir in [&own, &other] {
        let server = Process::start(dir.path(), &["--engine", "memory"]);
        server.connect().ask(&format!("SET {} 1\r\nSAVE", dir.path().display()), "+OK\r\n+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
    }
    assert_eq!(Process::start(own.path(), &["--engine", "memory"]).terminate(), Some(0));

    std::fs::copy(other.path().join("dump.rdb"), own.path().join("dump.rdb")).expect("copied");
    assert!(refusal(&mut command(own.path(), &["--engine", "memory"])).contains("RDB file that may be newer"));
}

#[test]
fn a_copy_of_a_directory_still_needs_a_password() {
    let scratch = tempfile::tempdir().expect("a directory");
    let [dir, copy, node] = ["data", "copy", "node"].map(|name| format!("{}/{name}", scratch.path().display()));
    let server = Process::start(dir.as_ref(), &["--requirepass", "word"]);
    server.connect().ask("AUTH word\r\nSET key 1", "+OK\r\n+OK\r\n");
    assert_eq!(server.terminate(), Some(0));

    assert!(tool(&["backup", "create", &dir, &copy]).is_err_and(|why| why.contains("send BACKUP")));
    tool(&["checkpoint", &dir, &copy]).expect("a copy");
    assert!(refusal(&mut command(copy.as_ref(), &[])).contains("had a password"));
    if cfg!(target_os = "linux") {
        let address = free_addresses()[0];
        let flags = format!("--port {} --cluster-nodes {address} --cluster-load {dir}", address.port());
        let output = command(node.as_ref(), &[]).args(flags.split(' ')).output().expect("aikv runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("had a password"), "{output:?}");
    }
}
