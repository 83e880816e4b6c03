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

        replica.connect().ask(&format!("REPLICAOF 127.0.0.1 {port}"), "+OK\r\n");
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

        // The last two have forgotten the port as well.
        for flags in [&flags[..], &flags[..2], &flags[2..], &[]] {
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
fn a_dump_of_another_program_is_not_ignored() {
    let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    for dir in [&own, &other] {
        let server = Process::start(dir.path(), &["--engine", "memory"]);
        server.connect().ask(&format!("SET {} 1\r\nSAVE", dir.path().display()), "+OK\r\n+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
    }

    let dump = own.path().join("dump.rdb");
    let original = std::fs::read(&dump).expect("read");
    for signal in ["TERM", "KILL"] {
        let server = Process::start(own.path(), &["--engine", "memory"]);
        server.connect().ask("SET late 1", "+OK\r\n");
        server.signal(signal);
        server.wait();

        std::fs::copy(other.path().join("dump.rdb"), &dump).expect("copied");
        assert!(refusal(&mut command(own.path(), &["--engine", "memory"])).contains("RDB file that may be newer"));
        std::fs::write(&dump, &original).expect("written");
    }
}

/// Starts a memory-engine server, sends it `requests` that each reply with `OK`, and kills it.
fn run_in_memory(dir: &Path, flags: &[&str], requests: &[&str]) {
    let server = Process::start(dir, &[&["--engine", "memory"], flags].concat());
    for line in requests {
        server.connect().ask(line, "+OK\r\n");
        if line.contains("appendonly") {
            eventually("the log follows the setting", || {
                let text = info(&mut server.connect(), "persistence");
                text.contains("aof_current_size") == line.ends_with("yes") && text.contains("aof_rewrite_in_progress:0")
            });
        }
    }
    server.kill();
}

fn refusal_in_memory(dir: &Path, flags: &[&str]) -> String {
    refusal(command(dir, &["--engine", "memory"]).args(flags))
}

#[test]
fn an_abandoned_log_is_not_served() {
    const NO_LOG: &[&str] = &["--appendonly", "no"];
    let abandon = |later: &[&str]| {
        let dir = tempfile::tempdir().expect("a directory");
        let requests = [&["SAVE", "SET key 1", "CONFIG SET appendonly no", "SET key 2"], later].concat();
        run_in_memory(dir.path(), &[], &requests);
        dir
    };

    let dir = abandon(&[]);
    assert!(refusal_in_memory(dir.path(), &[]).contains("was turned off"));
    assert!(refusal_in_memory(dir.path(), NO_LOG).contains("append-only file that may be newer"));
    run_in_memory(dir.path(), &["--confirm", "storage"], &[]);
    Process::start(dir.path(), &["--engine", "memory"]).connect().ask("GET key", "$1\r\n1\r\n");

    for (later, flags) in [("SAVE", NO_LOG), ("CONFIG SET appendonly yes", &[])] {
        let dir = abandon(&[later]);
        let server = Process::start(dir.path(), &[&["--engine", "memory"], flags].concat());
        server.connect().ask("GET key", "$1\r\n2\r\n");
    }

    // A start can turn the log off too.
    let dir = tempfile::tempdir().expect("a directory");
    run_in_memory(dir.path(), &[], &["SET key 1"]);
    run_in_memory(dir.path(), &["--appendonly", "no", "--confirm", "storage"], &["SET key 2"]);
    assert!(refusal_in_memory(dir.path(), &[]).contains("was turned off"));
}

#[test]
fn a_snapshot_straight_after_turning_the_log_off_is_the_latest() {
    const OFF: &str = "CONFIG SET appendonly no";
    let cases = [
        (&[OFF, "SET key 2", "SAVE"][..], "KILL"),
        (&["BGREWRITEAOF", OFF, "SET key 2", "SAVE"], "KILL"),
        (&[OFF, "CONFIG SET appendonly yes", OFF, "SET key 2", "SAVE"], "KILL"),
        (&["SET key 2", "SAVE", OFF], "TERM"),
    ];
    for (requests, signal) in cases.repeat(3) {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &["--engine", "memory", "--appendonly", "yes", "--save", "3600 1"]);
        let mut client = server.connect();
        client.ask("SET key 1", "+OK\r\n");
        for line in requests {
            assert!(client.line_after(line).starts_with('+'), "{line}");
        }
        server.signal(signal);
        server.wait();

        let server = Process::start(dir.path(), &["--engine", "memory", "--appendonly", "no"]);
        server.connect().ask("GET key", "$1\r\n2\r\n");
    }
}

#[test]
fn a_log_that_is_turned_on_during_an_export_is_the_latest() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &["--engine", "memory", "--save", "3600 1"]);
    let mut client = server.connect();
    // Enough keys for the export to outlast the next requests.
    client.ask("EVAL \"for i = 1, 20000 do redis.call('SET', i, i) end return 1\" 0", ":1\r\n");
    assert!(client.line_after("BGREWRITEAOF").starts_with('+'));
    eventually("the export begins", || dir.path().join("appendonlydir").exists());
    client.ask("CONFIG SET appendonly yes", "+OK\r\n");
    await_info(&server, "persistence", "aof_rewrite_in_progress:0");
    client.ask("SET late 1", "+OK\r\n");
    server.kill();
    assert!(refusal_in_memory(dir.path(), &["--appendonly", "no"]).contains("append-only file that may be newer"));
}

#[test]
fn a_server_whose_files_were_deleted_does_not_start_empty() {
    for (flags, later_flags, lost) in [
        ("--engine=memory=--save=60 1", "", "RDB file"),
        ("--engine=memory=--save=60 1=--appendonly=yes", "", "RDB file"),
        ("--engine=memory=--save=60 1", "--appendonly=yes", "RDB file"),
        ("--engine=memory", "--appendonly=no", "append-only file"),
        ("--engine=aidb", "", "database"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut flags = Vec::from_iter(flags.split('='));
        let server = Process::start(dir.path(), &flags);
        server.connect().ask("SET key 1", "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));

        let record = std::fs::read(dir.path().join("dataset")).expect("read");
        std::fs::remove_dir_all(dir.path()).expect("removed");
        std::fs::create_dir(dir.path()).expect("created");
        std::fs::write(dir.path().join("dataset"), record).expect("written");

        flags.extend(later_flags.split_terminator('='));
        let text = refusal(&mut command(dir.path(), &flags));
        assert!(text.contains(&format!("has lost the {lost}")) && text.contains("--confirm storage"), "{text}");
        for flags in [[&flags[..], &["--confirm", "storage"]].concat(), flags] {
            Process::start(dir.path(), &flags).connect().ask("DBSIZE", ":0\r\n");
        }
    }
}

#[test]
fn leftovers_of_the_disk_engine_do_not_count_as_a_database() {
    for removed in [&["CURRENT", "MANIFEST", "wal"][..], &["CURRENT", "wal"]] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &[]);
        server.connect().ask("SET key 1", "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));

        for entry in std::fs::read_dir(dir.path()).expect("listed").map(|entry| entry.expect("an entry")) {
            if removed.iter().any(|name| entry.file_name().to_string_lossy().starts_with(name)) {
                std::fs::remove_file(entry.path()).or_else(|_| std::fs::remove_dir_all(entry.path())).expect("removed");
            }
        }
        let text = refusal(&mut command(dir.path(), &[]));
        assert!(text.contains("has lost the database") && text.contains("--confirm storage"), "{text}");
        for flags in [&["--confirm", "storage"][..], &[]] {
            Process::start(dir.path(), flags).connect().ask("DBSIZE", ":0\r\n");
        }
    }
}

/// Runs a memory-engine server until it has rewritten its log and logged one more write, and then sends it `signal`.
fn rewrite_log(dir: &Path, signal: &str) {
    let server = Process::start(dir, &["--engine", "memory", "--aof-use-rdb-preamble", "no"]);
    let mut client = server.connect();
    client.ask("SET early 1", "+OK\r\n");
    assert!(client.line_after("BGREWRITEAOF").starts_with('+'));
    await_info(&server, "persistence", "aof_rewrite_in_progress:0");
    client.ask("SET late 1", "+OK\r\n");
    server.signal(signal);
    server.wait();
}

#[test]
fn a_log_that_has_shrunk_since_a_clean_stop_is_refused() {
    type Change = fn(&[u8]) -> Vec<u8>;
    let changes: [(&str, Change); 5] = [
        (".incr.aof", |_| Vec::new()),
        (".incr.aof", |bytes| bytes[..bytes.len() - 3].to_vec()),
        (".incr.aof", |bytes| vec![0; bytes.len()]),
        (".base.aof", |_| Vec::new()),
        (".manifest", |bytes| bytes.split_inclusive(|byte| *byte == b'\n').next().expect("a line").to_vec()),
    ];
    for (suffix, change) in changes {
        let dir = tempfile::tempdir().expect("a directory");
        rewrite_log(dir.path(), "TERM");
        // A later crash does not erase the knowledge.
        run_in_memory(dir.path(), &[], &[]);

        let log = dir.path().join("appendonlydir");
        let mut paths = std::fs::read_dir(&log).expect("listed").map(|entry| entry.expect("an entry").path());
        let path = paths.find(|path| path.to_string_lossy().ends_with(suffix)).expect(suffix);
        std::fs::write(&path, change(&std::fs::read(&path).expect("read"))).expect("written");

        let before = image(&log);
        let text = refusal_in_memory(dir.path(), &[]);
        assert!(text.contains("at the last clean stop") && text.contains("--confirm storage"), "{text}");
        assert_eq!(image(&log), before);
        run_in_memory(dir.path(), &["--confirm", "storage"], &[]);
        run_in_memory(dir.path(), &[], &[]);
    }
}

#[test]
fn a_rewritten_or_new_log_may_be_shorter() {
    let dir = tempfile::tempdir().expect("a directory");
    let stop_with_long_log = || {
        let server = Process::start(dir.path(), &["--engine", "memory"]);
        server.connect().ask(&format!("SET early {}", "x".repeat(5000)), "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
    };

    // The record stays as it is, as it would under release 0.5.0.
    stop_with_long_log();
    rewrite_log(dir.path(), "KILL");
    stop_with_long_log();

    let server = Process::start(dir.path(), &["--engine", "memory"]);
    server.connect().ask("SET early 1\r\nCONFIG SET appendonly no\r\nSAVE", "+OK\r\n+OK\r\n+OK\r\n");
    server.kill();
    std::fs::remove_dir_all(dir.path().join("appendonlydir")).expect("removed");
    for _ in 0..2 {
        Process::start(dir.path(), &["--engine", "memory"]).connect().ask("EXISTS early late", ":2\r\n");
    }
}

#[test]
fn a_log_with_more_databases_names_the_setting() {
    for line in ["SELECT 20\r\nSET key 2", "MOVE key 20", "COPY key key DB 20", "SWAPDB 0 20"] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &["--engine", "memory", "--databases", "32"]);
        let mut client = server.connect();
        for line in ["SET key 1"].into_iter().chain(line.lines()) {
            assert!(!client.line_after(line).starts_with('-'), "{line}");
        }
        server.kill();
        let text = refusal_in_memory(dir.path(), &[]);
        assert!(text.contains("increase the `databases` setting"), "{text}");
    }
}

#[test]
fn a_server_that_cannot_start_advises_no_command() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &[]);
    server.connect().ask("SET key 1\r\nCOMPACT", "+OK\r\n+OK\r\n");
    await_info(&server, "everything", "aidb_compact_completed:1");
    assert_eq!(server.terminate(), Some(0));

    let mut paths = std::fs::read_dir(dir.path()).expect("listed").map(|entry| entry.expect("an entry").path());
    let table = paths.find(|path| path.extension().is_some_and(|extension| extension == "sst")).expect("a table");
    let mut bytes = std::fs::read(&table).expect("read");
    bytes[20] ^= 1;
    std::fs::write(&table, bytes).expect("written");
    let text = refusal(&mut command(dir.path(), &[]));
    let error = text.lines().last().expect("an error");
    assert!(error.contains("aidb repair") && !error.contains("DISCARD"), "{text}");
}

#[test]
fn a_log_that_a_downgrade_would_ignore_needs_its_setting() {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(refusal_in_memory(dir.path(), &["--compatible-with", "0.5.0"]).contains("appendonly yes"));
    run_in_memory(dir.path(), &["--compatible-with", "0.5.0", "--appendonly", "yes"], &["SET key 1"]);
}

#[test]
fn a_record_is_distrusted_after_a_downgrade() {
    let [dir, master_dir] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let dump = master_dir.path().join("dump.rdb");
    run_in_memory(master_dir.path(), &["--save", ""], &["SET key 1", "SAVE"]);
    tool(&["import", dump.to_str().expect("text"), "--data-dir", dir.path().to_str().expect("text")])
        .expect("imported");

    // Release 0.5.0 writes its ID file, and leaves the record saying that the import is unchanged.
    let record = std::fs::read(dir.path().join("dataset")).expect("read");
    Process::start(dir.path(), &[]).connect().ask("SET late 1", "+OK\r\n");
    std::fs::write(dir.path().join("dataset"), record).expect("written");
    std::fs::write(dir.path().join("dataset-id"), "00000000000000ab\n").expect("written");

    let master = Process::start(master_dir.path(), &["--engine", "memory", "--save", ""]);
    let replica = Process::start(dir.path(), &["--replicaof", "127.0.0.1", &master.address.port().to_string()]);
    await_info(&replica, "replication", "this replica may have later writes");
    replica.connect().ask("EXISTS key late", ":2\r\n");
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
