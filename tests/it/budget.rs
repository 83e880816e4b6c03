//! The memory budget and `COMPACT` on a disk-backed server.
#![allow(clippy::disallowed_methods, reason = "a test is the outside world")]

use crate::support::{InProcess, Raw, eventually, request};

fn on_disk(dir: &tempfile::TempDir, maxmemory: &str) -> InProcess {
    let dir = dir.path().to_str().expect("a name in UTF-8");
    InProcess::start(&[("engine", "aidb"), ("dir", dir), ("maxmemory", maxmemory)])
}

fn figure(client: &mut Raw, name: &str) -> u64 {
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

    // Less than the least budget counts as that.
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
