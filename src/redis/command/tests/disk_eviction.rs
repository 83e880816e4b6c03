//! Tests which keys a round of eviction removes from disk, and how many.

use super::*;
use crate::command::db::{DiskEviction, EvictionHand};
use crate::command::model::eviction::{By, MaxMemory, Policy};
use aidb_engine::lsm::Compression;
use aidb_env::{Env, read_file, write_file_atomic};

const KEYS: usize = 60;

/// Runs `request` for each key number, and counts the replies that are 1.
fn for_all(client: &mut Client, db: usize, request: &str) -> usize {
    client.db = db;
    let requests: Vec<_> = (0..KEYS).map(|number| words(&request.replace('#', &number.to_string()))).collect();
    client.batch(&requests).iter().filter(|reply| *reply == b":1\r\n").count()
}

#[test]
fn each_policy_evicts_its_coldest_keys_from_disk() {
    for name in
        "allkeys-lru allkeys-lfu allkeys-random volatile-lru volatile-lfu volatile-random volatile-ttl".split(' ')
    {
        let options = Options { compression: Compression::None, ..Options::default() };
        let engine = DB::open_in(Env::current(), aidb_env::new_dir_in_memory(), options).unwrap();
        let mut client = Client::new(Arc::new(EngineStore::new(engine.clone())));
        let policy = Policy::find(name).unwrap();
        let settings = MaxMemory { policy, samples: 2, ..MaxMemory::default() };
        client.databases.set_max_memory(settings);
        client.databases.enable_access_sketch(1 << 16);

        // The sweep meets the hot keys first, because they have the first database to themselves.
        let value = "v".repeat(500);
        for_all(&mut client, 0, &format!("SET {{hot}}# {value} EX 2000"));
        for_all(&mut client, 5, &format!("SET cold# {value} EX 1000"));
        for_all(&mut client, 5, &format!("SET lasting# {value}"));
        client.context.now_ms += 100;
        for_all(&mut client, 0, "STRLEN {hot}#");
        engine.flush().unwrap();

        let settings = MaxMemory { bytes: engine.disk_usage().live_bytes / 10 * 9, ..settings };
        let mut round = DiskEviction::begin(&client.databases, &engine, settings, client.context).unwrap().unwrap();
        let mut hand = EvictionHand::default();
        while round.step(&mut hand, client.context, &mut |_| {}).unwrap() {}

        let [hot, cold, lasting] = [(0, "EXISTS {hot}#"), (5, "EXISTS cold#"), (5, "EXISTS lasting#")]
            .map(|(db, request)| KEYS - for_all(&mut client, db, request));
        assert!((16..=21).contains(&(hot + cold + lasting)), "{name} evicted {hot} + {cold} + {lasting} keys");
        assert_eq!(hot > 0, policy.by == By::Chance, "{name}");
        assert!(lasting == 0 || !policy.volatile, "{name}");
        client.check();
    }
}

const CORRUPT_DB_KEYS: u64 = 2000;

/// Opens a database of expiring keys whose only table has a flipped bit at `percent` of its length.
fn with_corrupt_block(dir: &tempfile::TempDir, percent: usize) -> (Client, DB) {
    let open = || {
        let options = Options { compression: Compression::None, ..Options::default() };
        let engine = DB::open_in(Env::current(), dir.path(), options).unwrap();
        (Client::new(Arc::new(EngineStore::new(engine.clone()))), engine)
    };
    let (mut client, engine) = open();
    let set = |number| words(&format!("SET key:{number:020} {number:020} PX {}", 1000 + number / 500));
    client.batch(&(0..CORRUPT_DB_KEYS).map(set).collect::<Vec<_>>());
    engine.force_compaction().unwrap();
    engine.close().unwrap();

    let env = Env::current();
    let disk = env.disk();
    let tables =
        disk.list(dir.path()).unwrap().into_iter().filter(|file| file.name.to_string_lossy().ends_with(".sst"));
    let path = dir.path().join(tables.max_by_key(|file| file.bytes).unwrap().name);
    let mut bytes = read_file(disk, &path).unwrap();
    let at = bytes.len() * percent / 100;
    bytes[at] ^= 1;
    write_file_atomic(disk, &path, &bytes).unwrap();
    open()
}

fn key_count(client: &Client) -> u64 {
    client.databases.size(0).0
}

#[test]
fn expiry_steps_over_a_corrupt_block() {
    // One of the blocks holds records, and the other a part of the expiry index.
    for percent in [20, 80] {
        let dir = tempfile::tempdir().unwrap();
        let (client, _engine) = with_corrupt_block(&dir, percent);
        let expire =
            |now_ms| client.databases.remove_expired(&mut Plan::new(), Context { now_ms, seed: 1 }, 10, &mut |_| {});

        let now_ms = START_MS + 2000;
        let mut was_reported = false;
        while client.databases.may_have_expired(now_ms) {
            was_reported |= expire(now_ms).is_err_and(|error| error.is_corruption());
        }
        let left = key_count(&client);
        assert!((1..CORRUPT_DB_KEYS / 5).contains(&left), "{left} keys are left");

        was_reported |= expire(now_ms + 60_000).is_err_and(|error| error.is_corruption());
        assert!(was_reported, "the corrupt entries are retried and reported");
    }
}

#[test]
fn eviction_steps_over_a_corrupt_block() {
    for (name, percent) in [("allkeys-random", 20), ("allkeys-random", 80), ("volatile-ttl", 20), ("volatile-ttl", 80)]
    {
        let dir = tempfile::tempdir().unwrap();
        let (client, engine) = with_corrupt_block(&dir, percent);
        let settings = MaxMemory { policy: Policy::find(name).unwrap(), bytes: 0, ..MaxMemory::default() };
        let mut round = DiskEviction::begin(&client.databases, &engine, settings, client.context).unwrap().unwrap();
        let mut hand = EvictionHand::default();
        let end = loop {
            match round.step(&mut hand, client.context, &mut |_| {}) {
                Ok(true) => {}
                end => break end,
            }
        };

        assert!(end.is_ok() || end.is_err_and(|error| error.is_corruption()), "{name}");
        let left = key_count(&client);
        assert!(left < CORRUPT_DB_KEYS / 5, "{name} has left {left} keys");
    }
}
