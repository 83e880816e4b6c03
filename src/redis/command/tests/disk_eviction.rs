//! Tests which keys a round of eviction removes from disk, and how many.

use super::*;
use crate::command::db::{DiskEviction, EvictionHand};
use crate::command::model::eviction::{By, MaxMemory, Policy};
use crate::lsm::Compression;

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
        let engine = Engine::open_in(StdEnv, crate::env::new_dir_in_memory(), options).unwrap();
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
