//! Tests the name index against a store without one, and counts the reads that it saves.

use super::{Client, Reply, engine, memory, numbered};
use crate::command::db::names::NameIndexState;
use crate::command::db::recount;
use crate::command::model::format::{Header, Kind};
use crate::command::testing::{Cost, TestStore, split};
use crate::psync::ReplicationId;
use aidb_engine::base::hash::scatter;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

impl Client {
    fn finish_build(&self) {
        while matches!(self.databases.name_index_state(), NameIndexState::Building(_)) {
            self.databases.build_name_index().unwrap();
        }
    }

    fn with_index(self) -> Client {
        self.databases.create_name_index().unwrap();
        self.finish_build();
        self
    }

    fn add_keys(&mut self, prefix: &str, count: usize) {
        self.reply(&numbered("MSET", count, &format!("{prefix}# v")));
    }
}

#[test]
fn replies_match_a_store_without_the_index() {
    const CHANGES: [&str; 14] = [
        "SET @ v",
        "MSET @ v & v",
        "SET @ v PX 3",
        "PEXPIRE @ 2",
        "PERSIST @",
        "DEL @",
        "RPUSH @ v",
        "LPOP @",
        "HSETEX @ PX 2 FIELDS 1 f v",
        "RENAME @ &",
        "COPY @ & DB 1",
        "MOVE @ 1",
        "SORT @ ALPHA STORE &",
        "SWAPDB 0 1",
    ];
    let dir = tempfile::tempdir().unwrap();
    let mut clients = [engine(&dir).with_index(), memory()];
    for round in 0..150 {
        let change = |number: u64| {
            let bits = scatter(round * 2 + number) as usize;
            let key = |bits: usize| format!("{}{}", ["a", "ab", "b"][bits % 3], bits / 3 % 4);
            CHANGES[bits % CHANGES.len()].replace('@', &key(bits >> 16)).replace('&', &key(bits >> 32))
        };
        let first = change(0);
        let second = if round % 60 == 59 { "FLUSHDB".to_owned() } else { change(1) };
        let requests = [&first, "KEYS a*", &second, "KEYS a?1", "SCAN 0 MATCH ab* COUNT 99 TYPE list"].map(split);

        let [indexed, plain] = clients.each_mut().map(|client| {
            client.context.now_ms += 1;
            if round % 10 == 9 {
                client.remove_expired(100);
                client.check();
            }
            (client.batch(&requests), client.scan_keys("MATCH a* COUNT 2"))
        });
        assert_eq!(indexed, plain, "round {round}");
    }
}

#[test]
fn a_scan_reads_in_proportion_to_its_matches() {
    for (tag, count) in [("", 10), ("{tag}", 100)] {
        let store = TestStore::as_on_disk("");
        let mut client = Client::new(store.clone()).with_index();
        let sizes = [1, 10, 100, 300, 6000];
        for size in sizes {
            client.add_keys(&format!("{tag}{size}:"), size);
        }

        for size in sizes {
            store.take_cost();
            let pages = client.scan("SCAN", &format!("MATCH {tag}{size}:* COUNT {count}"), |_, _| ());
            assert_eq!(pages.concat().len(), size);
            assert!(pages.iter().all(|page| page.len() <= count));

            let Cost { gets, walks, steps, .. } = store.take_cost();
            let reads = (gets + walks + steps) as usize;
            assert!(reads <= (11 * size + 40).min(10_000), "{reads} reads for {tag}{size}");
            assert_eq!(client.databases.memory_pool().used(), 0);
        }

        assert_eq!(client.reply(&format!("KEYS {tag}100:*")).into_array().len(), 100);
        assert!(store.take_cost().steps <= 132);
    }
}

#[test]
fn only_creating_or_removing_a_key_writes_to_the_index() {
    let stores = [TestStore::as_on_disk(""), TestStore::as_on_disk("")];
    let mut clients = [Client::new(stores[0].clone()), Client::new(stores[1].clone()).with_index()];
    for (request, extra) in [("SET k 1", 1), ("SET k 2", 0), ("EXPIRE k 9", 0), ("RENAME k l", 2), ("DEL l", 1)] {
        let [plain, indexed] = [0, 1].map(|at| {
            stores[at].take_cost();
            clients[at].reply(request);
            stores[at].take_cost()
        });
        assert_eq!((indexed.writes, indexed.gets), (plain.writes + extra, plain.gets), "{request}");
    }
}

#[test]
fn cursors_survive_switching_the_index_and_a_lack_of_memory() {
    let mut client = Client::new(TestStore::as_on_disk(""));
    client.add_keys("a", 200);
    client.add_keys("b", 3500);
    let expected = client.reply("KEYS a*").into_array();

    for limit in [usize::MAX, 64 << 10, 0] {
        client.databases.memory_pool().set_limits(limit, limit);
        let pages = client.scan("SCAN", "MATCH a*", |client, call| {
            assert!(client.databases.memory_pool().used() <= limit / 4);
            match call {
                2 | 30 => client.databases.create_name_index().unwrap(),
                25 => client.databases.remove_name_index().unwrap(),
                _ => client.databases.build_name_index().unwrap(),
            }
        });
        assert_eq!(pages.concat(), expected);
        assert_eq!(client.reply("KEYS a*").into_array(), expected);
    }
}

#[test]
fn an_abandoned_scan_neither_hides_new_keys_nor_keeps_memory() {
    for (bug, is_complete) in [("", true), ("cmd_filter_misses_new_key", false)] {
        let mut client = Client::new(TestStore::as_on_disk(bug)).with_index();
        client.add_keys("a", 200);
        client.add_keys("b", 4000);
        client.run_all("SCAN 0 MATCH a*;SCAN 1 MATCH a*;SCAN 0 MATCH b*");
        client.add_keys("another", 20);
        assert_eq!(client.scan_keys("MATCH a*").len() == 220, is_complete);

        assert!(client.databases.memory_pool().used() > 0);
        client.databases.forget_idle_scans(client.context.now_ms + 60_000);
        assert_eq!(client.databases.memory_pool().used(), 0);
    }
}

#[test]
fn a_scan_finds_keys_among_tombstones() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir).with_index();
    client.add_keys("a", 1020);
    client.add_keys("b", 1000);
    client.reply(&numbered("DEL", 1000, "a#"));

    let pages = client.scan("SCAN", "MATCH a*", |_, _| ());
    let expected: BTreeSet<Reply> = (1000..1020).map(|number| Reply::Bulk(format!("a{number}").into())).collect();
    assert_eq!(BTreeSet::from_iter(pages.concat()), expected);
    assert!(pages.len() < 10, "{} calls", pages.len());
}

#[test]
fn a_build_resumes_after_failed_writes_and_restarts() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    client.add_keys("a", 600);
    client.reply("SWAPDB 0 3");
    client.add_keys("a", 600);
    client.databases.create_name_index().unwrap();

    let mut percents = Vec::new();
    for step in 0..7 {
        store.refuses.store(true, Ordering::Relaxed);
        client.databases.build_name_index().unwrap_err();
        store.refuses.store(false, Ordering::Relaxed);
        client.databases.build_name_index().unwrap();

        client = Client::new(store.clone());
        client.run_all(&format!("RENAME a{step} b{step};SWAPDB 0 3"));
        client.check();
        percents.push(client.databases.name_index_percent());
    }
    assert!(percents.is_sorted() && (10..30).contains(&percents[0]) && percents[6] == 100, "{percents:?}");
}

#[test]
fn a_load_restarts_the_build_and_a_repair_removes_the_index() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone()).with_index();
    client.reply("SET old v");
    let mut loading = client.databases.begin_loading(client.context).unwrap();
    loading.ctx(0).put(b"other", Header::new(Kind::String), &[b"v"]).unwrap();
    assert!(loading.finish_if(&|| true).unwrap());

    for _ in 0..2 {
        assert_eq!(client.reply("KEYS o*").into_array(), [Reply::Bulk(b"other".to_vec())]);
        client.check();
        client.finish_build();
    }

    recount(&*store, true, ReplicationId::random(|| 1)).unwrap();
    assert_eq!(Client::new(store).databases.name_index_state(), NameIndexState::Off);
}
