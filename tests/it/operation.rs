//! Unattended operation: monitoring statistics, buffer and backlog limits, and revoked access.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::time::Instant;

use crate::replica::{TIMEOUT, follow};
use crate::support::{InProcess, Raw, image, request, until_blocked};

fn text(client: &mut Raw, line: &str) -> String {
    client.send(format!("{line}\r\n"));
    String::from_utf8(client.bulk().unwrap_or_default()).expect("text")
}

#[track_caller]
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

/// Repeats a request until its reply contains `part`.
#[track_caller]
fn until_reply_contains(client: &mut Raw, line: &str, part: &str) {
    until(part, || text(client, line).contains(part));
}

/// Starts a replica, and waits for its link.
fn replica_of(master: &InProcess, settings: &[(&str, &str)]) -> (InProcess, Raw) {
    let replica = InProcess::start(settings);
    let mut client = replica.connect();
    follow(replica.address(), master.address());
    until_reply_contains(&mut client, "INFO replication", "master_link_status:up");
    (replica, client)
}

/// Overwrites one key until `megabytes` have been written.
fn write_megabytes(client: &mut Raw, megabytes: usize) {
    let set = request(&["SET", "large", &"v".repeat(1 << 20)]);
    for _ in 0..megabytes {
        client.send(&set);
        client.expect("+OK\r\n");
    }
}

#[test]
fn late_and_refused_commands_are_counted() {
    let server = InProcess::start(&[]);
    let [admin, reader, popper] = &mut [(); 3].map(|()| server.connect());
    admin.ask("XGROUP CREATE jobs g $ MKSTREAM", "+OK\r\n");
    let id = popper.line_after("CLIENT ID");
    reader.send("XREADGROUP GROUP g me BLOCK 0 STREAMS jobs >\r\n");
    popper.send("BLPOP list 0\r\n");
    until_blocked(admin, 2);
    admin.ask("XGROUP DESTROY jobs g", ":1\r\n");
    admin.ask(&format!("CLIENT UNBLOCK {} ERROR", id[1..].trim()), ":1\r\n");
    assert!(reader.line().starts_with("-NOGROUP") && popper.line().starts_with("-UNBLOCKED"));
    assert!(admin.line_after("GET").starts_with("-ERR wrong number"));
    let info = text(admin, "INFO everything");

    for (start, end) in [
        ("errorstat_NOGROUP", "count=1"),
        ("errorstat_UNBLOCKED", "count=1"),
        ("total_error_replies", ":3"),
        ("cmdstat_xreadgroup:calls=1,", "rejected_calls=0,failed_calls=1"),
        ("cmdstat_blpop:calls=1,", "rejected_calls=0,failed_calls=1"),
        ("cmdstat_get:calls=0,", "rejected_calls=1,failed_calls=0"),
    ] {
        assert!(info.lines().any(|line| line.starts_with(start) && line.ends_with(end)), "{start}: {info}");
    }
}

#[test]
fn a_pause_holds_clients_and_the_master() {
    let master = InProcess::start(&[]);
    let (replica, mut admin) = replica_of(&master, &[]);
    let writer = &mut master.connect();
    let publisher = &mut replica.connect();
    admin.ask("CLIENT PAUSE 1000000 WRITE", "+OK\r\n");
    publisher.send("PUBLISH news 1\r\n");
    until_blocked(&mut admin, 1);
    assert_eq!(text(&mut admin, "CLIENT LIST").matches(" flags=b ").count(), 1);
    writer.ask("SET later 1", "+OK\r\n");
    writer.ask("WAIT 1 200", ":0\r\n");
    admin.ask("GET later", "$-1\r\n");
    writer.send("WAIT 1 0\r\n");
    until_blocked(&mut master.connect(), 1);
    admin.ask("CLIENT UNPAUSE", "+OK\r\n");
    publisher.expect(":0\r\n");
    writer.expect(":1\r\n");
    admin.ask("GET later", "$1\r\n1\r\n");
    until_blocked(&mut admin, 0);
}

#[test]
fn a_replica_reports_whether_it_ever_had_a_link() {
    let master = InProcess::start(&[]);
    let (_replica, mut client) = replica_of(&master, &[]);
    let refusing = InProcess::start(&[("requirepass", "unknown")]);
    let mut is_new_after = |line: &str| {
        client.ask(line, "+OK\r\n");
        client.ask(&format!("REPLICAOF 127.0.0.1 {}", refusing.address().port()), "+OK\r\n");
        text(&mut client, "INFO replication").contains("master_link_down_since_seconds:-1\r\n")
    };
    assert_eq!([is_new_after("SELECT 0"), is_new_after("REPLICAOF NO ONE")], [false, true]);
}

#[test]
fn replicas_and_monitors_are_disconnected_when_permissions_are_revoked() {
    let server = InProcess::start(&[]);
    let admin = &mut server.connect();
    for (command, withdrawal, reply) in [
        ("PSYNC ? -1", "ACL DELUSER u", ":1\r\n"),
        ("SYNC", "ACL SETUSER u -sync", "+OK\r\n"),
        ("MONITOR", "ACL SETUSER u -monitor", "+OK\r\n"),
    ] {
        admin.ask("ACL SETUSER u on nopass +@all", "+OK\r\n");
        let mut client = server.connect();
        client.ask("AUTH u x", "+OK\r\n");
        client.line_after(command);
        admin.ask("ACL SETUSER other on", "+OK\r\n");
        assert!(text(admin, "CLIENT LIST").contains("user=u "), "{command}");
        admin.ask(withdrawal, reply);
        until(command, || !text(admin, "CLIENT LIST").contains("user=u "));
    }
}

#[test]
fn an_idle_connection_frees_its_buffers() {
    let server = InProcess::start(&[]);
    let admin = &mut server.connect();
    let client = &mut server.connect();
    let list = format!("CLIENT LIST ID {}", client.line_after("CLIENT ID")[1..].trim());
    for _ in 0..2 {
        client.send("SET key value\r\n".repeat(1000));
        client.expect("+OK\r\n".repeat(1000));
        until_reply_contains(admin, &list, " tot-mem=0 ");
    }
}

#[test]
fn exceeding_the_normal_output_buffer_limit_closes_the_connection() {
    let server = InProcess::start(&[("client-output-buffer-limit", "normal 100kb 0 0")]);
    let admin = &mut server.connect();
    write_megabytes(admin, 1);
    assert_eq!(server.connect().line_after("GET large"), "");
    admin.ask("CONFIG SET client-output-buffer-limit \"normal 0 100kb 0\"", "+OK\r\n");
    let mut deaf = server.connect();
    deaf.send("GET large\r\n".repeat(100));
    until_reply_contains(admin, "INFO stats", "client_output_buffer_limit_disconnections:2\r\n");
}

#[test]
fn a_sync_client_needs_to_send_no_acknowledgements() {
    let server = InProcess::start(&[("repl-timeout", "1"), ("repl-ping-replica-period", "1")]);
    let mut tool = server.connect();
    tool.send("SYNC\r\n");
    let mut received = Vec::new();
    for _ in 0..4 {
        while !received.to_ascii_lowercase().ends_with(b"ping\r\n") {
            received.extend(tool.read(1));
        }
        received.clear();
    }
    assert!(text(&mut server.connect(), "INFO replication").contains("connected_slaves:1"));
}

#[test]
fn a_snapshot_alone_begins_no_backlog() {
    let server = InProcess::start(&[]);
    let mut tool = server.connect();
    tool.ask("REPLCONF rdb-only 1", "+OK\r\n");
    tool.send("SYNC\r\n");
    assert!(tool.rest().contains("REDIS"));
    assert!(text(&mut server.connect(), "INFO replication").contains("repl_backlog_active:0"));
}

#[test]
fn the_backlog_on_disk_follows_its_setting_whatever_a_replica_needs() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = [("engine", "aidb"), ("dir", dir.path().to_str().expect("text")), ("repl-backlog-disk-size", "2mb")];
    let master = InProcess::start(&settings);
    let admin = &mut master.connect();
    let mut deaf = master.connect();
    let megabytes = || image(&dir.path().join("replication")).values().map(Vec::len).sum::<usize>() >> 20;
    deaf.line_after("PSYNC ? -1");
    write_megabytes(admin, 40);
    assert!((2..16).contains(&megabytes()), "{}", megabytes());
    admin.ask("CONFIG SET repl-backlog-disk-size 0", "+OK\r\n");
    until("no files", || megabytes() == 0);
    admin.ask("CONFIG SET repl-backlog-disk-size 1gb", "+OK\r\n");
    until("a new backlog", || {
        write_megabytes(admin, 1);
        megabytes() > 1
    });
}

/// Acts as the master of `replica`, and answers its handshake with a full resync that starts with `bytes`.
fn announce_copy(replica: &InProcess, bytes: &[u8]) -> Raw {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    follow(replica.address(), listener.local_addr().expect("an address"));
    let mut link = Raw::of(listener.accept().expect("the replica connects").0);
    loop {
        match link.line().trim_end() {
            "PING" => link.send("+PONG\r\n"),
            "REPLCONF" => link.send("+OK\r\n"),
            "PSYNC" => break,
            line => assert!(!line.is_empty(), "the connection closed during the handshake"),
        }
    }
    link.send([format!("+FULLRESYNC {} 7\r\n", "a".repeat(40)).as_bytes(), bytes].concat());
    link
}

#[test]
fn an_unloadable_library_stops_replication_and_is_reported() {
    let code = b"#!lua name=odd\nerror('no')";
    let copy = |content: &[u8]| {
        let file = [b"REDIS0010", content, b"\xff\0\0\0\0\0\0\0\0"].concat();
        [format!("${}\r\n", file.len()).as_bytes(), &file].concat()
    };
    let load = format!("*3\r\n$8\r\nFUNCTION\r\n$4\r\nLOAD\r\n${}\r\n", code.len());
    let in_copy = copy(&[&[0xf5, code.len() as u8][..], code].concat());
    let in_stream = [&copy(b"")[..], load.as_bytes(), code, b"\r\n"].concat();
    for bytes in [in_copy, in_stream] {
        let replica = InProcess::start(&[]);
        let _link = announce_copy(&replica, &bytes);
        let client = &mut replica.connect();
        until("the link stops", || text(client, "INFO replication").contains("function library odd is not loaded"));
        assert!(text(client, "INFO replication").contains("master_link_status:down"));
    }
}

#[test]
fn a_replica_may_delete_its_data_before_a_full_resync() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings = [("engine", "aidb"), ("dir", dir.path().to_str().expect("text"))];
    let replica = InProcess::start(&[&settings[..], &[("repl-diskless-load", "flush-before-load")]].concat());
    let client = &mut replica.connect();
    client.ask("SET old 1", "+OK\r\n");

    // This master never sends the rest of its snapshot.
    let _link = announce_copy(&replica, b"$1000\r\nREDIS");
    until("no keys", || !text(client, "INFO keyspace").contains("db0"));
    assert!(client.line_after("GET old").starts_with("-LOADING"));
    drop(replica);
    let replica = InProcess::start(&settings);
    assert!(
        text(&mut replica.connect(), "INFO replication").contains("role:slave"),
        "the replica became an empty master"
    );
    let master = InProcess::start(&[]);
    master.connect().ask("SET new 1", "+OK\r\n");
    follow(replica.address(), master.address());
    until_reply_contains(&mut replica.connect(), "GET new", "1");
}

#[test]
fn info_names_settings_without_effect() {
    let server = InProcess::start(&[("replica-read-only", "no"), ("requirepass", "first")]);
    let client = &mut server.connect();
    client.ask("AUTH first", "+OK\r\n");
    assert!(text(client, "INFO aidb").contains("aidb_settings_without_effect:replica-read-only\r\n"));
    client.ask("CONFIG SET replica-read-only yes", "+OK\r\n");
    client.ask("ACL SETUSER default nopass", "+OK\r\n");
    assert!(text(client, "INFO aidb").contains("aidb_settings_without_effect:requirepass\r\n"));
}

#[cfg(target_os = "linux")]
#[test]
fn the_process_list_shows_no_password() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = crate::support::Process::start(dir.path(), &["--requirepass", "sesame", "--maxclients", "77"]);
    let client = &mut server.connect();
    client.ask("AUTH sesame", "+OK\r\n");
    let info = text(client, "INFO server");
    let id = info.lines().find_map(|line| line.strip_prefix("process_id:")).expect("a number");
    let line = std::fs::read_to_string(format!("/proc/{id}/cmdline")).expect("a command line").replace('\0', " ");
    assert!(line.trim_end().ends_with(" --requirepass --maxclients 77") && line.contains("aikv --port"), "{line}");
}
