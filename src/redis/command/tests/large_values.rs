//! Tests command memory use and cost in the presence of large values and many tombstones.

use super::*;
use aidb_env::Env;

const FIELDS: usize = 300;

/// Executes a space-separated request.
fn ask(client: &mut Client, line: &str) -> String {
    String::from_utf8_lossy(&client.batch(&[split(line)]).concat()).into_owned()
}

/// Writes 3 MB by repeating `request`, with `#` replaced by a counter and `@` by a large unique value.
fn fill(client: &mut Client, request: &str) {
    let value = "v".repeat(10_000) + "#";
    for at in 0..FIELDS {
        ask(client, &request.replace('@', &value).replace('#', &at.to_string()));
    }
}

fn count_elements(client: &Client) -> usize {
    let mut walk = client.databases.store().walk(&[Zone::Element as u8], &[Zone::Expiry as u8], false).unwrap();
    let mut count = 0;
    while walk.key().is_some() {
        walk.next().unwrap();
        count += 1;
    }
    count
}

fn maintain(client: &Client) {
    client.databases.remove_expired(&mut Plan::new(), client.context, 10, &mut |_| ()).unwrap();
    assert_eq!(client.databases.check().unwrap(), Vec::<String>::new());
}

#[test]
fn copy_and_move_handle_values_above_the_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let client = &mut engine(&dir);
    fill(client, "HSET large # @");
    let all = ask(client, "HGETALL large");
    client.databases.set_collected_bytes_max(1 << 20);
    assert_eq!([ask(client, "COPY large second"), ask(client, "MOVE second 1")], [":1\r\n"; 2]);
    maintain(client);
    assert_eq!(count_elements(client), 2 * FIELDS);
    client.databases.set_collected_bytes_max(0);
    client.db = 1;
    assert!(ask(client, "HGETALL second") == all);
}

#[test]
fn uncommitted_copy_is_cleaned_up() {
    for restarts in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = plain_engine(&dir);
        let mut client = Client::new(store.clone());
        fill(&mut client, "HSET large # @");
        assert_eq!(client.begin("COPY large second").1, Executed::Done);
        if restarts {
            client = Client::new(store);
        }
        assert!(count_elements(&client) > FIELDS + FIELDS / 2, "the parts were written ahead");
        assert_eq!(client.databases.check().unwrap(), Vec::<String>::new());
        maintain(&client);
        assert_eq!((count_elements(&client), ask(&mut client, "EXISTS second")), (FIELDS, ":0\r\n".to_owned()));
    }
}

#[test]
fn sort_store_ignores_set_insertion_order() {
    let dir = tempfile::tempdir().unwrap();
    let client = &mut engine(&dir);
    let [one, other] = ["b c a", "c a b"].map(|members| {
        client.run_all(&format!("DEL s;SADD s {members};SORT s BY none* ALPHA STORE t"));
        ask(client, "LRANGE t 0 -1")
    });
    assert!(one == other && one.starts_with("*3"), "{one} {other}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn large_replies_that_cannot_be_streamed_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let client = &mut engine(&dir);
    for request in ["HSET h # @", "RPUSH l @", "SADD s @", "ZADD z # @", "XADD x * f @"] {
        fill(client, request);
    }

    ask(client, "XGROUP CREATE x g 0");
    client.databases.set_collected_bytes_max(1 << 20);
    let oversized_requests = "HGETALL h,HVALS h,DUMP h,LRANGE l 0 -1,SORT l ALPHA,SMEMBERS s,SUNION s,\
                 ZRANGE z 0 -1,ZINTER 2 z z,XRANGE x - +,\
                 LPOP l 299,LMPOP 1 l RIGHT COUNT 300,SPOP s 299,SPOP s 300,SRANDMEMBER s 200,SRANDMEMBER s -900,\
                 HRANDFIELD h 300 WITHVALUES,ZRANDMEMBER z 299,ZPOPMIN z 299,ZMPOP 1 z MAX COUNT 200,\
                 XINFO STREAM x FULL COUNT 0,XREADGROUP GROUP g c STREAMS x >";
    for request in oversized_requests.split(',') {
        assert!(ask(client, request).starts_with("-OOM '"), "{request}");
    }

    for size in ["LLEN l", "SCARD s", "ZCARD z"] {
        assert_eq!(ask(client, size), format!(":{FIELDS}\r\n"), "a refused command removes nothing");
    }
    let small_requests = "RPOP l 5,SPOP s,SRANDMEMBER s 2,ZPOPMAX z 2,XREADGROUP GROUP g c COUNT 5 STREAMS x >,\
                 HKEYS h,HSCAN h 0,LRANGE l 200 209,LPOS l none,SINTERCARD 2 s s,SDIFF s s,ZRANGE z 200 209,XRANGE x - + COUNT 9";
    for request in small_requests.split(',') {
        assert!(!ask(client, request).starts_with('-'), "{request}");
    }
    for request in ["SORT l ALPHA STORE t", "SINTERSTORE t s s", "ZUNIONSTORE t 2 z s", "ZREMRANGEBYRANK z 1 -2"] {
        assert!(ask(client, request).starts_with(':'), "{request}");
    }
    maintain(client);
}

#[test]
#[ignore = "long: run with --ignored"]
fn scan_caps_reply_size_regardless_of_count() {
    let dir = tempfile::tempdir().unwrap();
    let client = &mut engine(&dir);
    client.databases.set_collected_bytes_max(1 << 20);
    for (add, scan) in
        [("SET @ 1", "SCAN"), ("HSET h # @", "HSCAN h"), ("SADD s @", "SSCAN s"), ("ZADD z # @", "ZSCAN z")]
    {
        fill(client, add);
        let mut cursor = None;
        let mut found = 0;
        while cursor.as_deref() != Some("0") {
            let reply = ask(client, &format!("{scan} {} COUNT 1000000", cursor.as_deref().unwrap_or("0")));
            assert!(reply.len() < 1 << 19, "{scan} returns {} bytes", reply.len());
            found += reply.lines().filter(|line| line.starts_with("vvv")).count();
            cursor = reply.lines().nth(2).map(str::to_owned);
        }
        assert_eq!(found, FIELDS, "{scan}");
    }
}

#[test]
fn scan_limits_tombstones_per_call() {
    // With more removals, hashes and sets would be rewritten without their tombstones.
    const ADDED: usize = 1000;
    for (add, remove, scan) in [
        ("SET # v", "DEL", "SCAN"),
        ("HSET h # v", "HDEL h", "HSCAN h"),
        ("SADD s #", "SREM s", "SSCAN s"),
        ("ZADD z 1 #", "ZREM z", "ZSCAN z"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let client = &mut Client::new(plain_engine(&dir));
        let names: Vec<String> = (0..ADDED).map(|at| format!("name:{at}")).collect();
        for name in &names {
            ask(client, &add.replace('#', name));
        }

        ask(client, &format!("{remove} {}", names[3..].join(" ")));
        let pages = client.scan(scan, "", |_, _| ());
        let all = pages.concat().into_iter().map(|item| String::from_utf8(item.into_bulk()).unwrap());
        let mut found: Vec<_> = all.filter(|item| item.starts_with("name:")).collect();
        found.sort();
        assert_eq!(found, names[..3], "{scan}");
        assert_eq!(pages.len(), ADDED.div_ceil(320), "{scan}");
    }
}

#[test]
fn repeated_changes_of_an_element_take_little_memory_and_are_undone() {
    use crate::command::testing::Counted;

    /// Updates one element 1,000 times, then rolls back the last 500 updates.
    const REPEAT: CommandFn = |ctx, _, out| {
        let raw = ctx.element_key(1);
        let mut middle = None;
        for round in 0..1000_u32 {
            if round == 500 {
                middle = Some(ctx.mark());
            }
            ctx.element(&raw)?;
            ctx.put_element(&raw, format!("{round:1000}").into_bytes());
        }
        ctx.undo_to(middle.expect("the loop has passed it"));
        out.bulk(ctx.element(&raw)?.unwrap_or_default().trim_ascii());
        Ok(())
    };

    let in_place = Counted { databases: memory().databases, ..Counted::new() };
    for mut client in [Counted::new(), in_place] {
        client.databases.set_changed_bytes_max(20_000);
        assert_eq!(client.run_as(REPEAT, &split("SET k v")).0, b"$3\r\n499\r\n");
    }
}

#[test]
fn undo_data_counts_toward_the_memory_limit() {
    let engine = aidb_engine::DB::open_in_memory(Options::default()).unwrap();
    let client = &mut Client::new(Arc::new(EngineStore::new(engine)));
    client.databases.set_changed_bytes_max(100_000);
    // The second command overwrites 50 uncommitted fields, so their old values must be kept for undo.
    let [fill, change] = ["x", "y"].map(|byte| numbered("HSET k", 50, &format!("f# {}", byte.repeat(4000))));
    let replies = client.batch(&[split(&fill), split(&change)]);
    assert!(replies[0] == b":50\r\n" && replies[1].starts_with(b"-OOM"), "{}", replies.concat().escape_ascii());
    assert!(ask(client, "HGET k f1").ends_with("x\r\n"));
    assert_eq!(ask(client, &change), ":0\r\n");
}

/// Stores 4 MB of strings in tables, behind an empty block cache of `cache_bytes`.
fn flushed_strings(dir: &tempfile::TempDir, cache_bytes: usize) -> (Client, DB) {
    let options = Options { block_cache_bytes: cache_bytes, ..Options::default() };
    let open = || {
        let engine = DB::open_in(Env::current(), dir.path(), options.clone()).unwrap();
        (Client::new(Arc::new(EngineStore::new(engine.clone()))), engine)
    };

    let (mut client, engine) = open();
    ask(&mut client, &numbered("MSET", 2000, &format!("name:# {}", "v".repeat(2000))));
    engine.flush().unwrap();
    engine.close().unwrap();
    drop((client, engine));
    open()
}

#[test]
fn a_long_scan_reads_each_block_once_and_caches_only_what_fits() {
    for (cache_bytes, fits) in [(2 << 20, false), (32 << 20, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut client, engine) = flushed_strings(&dir, cache_bytes);
        let cache = engine.block_cache();
        let cached_before = cache.bytes();
        let hits_before = cache.hits();

        assert_eq!(client.scan("SCAN", "COUNT 5000", |_, _| ()).concat().len(), 2000);
        assert!(cache.hits() - hits_before < 10, "{} hits", cache.hits() - hits_before);
        assert_eq!(cache.bytes() > cached_before + (1 << 20), fits);
    }
}

#[test]
fn a_long_scan_limits_tombstones_in_memtables_and_tables() {
    const ADDED: usize = 20_000;
    let dir = tempfile::tempdir().unwrap();
    let engine = DB::open_in(Env::current(), dir.path(), Options::default()).unwrap();
    let _pause = engine.pause_compactions().unwrap();
    let client = &mut Client::new(Arc::new(EngineStore::new(engine.clone())));
    ask(client, &numbered("MSET kept v", ADDED, "name:# v"));
    engine.flush().unwrap();
    ask(client, &numbered("DEL", ADDED, "name:#"));

    for _ in 0..2 {
        let pages = client.scan("SCAN", "COUNT 256", |_, _| ());
        assert_eq!((pages.len(), pages.concat().len()), (ADDED.div_ceil(256 * 32), 1));
        engine.flush().unwrap();
    }
}
