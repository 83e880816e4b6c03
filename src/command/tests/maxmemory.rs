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

/// A client whose databases have a memory limit, and their store.
struct Limited {
    client: Client,
    store: Arc<MemoryStore>,
    bytes: u64,
    evicted: Vec<String>,
}

impl Limited {
    fn new(policy: &str, bytes: u64) -> Limited {
        let store = Arc::new(MemoryStore::new().in_place());
        let limited = Limited { client: Client::new(store.clone()), store, bytes, evicted: Vec::new() };
        limited.set(policy);
        limited
    }

    fn set(&self, policy: &str) {
        let policy = Policy::find(policy).expect("a policy");
        let settings = MaxMemory { bytes: self.bytes, policy, samples: 5, ..MaxMemory::default() };
        self.client.databases.set_max_memory(settings);
    }

    fn make_room(&mut self, coming: u64, bytes_max: u64) -> Eviction {
        let Limited { client, evicted, .. } = self;
        client.context = client.context.next();
        let notify = &mut |plan: &Plan| {
            for change in plan.changes() {
                assert_eq!(change.event, "evicted");
                evicted.push(String::from_utf8_lossy(change.key).into_owned());
            }
        };
        client.databases.evict(client.context, coming, bytes_max, notify).expect("the in-memory store does not fail")
    }

    /// Runs a request as the server does. Returns the reply.
    fn run(&mut self, request: &str) -> String {
        let coming = bytes_of(&split(request));
        self.make_room(coming, coming);
        let before = self.client.databases.counted_bytes();
        let reply = self.client.run_all(request);
        let taken = self.client.databases.counted_bytes().saturating_sub(before);
        self.make_room(0, taken);
        reply
    }
}

/// Returns a write of one of six kinds, with a value of so many `bytes`.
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
        let mut limited = Limited::new(policy, 60_000);
        for request in requests {
            let reply = limited.run(&write_request(request));
            let held = limited.store.held_bytes();
            let counted = limited.store.counted_bytes();
            prop_assert_eq!(held, counted, "memory counted is the sum over what is stored");
            let refused = reply.contains("OOM command not allowed when used memory > 'maxmemory'.");
            // If no key may be evicted, the last command may fill the memory beyond the limit.
            let none_may_go = limited.make_room(0, u64::MAX) == Eviction::Nothing;
            prop_assert!(held <= 60_000 || refused || none_may_go, "{:?}: {} bytes behind {:?}", policy, held, request);
            prop_assert!(!refused || !policy.starts_with("allkeys"), "{:?} refuses {:?}", policy, request);
            prop_assert!(held <= 80_000, "no command begins beyond the limit: {} bytes", held);
        }
        limited.client.check();
    }
}

/// Fills databases with keys, uses the first half, and then adds others until some are evicted.
fn evicted_of(policy: &str) -> (Vec<String>, Limited) {
    let mut limited = Limited::new(policy, 1_000_000);
    let value = "v".repeat(80);
    for number in 0..4000 {
        limited.run(&format!("SET key:{number:05} {value} EX {}", 100_000 - number));
    }

    for round in 0..6 {
        limited.client.context.now_ms += 60_000;
        for number in 0..2000 {
            limited.run(&format!("GET key:{number:05}"));
        }
        assert!(limited.evicted.is_empty(), "{round}: there is room");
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
    for (policy, of_thousand) in
        [("allkeys-lru", 990), ("volatile-lru", 990), ("allkeys-lfu", 990), ("volatile-lfu", 990)]
    {
        let (evicted, mut limited) = evicted_of(policy);
        let unused = evicted.iter().filter(|key| ("key:02000".."key:04000").contains(&key.as_str())).count();
        assert!(unused * 1000 >= of_thousand * evicted.len(), "{policy}: {unused} of {}", evicted.len());
        if policy == "allkeys-lfu" {
            assert_eq!(evicted_of(policy).0, evicted, "the seed decides");
        }
        let counted = limited.client.databases.stats().evicted_keys.load(Ordering::Relaxed);
        assert_eq!(counted, evicted.len() as u64);
        limited.client.check();
    }

    let (evicted, _) = evicted_of("volatile-ttl");
    let expected: Vec<String> = (0..evicted.len()).map(|number| format!("key:{:05}", 3999 - number)).collect();
    assert_eq!(evicted, expected, "what expires next goes first");
    for policy in ["allkeys-random", "volatile-random"] {
        let unused = evicted_of(policy).0.iter().filter(|key| key.as_str() >= "key:02000").count();
        assert!((400..750).contains(&unused), "{policy}: {unused}");
    }
}

#[test]
fn object_reports_idle_time_and_frequency() {
    let mut limited = Limited::new("allkeys-lru", 1_000_000);
    limited.run("SET k v");
    limited.client.context.now_ms += 9_000;
    for looks in ["EXISTS k", "TTL k", "TYPE k", "OBJECT ENCODING k", "MEMORY USAGE k"] {
        limited.run(looks);
        assert_eq!(limited.run("OBJECT IDLETIME k"), ":9\n", "{looks:?}");
    }

    assert!(limited.run("OBJECT FREQ k").contains("An LFU maxmemory policy is not selected"));
    limited.run("TOUCH k");
    assert_eq!(limited.run("OBJECT IDLETIME k"), ":0\n");
    let restore = |limited: &mut Limited, option: &str, value: &str| {
        let payload = quote(&limited.client.reply("DUMP k").into_bulk());
        limited.client.batch(&[words(&format!("RESTORE restored 0 {payload} REPLACE {option} {value}"))]);
    };
    restore(&mut limited, "IDLETIME", "1000");
    assert_eq!(limited.run("OBJECT IDLETIME restored"), ":1000\n");
    limited.set("allkeys-lfu");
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
