//! Tests edge cases where the storage format differs from Redis: repeated arguments, hash tags, replicas and reloads.

use super::*;
use crate::command::model::eviction::{By, Frequency, MaxMemory, Policy};
use crate::command::testing::Counted;
use crate::command::transfer::dump;
use crate::psync::ReplicationId;
use aidb_env::Env;

#[test]
fn emptying_a_large_collection_tolerates_duplicate_arguments() {
    let dir = tempfile::tempdir().unwrap();
    for mut client in [memory(), engine(&dir)] {
        for (add, item, remove) in
            [("ZADD k", "# m#", "ZREM k"), ("SADD k", "m#", "SREM k"), ("HSET k", "m# v", "HDEL k")]
        {
            let requests = [numbered(add, 200, item), numbered(remove, 200, "m# m#"), "EXISTS k".to_owned()];
            assert_eq!(client.batch(&requests.map(|line| words(&line))).concat(), b":200\r\n:200\r\n:0\r\n");
        }
        client.check();
    }
}

#[test]
fn randomkey_samples_across_keys_sharing_a_hash_tag() {
    let dir = tempfile::tempdir().unwrap();
    for mut client in [memory(), engine(&dir)] {
        client.batch(&[words(&numbered("MSET", 200, "{tag}# v"))]);
        assert!(BTreeSet::from_iter(client.batch(&vec![words("RANDOMKEY"); 100])).len() > 50);
    }
}

#[test]
fn replica_reads_do_not_scan_expired_data() {
    let mut client = Counted::new();
    client.words(&numbered("HSET h live v", 500, "f# v"));
    client.words(&numbered("HPEXPIRE h 5 FIELDS 500", 500, "f#"));
    client.words(&(numbered("MSETEX 500", 500, "k# v") + " PX 5"));
    client.databases.follow(Some(("master".to_owned(), 1)), ReplicationId([1; 20])).unwrap();
    client.context.now_ms += 10;
    for request in ["HGET h live", "HEXISTS h f1", "HTTL h FIELDS 1 f1", "HSCAN h 0", "SCAN 0"] {
        let (reply, cost) = client.words(request);
        assert!(cost.steps < 20 && !reply.contains(['f', 'k']), "{request}: {reply} {cost:?}");
    }

    assert_eq!(
        ["HLEN h", "HKEYS h", "HGET h f1"].map(|request| client.words(request).0),
        [":1\r\n", "*1\r\n$4\r\nlive\r\n", "$-1\r\n"]
    );
}

#[test]
fn a_snapshot_preserves_key_access_metadata() {
    let dir = tempfile::tempdir().unwrap();
    for (by, subcommand, expected) in [(By::LastUse, "IDLETIME", ":30\n"), (By::Frequency, "FREQ", ":15\n")] {
        let mut client = memory();
        let path = dir.path().join("dump.rdb");
        client.databases.set_max_memory(MaxMemory {
            policy: Policy { by, volatile: false },
            frequency: Frequency { log_factor: 0, decay_minutes: 0 },
            ..MaxMemory::default()
        });
        client.run(&["SET", "k", "v"]);
        client.batch(&vec![words("GET k"); 10]);
        client.context.now_ms += 30_000;
        dump::save(
            &Env::current(),
            &[client.databases.freeze(client.context.now_ms).unwrap()],
            &path,
            Default::default(),
            &mut |_| Ok(()),
        )
        .unwrap();
        dump::load(&Env::current(), &client.databases, &path, client.context, &mut |_, _| ()).unwrap();
        assert_eq!(client.run(&["OBJECT", subcommand, "k"]), expected);
    }
}

#[test]
fn a_digest_covers_expiry_but_not_consumer_seen_times() {
    let mut client = memory();
    client.batch(&[words("XGROUP CREATE s g 0 MKSTREAM")]);
    let digests = ["XREADGROUP GROUP g c STREAMS s >", "EXPIRE s 100"].map(|request| {
        [(); 2].map(|()| {
            client.context.now_ms += 10;
            client.batch(&[words(request)]);
            dump::digest(&client.databases.freeze(0).unwrap()).unwrap()
        })
    });
    assert_eq!(digests.map(|[first, second]| first == second), [true, false]);
}

#[test]
fn stream_memory_usage_includes_pending_entries() {
    let mut client = memory();
    client.batch(&vec![words("XADD s * f v"); 100]);
    let [before, after] = ["XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"].map(|request| {
        client.batch(&[words(request)]);
        client.run(&["MEMORY", "USAGE", "s"])[1..].trim().parse::<u64>().unwrap()
    });
    assert!(after > before + 100 * 50, "{before} {after}");
}
