//! The memory budget and `COMPACT` on a disk-backed server.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use aidb_engine::base::hash::scatter;

use crate::support::{InProcess, Process, Raw, command, eventually, request};

fn on_disk(dir: &tempfile::TempDir, maxmemory: &str) -> InProcess {
    let dir = dir.path().to_str().expect("a name in UTF-8");
    InProcess::start(&[("engine", "aidb"), ("dir", dir), ("maxmemory", maxmemory)])
}

pub(crate) fn figure(client: &mut Raw, name: &str) -> u64 {
    client.send(request(&["INFO", "everything"]));
    let info = String::from_utf8(client.bulk().expect("INFO has a reply")).expect("INFO is text");
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

#[test]
fn the_budget_follows_maxmemory_and_holds_the_ends_of_lists() {
    let dir = tempfile::tempdir().unwrap();
    let server = on_disk(&dir, "16mb");
    let mut client = server.connect();
    assert_eq!(figure(&mut client, "aidb_memory_budget_bytes"), 16 << 20);

    let element = "x".repeat(200);
    for list in 0..60 {
        let name = format!("feed:{list}");
        let words: Vec<&str> = ["LPUSH", &name].into_iter().chain([element.as_str(); 200]).collect();
        client.send(request(&words));
        client.expect(":200\r\n");
        client.send(request(&["LRANGE", &name, "0", "199"]));
        client.expect("*200\r\n");
        client.read(200 * "$200\r\n\r\n".len() + 200 * element.len());
    }

    assert!(figure(&mut client, "aidb_memory_collection_bytes") > 1 << 20);

    // A budget below the minimum is raised to it.
    client.ask("CONFIG SET maxmemory 1mb", "+OK\r\n");
    assert_eq!(figure(&mut client, "aidb_memory_budget_bytes"), 4 << 20);
    assert!(figure(&mut client, "aidb_memory_collection_bytes") <= (4 << 20) / 6);
    eventually("the memory is within the budget", || figure(&mut client, "used_memory") <= 4 << 20);
}

#[test]
fn compact_frees_deleted_values() {
    let dir = tempfile::tempdir().unwrap();
    let server = on_disk(&dir, "0");
    let mut client = server.connect();
    let compact = |client: &mut Raw, runs: u64| {
        client.ask("COMPACT", "+OK\r\n");
        eventually("COMPACT ends", || figure(client, "aidb_compact_completed") == runs);
        assert_eq!(figure(client, "aidb_compact_percent"), 100);
        figure(client, "aidb_disk_table_bytes")
    };

    for key in 0..200u64 {
        let value: String =
            (1..40).map(|at| format!("{:x}", (key * 40 + at).wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
        client.ask(&format!("SET {key} {value}"), "+OK\r\n");
    }

    let before = compact(&mut client, 1);
    for key in 0..100 {
        client.ask(&format!("DEL {key}"), ":1\r\n");
    }

    let after = compact(&mut client, 2);
    assert!(after < before / 3 * 2, "{after} of {before} bytes");
    client.ask("DBSIZE", ":100\r\n");

    let in_memory = InProcess::start(&[]);
    assert!(in_memory.connect().line_after("COMPACT").starts_with("-ERR COMPACT is for data on disk"));
}

/// Returns `bytes` hexadecimal digits, which only an entropy coder such as zstd can compress.
pub(crate) fn digits(seed: u64, bytes: usize) -> String {
    (0..bytes as u64 / 16).map(|at| format!("{:016x}", scatter(seed << 24 | at))).collect()
}

#[test]
fn zstd_writes_smaller_tables() {
    let table_bytes = |compression| {
        let dir = tempfile::tempdir().unwrap();
        let server = InProcess::start(&[
            ("engine", "aidb"),
            ("dir", dir.path().to_str().unwrap()),
            ("compression", compression),
        ]);
        let mut client = server.connect();
        client.ask(&format!("SET key {}", digits(1, 16_000)), "+OK\r\n");
        client.ask("COMPACT", "+OK\r\n");
        eventually("COMPACT ends", || figure(&mut client, "aidb_compact_completed") == 1);
        figure(&mut client, "aidb_disk_table_bytes")
    };
    assert!(!cfg!(feature = "zstd") || table_bytes("zstd") < table_bytes("lz4") / 4 * 3);
}

#[test]
fn a_rate_limited_compact_can_be_cancelled_and_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let server = on_disk(&dir, "0");
    let mut client = server.connect();
    client.ask("COMPACT CANCEL", "-ERR no COMPACT is in progress\r\n");
    client.ask("COMPACT NOW", "-ERR syntax error\r\n");
    assert!(client.line_after("CONFIG SET compaction-rate-limit 50").contains("at least 1000000"));

    let value = digits(1, 16_000);
    for key in 0..128 {
        client.send(request(&["SET", &key.to_string(), &value]));
        client.expect("+OK\r\n");
    }
    client.ask("CONFIG SET compaction-rate-limit 1mb", "+OK\r\n");
    client.ask("COMPACT\r\nCOMPACT CANCEL\r\nCONFIG SET compaction-rate-limit 0", "+OK\r\n+OK\r\n+OK\r\n");
    eventually("COMPACT stops", || figure(&mut client, "aidb_compact_in_progress") == 0);
    assert_eq!(figure(&mut client, "aidb_compact_completed"), 0);
    assert!(figure(&mut client, "aidb_compact_left_bytes") > 0);

    client.ask("COMPACT", "+OK\r\n");
    eventually("COMPACT ends", || figure(&mut client, "aidb_compact_completed") == 1);
}

#[test]
fn flushes_are_logged_with_their_client() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let flags = ["--loglevel", "notice"];
    let mut command = command(&dir.path().join("data"), &flags);
    let (server, _output) = Process::run_logging_to(&mut command, std::fs::File::create(&log).unwrap().into());
    let mut client = server.connect();
    client.ask("CLIENT SETNAME cleaner", "+OK\r\n");
    client.ask("FLUSHALL", "+OK\r\n");
    client.ask("FLUSHALL NEVER", "-ERR syntax error\r\n");
    client.ask("MULTI\r\nSELECT 3\r\nFLUSHDB\r\nEXEC", "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n");
    client.ask("SET key value", "+OK\r\n");
    client.ask("EVAL \"return redis.call('flushall')\" 0", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));

    let text = std::fs::read_to_string(log).unwrap();
    let lines: Vec<&str> = text.lines().filter(|line| line.contains("FLUSH")).collect();
    assert_eq!(lines.len(), 3, "{text}");
    assert!(lines[1].contains("FLUSHDB") && lines[1].contains("db=3"), "{text}");
    for field in ["addr=127.0.0.1:", "user=default", "name=cleaner"] {
        assert!(lines.iter().all(|line| line.contains(field)), "{text}");
    }
}
