//! Tests databases that each have some of the slots, as in a cluster.

use super::*;
use crate::command::db::Common;
use crate::command::model::slot::{SLOTS, slot};
use std::ops::{ControlFlow, Range};

/// Creates a client for a group that owns `slots`.
fn group_client(common: &Arc<Common>, slots: Range<u16>) -> Client {
    let store = Arc::new(MemoryStore::new());
    let databases = Databases::open_part(store, 1, common.clone(), slots).expect("the in-memory store does not fail");
    Client { databases, plan: Plan::new(), db: 0, context: Context { now_ms: START_MS, seed: 1 } }
}

#[test]
fn cross_slot_access_is_rejected() {
    let common = Arc::default();
    let [mut low, mut high] = [0..SLOTS / 2, SLOTS / 2..SLOTS].map(|slots| group_client(&common, slots));
    assert!(slot(b"bar") < SLOTS / 2 && slot(b"foo") >= SLOTS / 2);
    assert_eq!(high.run(&["SET", "foo", "1"]), "+OK\n");
    assert_eq!(low.run(&["RPUSH", "{bar}list", "foo", "{bar}1"]), ":2\n");
    assert_eq!(low.run(&["SORT", "{bar}list", "BY", "nosort", "GET", "{bar}*"]), "*2\n  nil\n  nil\n");

    // Find a key in the same group as the list, but in a different slot.
    let mut names = (0..).map(|number| format!("near:{number}"));
    let same_group_key =
        names.find(|name| slot(name.as_bytes()) < SLOTS / 2).expect("half of all keys are in this group");
    assert_eq!(low.run(&["SET", &same_group_key, "1"]), "+OK\n");
    assert_eq!(low.run(&["RPUSH", "{bar}near", &same_group_key]), ":1\n");
    for request in [
        &["SET", "foo", "2"][..],
        &["SORT", "{bar}near", "BY", "nosort", "GET", "*"],
        &["MSET", "bar", "1", "foo", "2"],
        &["SORT", "{bar}list", "BY", "nosort", "GET", "*"],
        &["SORT", "{bar}list", "ALPHA", "BY", "*", "STORE", "{bar}sorted"],
    ] {
        assert!(low.run(request).starts_with("-CROSSSLOT "), "{request:?}");
    }

    assert_eq!((low.run(&["DBSIZE"]), high.run(&["GET", "foo"])), (":3\n".into(), "\"1\"\n".into()));
    // The groups share their statistics and limits.
    assert!(std::ptr::eq(low.databases.stats(), high.databases.stats()));
    assert!(std::ptr::eq(low.databases.limits(), high.databases.limits()));
    low.check();
    high.check();
}

#[test]
fn reads_do_not_report_a_key_of_another_group_as_missing() {
    let mut low = group_client(&Arc::default(), 0..SLOTS / 2);
    assert_eq!(low.run(&["RPUSH", "{bar}list", "1"]), ":1\n");
    assert_eq!(low.run(&["MGET", "bar", "{bar}list"]), "*2\n  nil\n  nil\n");

    for request in [
        "MGET bar foo",
        "JSON.MGET bar foo $",
        "EXISTS bar foo",
        "TOUCH bar foo",
        "TYPE foo",
        "BF.EXISTS foo item",
        "LCS bar foo",
        "PFCOUNT bar foo",
        "SUNION bar foo",
        "ZUNION 2 bar foo",
        "XREAD STREAMS bar foo 0 0",
    ] {
        let reply = low.run(&request.split(' ').collect::<Vec<_>>());
        assert!(reply.starts_with("-CROSSSLOT "), "{request}: {reply}");
    }
    low.check();
}

#[test]
fn walk_slot_visits_the_keys_in_one_slot() {
    let mut client = memory();
    for key in &["bar", "{bar}2", "foo", "{bar}3"] {
        client.run(&["SET", key, "1"]);
    }
    let mut found = BTreeSet::new();
    let visit = &mut |key: &[u8]| {
        found.insert(String::from_utf8_lossy(key).into_owned());
        ControlFlow::Continue(())
    };
    client.databases.walk_slot(client.context, 0, slot(b"bar"), visit).expect("the in-memory store does not fail");
    assert_eq!(found.into_iter().collect::<Vec<_>>(), ["bar", "{bar}2", "{bar}3"]);
}
