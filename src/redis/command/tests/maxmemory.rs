//! `maxmemory`: after every command, the data is within the limit, or the command was refused, for all policies.

use super::*;
use crate::command::db::{Eviction, bytes_of};
use crate::command::model::eviction::{MaxMemory, Policy};

const POLICIES: [&str; 8] = [
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
];

/// A client and store with a memory limit.
struct LimitedClient {
    client: Client,
    store: Arc<MemoryStore>,
    bytes: u64,
    evicted: Vec<String>,
}

impl LimitedClient {
    fn new(policy: &str, bytes: u64) -> LimitedClient {
        let store = Arc::new(MemoryStore::new().in_place());
        let limited = LimitedClient { client: Client::new(store.clone()), store, bytes, evicted: Vec::new() };
        limited.set_policy(policy);
        limited
    }

    fn set_policy(&self, policy: &str) {
        let policy = Policy::find(policy).expect("a policy");
        let settings = MaxMemory { bytes: self.bytes, policy, samples: 5, ..MaxMemory::default() };
        self.client.databases.set_max_memory(settings);
    }

    fn make_room(&mut self, incoming_bytes: u64, bytes_max: u64) -> Eviction {
        let LimitedClient { client, evicted, .. } = self;
        client.context = client.context.next();
        let notify = &mut |plan: &Plan| {
            for change in plan.changes() {
                assert_eq!(change.event, "evicted");
                evicted.push(String::from_utf8_lossy(change.key).into_owned());
            }
        };
        client
            .databases
            .evict(client.context, incoming_bytes, bytes_max, notify)
            .expect("the in-memory store does not fail")
    }

    /// Runs a request and returns its reply, evicting before and after as the server does.
    fn run(&mut self, request: &str) -> String {
        let incoming_bytes = bytes_of(&split(request));
        self.make_room(incoming_bytes, incoming_bytes);
        let before = self.client.databases.counted_bytes();
        let reply = self.client.run_all(request);
        let added_bytes = self.client.databases.counted_bytes().saturating_sub(before);
        self.make_room(0, added_bytes);
        reply
    }
}

/// Builds a write request of the given `kind` whose value is `bytes` long.
fn write_request((kind, key, bytes, expires): (u8, u16, usize, bool)) -> String {
    let key = format!("k{kind}:{key}");
    let value = "v".repeat(bytes);
    match kind {
        0 | 1 if expires => format!("SET {key} {value} PX 100000000"),
        0 | 1 => format!("SET {key} {value}"),
        2 => format!("RPUSH {key} {value} {value}"),
        3 => format!("HSET {key} {bytes}{value} 1"),
        4 => format!("ZADD {key} 1 {bytes}{value}"),
        _ => format!("COPY k0:1 {key}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(12, 48) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_limit_holds_or_the_command_is_refused(
        policy in prop::sample::select(&POLICIES[..]),
        requests in prop::collection::vec((0u8..6, 0u16..40, 1usize..600, any::<bool>()), 100..400),
    ) {
        let mut limited = LimitedClient::new(policy, 60_000);
        for request in requests {
            let reply = limited.run(&write_request(request));
            let held = limited.store.held_bytes();
            let counted = limited.store.counted_bytes();
            prop_assert_eq!(held, counted, "the running total must match a recount");
            let refused = reply.contains("OOM command not allowed when used memory > 'maxmemory'.");
            // If nothing can be evicted, the last command may push memory use past the limit.
            let nothing_evictable = limited.make_room(0, u64::MAX) == Eviction::Nothing;
            prop_assert!(held <= 60_000 || refused || nothing_evictable, "{:?}: {} bytes after {:?}", policy, held, request);
            prop_assert!(!refused || !policy.starts_with("allkeys"), "{:?} refuses {:?}", policy, request);
            prop_assert!(held <= 80_000, "a write started while over the limit: {} bytes", held);
        }
        limited.client.check();
    }
}

/// Fills a database, reads the first half of its keys, then adds more keys until 1,000 have been evicted.
fn fill_until_evicting(policy: &str) -> (Vec<String>, LimitedClient) {
    let mut limited = LimitedClient::new(policy, 1_000_000);
    let value = "v".repeat(80);
    for number in 0..4000 {
        limited.run(&format!("SET key:{number:05} {value} EX {}", 100_000 - number));
    }

    // Five samples per eviction only keep finding unused keys while those are more than a fifth of all keys.
    limited.bytes = limited.client.databases.counted_bytes() / 20 * 21;
    limited.set_policy(policy);

    for round in 0..6 {
        limited.client.context.now_ms += 60_000;
        for number in 0..2000 {
            limited.run(&format!("GET key:{number:05}"));
        }
        assert!(limited.evicted.is_empty(), "round {round}: evicted below the limit");
    }

    limited.client.context.now_ms += 60_000;
    for number in 4000.. {
        limited.run(&format!("SET key:{number:05} {value} EX 200000"));
        if limited.evicted.len() >= 1000 {
            break;
        }
    }
    (limited.evicted.clone(), limited)
}

#[test]
#[ignore = "long: run with --ignored"]
fn eviction_keeps_hot_keys_and_is_deterministic() {
    for (policy, min_per_mille) in
        [("allkeys-lru", 990), ("volatile-lru", 990), ("allkeys-lfu", 990), ("volatile-lfu", 990)]
    {
        let (evicted, mut limited) = fill_until_evicting(policy);
        let unused = evicted.iter().filter(|key| ("key:02000".."key:04000").contains(&key.as_str())).count();
        assert!(unused * 1000 >= min_per_mille * evicted.len(), "{policy}: {unused} of {}", evicted.len());
        if policy == "allkeys-lfu" {
            assert_eq!(fill_until_evicting(policy).0, evicted, "eviction must be deterministic");
        }
        let counted = limited.client.databases.stats().evicted_keys.load(Ordering::Relaxed);
        assert_eq!(counted, evicted.len() as u64);
        limited.client.check();
    }

    let (evicted, _) = fill_until_evicting("volatile-ttl");
    let expected: Vec<String> = (0..evicted.len()).map(|number| format!("key:{:05}", 3999 - number)).collect();
    assert_eq!(evicted, expected, "keys must be evicted in expiry order");
    for policy in ["allkeys-random", "volatile-random"] {
        let unused = fill_until_evicting(policy).0.iter().filter(|key| key.as_str() >= "key:02000").count();
        assert!((400..750).contains(&unused), "{policy}: {unused}");
    }
}

#[test]
fn object_reports_idle_time_and_frequency() {
    let mut limited = LimitedClient::new("allkeys-lru", 1_000_000);
    limited.run("SET k v");
    limited.client.context.now_ms += 9_000;
    for no_touch_request in ["EXISTS k", "TTL k", "TYPE k", "OBJECT ENCODING k", "MEMORY USAGE k"] {
        limited.run(no_touch_request);
        assert_eq!(limited.run("OBJECT IDLETIME k"), ":9\n", "{no_touch_request:?}");
    }

    assert!(limited.run("OBJECT FREQ k").contains("An LFU maxmemory policy is not selected"));
    limited.run("TOUCH k");
    assert_eq!(limited.run("OBJECT IDLETIME k"), ":0\n");
    let restore = |limited: &mut LimitedClient, option: &str, value: &str| {
        let payload = quote(&limited.client.reply("DUMP k").into_bulk());
        limited.client.batch(&[words(&format!("RESTORE restored 0 {payload} REPLACE {option} {value}"))]);
    };
    restore(&mut limited, "IDLETIME", "1000");
    assert_eq!(limited.run("OBJECT IDLETIME restored"), ":1000\n");
    limited.set_policy("allkeys-lfu");
    restore(&mut limited, "FREQ", "100");
    assert_eq!(limited.run("OBJECT FREQ restored"), ":100\n");
    limited.run("SET new v");
    assert_eq!(limited.run("OBJECT FREQ new"), ":5\n");
    for _ in 0..200 {
        limited.run("GET new");
    }

    let count = limited.run("OBJECT FREQ new");
    assert!(count[1..].trim().parse::<u32>().expect("a number") > 8, "{count}");
    assert!(limited.run("OBJECT IDLETIME new").contains("An LFU maxmemory policy is selected"));
}
