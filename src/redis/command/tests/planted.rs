//! Planted bugs that need longer collections or rarer failures than the simulator's clients produce. Each must be
//! detected here.

use super::*;
use crate::command::db::WatchFlag;
use aidb_env::Env;

fn add(command: &str, count: usize) -> Vec<Vec<u8>> {
    words(&numbered(command, count, if command == "ZADD k" { "# m#" } else { "m#" }))
}

/// Runs `scenario` with and without `bug`. It must return true and pass the consistency check if and only if the bug is
/// disabled.
fn assert_detects(bug: &'static str, scenario: impl Fn(&mut Client, &TestStore) -> bool) {
    for planted in ["", bug] {
        let store = TestStore::as_on_disk(planted);
        let mut client = Client::new(store.clone());
        let passed = scenario(&mut client, &store);
        store.fails.store(0, Ordering::Relaxed);
        let violations = client.databases.check().expect("the in-memory store does not fail");
        assert_eq!(passed && violations.is_empty(), planted.is_empty(), "{planted}: {violations:?}");
    }
}

/// Like [`assert_detects`], but uses the in-memory store.
#[cfg(debug_assertions)]
fn assert_detects_in_memory(bug: &'static str, scenario: impl Fn(&mut Client) -> bool) {
    for planted in [bug, ""] {
        aidb_env::testing::plant(planted);
        let mut client = Client::new(Arc::new(MemoryStore::in_env(&Env::current()).in_place()));
        let passed = scenario(&mut client);
        let violations = client.databases.check().expect("the in-memory store does not fail");
        assert_eq!(passed && violations.is_empty(), planted.is_empty(), "{planted}: {violations:?}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_member_in_memory_has_one_entry() {
    assert_detects_in_memory("cmd_old_score_kept", |client| {
        client.batch(&[add("ZADD k", 150), words("ZADD k 200 m0")]);
        client.run(&["ZRANK", "k", "m50"]) == ":49\n"
    });
}

#[test]
fn range_deletes_precede_puts_in_a_batch() {
    assert_detects("cmd_range_last", |client, _| {
        client.batch(&[add("RPUSH k", 600)]);
        client.batch(&[words("LTRIM k 0 9"), words("RPUSH k new")]);
        client.run(&["LINDEX", "k", "10"]) == "\"new\"\n"
    });
}

#[test]
fn an_expired_collection_is_fully_deleted_even_if_the_command_fails() {
    assert_detects("cmd_expired_keeps_elements", |client, _| {
        client.batch(&[add("RPUSH k", 100), words("PEXPIRE k 5")]);
        client.context.now_ms += 10;
        client.run(&["LSET", "k", "0", "x"]) == "-ERR no such key\n"
    });
}

#[test]
fn cached_fences_roll_back_with_a_failed_command() {
    assert_detects("cmd_directory_outlives_undo", |client, store| {
        client.batch(&[add("ZADD k", 150)]);
        // Let the record and first member reads succeed, then fail the second member's read.
        store.fails.store(3, Ordering::Relaxed);
        let reply = client.run(&["ZADD", "k", "7", "one", "8", "two"]);
        reply.starts_with("-") && client.run(&["ZRANK", "k", "m50"]) == ":50\n"
    });
}

#[test]
fn elements_roll_back_with_a_failed_command() {
    assert_detects("cmd_undo_keeps_elements", |client, store| {
        client.batch(&[add("SADD k", 600)]);
        // Let the record and first member reads succeed, then fail the second member's read.
        store.fails.store(3, Ordering::Relaxed);
        let replies = client.batch(&[words("SADD k one two"), words("SET other v")]);
        replies[0].starts_with(b"-") && client.run(&["SISMEMBER", "k", "one"]) == ":0\n"
    });
}

#[test]
fn a_cached_page_sees_appended_entries() {
    assert_detects("cmd_open_page_stale", |client, _| {
        client.batch(&[add("ZADD k", 150)]);
        // The second pop caches the page.
        client.batch(&[words("ZPOPMIN k"), words("ZPOPMIN k")]);
        client.run(&["ZADD", "k", "-1", "first"]);
        client.run(&["ZPOPMIN", "k"]) == "*2\n  \"first\"\n  \"-1\"\n"
    });
}

#[test]
fn a_cached_list_end_sees_replaced_elements() {
    assert_detects("cmd_list_end_stale", |client, _| {
        client.batch(&[add("RPUSH k", 600)]);
        client.run(&["LRANGE", "k", "0", "9"]);
        client.batch(&[words("LPUSH k first"), words("RPOP k"), words("LSET k 1 second")]);
        client.run(&["LRANGE", "k", "0", "1"]) == "*2\n  \"first\"\n  \"second\"\n"
    });
}

#[test]
fn cached_list_counts_see_removals() {
    assert_detects("cmd_cached_count_stale", |client, _| {
        client.run_all(&format!("RPUSH k{};LREM k 0 hole", format!("{} hole", " x".repeat(199)).repeat(20)));
        client.run_all("LSET k 1900 middle;LPOP k");
        client.run(&["LINDEX", "k", "1899"]) == "\"middle\"\n"
    });
}

#[test]
fn sampling_never_returns_a_removed_member() {
    assert_detects("cmd_sample_stale", |client, _| {
        client.batch(&[add("SADD k", 600)]);
        client.run(&["SRANDMEMBER", "k"]);
        client.batch(&[add("SREM k", 599)]);
        client.run(&["SPOP", "k"]) == "\"m599\"\n"
    });
}

#[test]
fn a_rewritten_consumer_group_keeps_its_pending_entries() {
    assert_detects("cmd_group_rewritten_short", |client, _| {
        let entries: Vec<_> = (1..=1_100).map(|id| words(&format!("XADD k {id}-0 f v"))).collect();
        client.batch(&entries);
        client.batch(&[words("XGROUP CREATE k g 0"), words("XREADGROUP GROUP g c STREAMS k >")]);
        let ids = (11..=1_100).fold("XACK k g".to_owned(), |line, id| line + &format!(" {id}-0"));
        client.batch(&[words(&ids)]);
        client.run(&["XACK", "k", "g", "1-0"]) == ":1\n"
    });
}

#[test]
fn deleting_an_already_expired_key_does_not_trigger_its_watch() {
    assert_detects("cmd_watch_raises_itself", |client, _| {
        client.batch(&[words("SET k v PX 5")]);
        client.context.now_ms += 10;
        let watch = Arc::new(WatchFlag::default());
        let key = client
            .databases
            .watch(&mut Plan::new(), client.context, 0, b"k", &watch)
            .expect("the in-memory store does not fail");
        client.run(&["DEL", "k"]);
        client.databases.unwatch(&[key], &watch);
        !watch.is_raised()
    });
}
