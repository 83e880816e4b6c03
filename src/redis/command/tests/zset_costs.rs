//! Counts the store accesses of commands on a large sorted set. They must match the format's design for any size.

use super::*;
use crate::command::testing::Cost;

#[test]
fn large_sorted_set_access_counts_match_the_design() {
    let store = Arc::new(TestStore::default());
    let mut client = Client::new(store.clone());
    for number in 0..2000 {
        client.run(&["ZADD", "z", &(number * 7 % 2000).to_string(), &format!("m{number}")]);
    }

    store.take_cost();
    // Gets, scans, puts, deletes, range deletes.
    let cases = [
        ("ZCARD z", [1, 0, 0, 0, 0]),
        ("ZSCORE z m1000", [2, 0, 0, 0, 0]),
        ("ZRANK z m1000", [2, 1, 0, 0, 0]),
        ("ZREVRANK z m1001", [2, 1, 0, 0, 0]),
        ("ZCOUNT z 100 1900", [1, 2, 0, 0, 0]),
        ("ZRANGE z 1000 1000", [1, 1, 0, 0, 0]),
        ("ZRANGEBYSCORE z 900 900", [1, 1, 0, 0, 0]),
        ("ZREVRANGEBYSCORE z 900 0 LIMIT 0 1", [1, 1, 0, 0, 0]),
        ("ZREM z m300", [2, 0, 2, 2, 0]),
        ("ZADD z 100 m300", [2, 0, 4, 0, 0]),
        ("ZADD z 100 m300", [2, 0, 0, 0, 0]),
        ("ZADD z 100.5 m300", [2, 0, 3, 1, 0]),
        ("ZPOPMIN z", [1, 1, 2, 2, 0]),
        ("ZPOPMAX z", [1, 1, 2, 2, 0]),
        ("ZREMRANGEBYRANK z 0 -1", [1, 0, 0, 1, 1]),
    ];

    for (request, expected) in cases {
        client.reply(request);
        let Cost { gets, walks, steps, writes, puts, ranges, .. } = store.take_cost();
        assert_eq!([gets, walks, puts, writes - puts - ranges, ranges], expected, "{request}");
        assert!(steps <= 30, "{request}: {steps} steps");
    }
}

#[test]
fn a_range_in_memory_is_removed_in_two_changes() {
    let mut client = memory();
    client.run_all(&numbered("ZADD z", 2000, "# m#"));

    let (batch, _) = client.begin("ZREMRANGEBYSCORE z 500 1499");
    assert_eq!(batch.changes_in_place(), 2, "one for the entries, and one for the members");
    batch.commit().unwrap();
    assert_eq!(client.run_all("ZCARD z"), client.run_all("ZCOUNT z -inf +inf"));
    client.check();
}

/// Each change holds its shard's lock, which requests for unrelated keys wait for.
#[test]
fn a_long_range_in_memory_releases_its_shard_regularly() {
    let mut client = memory();
    client.run_all(&numbered("ZADD z", 5000, "# m#"));

    let (batch, _) = client.begin("ZREMRANGEBYSCORE z 100 4599");
    assert_eq!(batch.changes_in_place(), 1 + 4500_usize.div_ceil(1024));
    drop(batch);
    client.check();

    assert_eq!(client.run_all("ZCOUNT z 100 4599"), client.run_all("ZREMRANGEBYSCORE z 100 4599"));
    client.check();
}

#[test]
fn prefetching_for_pops_changes_nothing() {
    let mut client = memory();
    client.run_all(&numbered("ZADD z", 9000, "# m#"));
    client.run_all(&numbered("HSET h", 9000, "m# v"));

    for request in ["ZPOPMIN z", "ZPOPMAX z", "ZPOPMIN h", "ZPOPMAX missing"] {
        let args = split(request);
        let spec: &crate::command::registry::Spec = called(&args).unwrap();
        let mut batch = client.databases.begin(client.plan.only(&[&args]), client.context);
        batch.warm_members(0, std::iter::repeat_n((spec, &args[..]), 40));
        assert_eq!(batch.commit().unwrap().position, None);
    }
    client.check();
}
