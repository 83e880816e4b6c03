//! Runs commands in tiny steps, and compares them with the in-memory store, which takes none.

use super::*;
use crate::command::db::{Follower, Request, WaiterReceipt};
use crate::command::find_command;
use crate::command::request_memory::RequestMemory;
use crate::psync::ReplicationId;
use aidb_env::Env;
use aidb_env::testing::set_limits;

pub(super) fn stepwise() -> (Client, Arc<TestStore>) {
    let store = TestStore::as_on_disk("");
    let sizes = ["cmd.step_bytes", "cmd.sort_run_bytes", "cmd.batched_result_bytes"].map(|name| (name, 700));
    set_limits(&[&sizes[..], &[("cmd.step_operations", 16)]].concat());
    (Client::new(store.clone()), store)
}

/// Runs requests as one batch, and leaves their large replies unread.
fn begin_replies(client: &mut Client, requests: &str) -> Encoder {
    let requests: Vec<_> = requests.split(';').map(split).collect();
    let mut out = Encoder::new(Protocol::Resp3);
    out.allow_deferring();
    let mut batch = client.databases.begin(client.plan.only(&requests), client.context);
    for args in &requests {
        assert_eq!(execute(&mut batch, 0, args, &mut out), Executed::Done);
    }
    batch.commit().unwrap();
    assert_eq!(out.errors(), 0, "{}", out.bytes().escape_ascii());
    out
}

fn read_replies(mut out: Encoder) -> String {
    let mut stream = out.take_replies();
    let mut bytes = Vec::new();
    while stream.read(&mut bytes).unwrap() {}
    bytes.escape_ascii().to_string()
}

/// Runs each of the comma-separated `cases` after `setup`, followed by `read` in the same batch and in the next one.
fn compare(setup: &[String], cases: &str, read: &str) {
    for case in cases.split(',') {
        // Without spare memory, every large removal rewrites its collection.
        let [expected, roomy, cramped] =
            [(memory(), 0), (stepwise().0, 0), (stepwise().0, 100)].map(|(mut client, pool_bytes)| {
                begin_replies(&mut client, &setup.join(";"));
                if pool_bytes > 0 {
                    client.databases.memory_pool().set_limits(pool_bytes, pool_bytes);
                }
                let replies =
                    [format!("{case};{read}"), read.to_owned()].map(|requests| begin_replies(&mut client, &requests));
                client.check();
                client.reply("FLUSHALL");
                (replies[0].has_deferred(), replies.map(read_replies))
            });
        assert!(roomy.0 && !expected.0, "only the disk streams {case}");
        assert_eq!(roomy.1, expected.1, "{case}");
        assert_eq!(cramped.1, expected.1, "{case}");
    }
}

#[test]
fn stepwise_commands_match_the_memory_store() {
    compare(
        &[numbered("ZADD z", 140, "# m#"), "EXPIRE z 100".to_owned()],
        "ZRANGE z (130 5 BYSCORE REV LIMIT 3 90;ZREMRANGEBYSCORE z 20 50,ZPOPMAX z 100,ZUNIONSTORE z 2 z z WEIGHTS 1 -3",
        "ZRANGE z 0 -1 WITHSCORES;TTL z",
    );
}

#[test]
#[ignore = "long: run with --ignored"]
fn stepwise_sorted_sets_match_the_memory_store() {
    compare(
        &[numbered("ZADD z", 150, "# m#"), numbered("ZADD y", 200, "0 m#"), numbered("SADD s", 140, "m#0")],
        "ZRANGE y [m11 (m8 BYLEX LIMIT 5 -1,ZREVRANGE z 7 -9,ZRANDMEMBER z 150,ZUNION 3 z y s WITHSCORES,\
         ZINTER 2 y z AGGREGATE MAX,ZDIFF 2 s z,ZINTERCARD 2 z y,ZINTERSTORE z 2 y z AGGREGATE COUNT,\
         ZDIFFSTORE z 2 y s,ZRANGESTORE z z 10 120 REV,ZPOPMIN z 70,ZPOPMIN z 999,ZMPOP 1 z MAX COUNT 80,\
         ZREMRANGEBYRANK z 15 -15;ZADD z 50 new,ZREM z m99;ZREMRANGEBYRANK z -40 -1,COPY y z REPLACE",
        "ZRANGE z 0 -1 WITHSCORES;ZSCORE z m30;ZRANK z m140",
    );
    let long = "x".repeat(1100);
    compare(
        &[numbered("ZADD z", 30, &format!("# m# 15 {long}#"))],
        "ZRANGE z 2 25,ZREVRANGE z 1 30,ZREMRANGEBYRANK z 1 25,ZREMRANGEBYRANK z 30 58,ZUNIONSTORE z 2 z z",
        "ZRANGE z 0 -1;ZREVRANGE z 0 -1",
    );
    compare(
        &[numbered("GEOADD z", 140, "10.#1 20.#1 m#")],
        "GEORADIUS z 10 20 500 km DESC COUNT 99 WITHDIST WITHCOORD WITHHASH,GEORADIUS z 10 20 90 km,\
         GEOSEARCHSTORE z z FROMMEMBER m7 BYRADIUS 70 km STOREDIST",
        "ZRANGE z 0 -1 WITHSCORES",
    );
}

#[test]
#[ignore = "long: run with --ignored"]
fn other_stepwise_types_match_the_memory_store() {
    let padding = "0".repeat(70);
    compare(
        &[numbered("RPUSH l", 120, &format!("7 7 7 {padding}# 8")), "MSET w7 b w8 a".to_owned()],
        "LPOP l 90,RPOP l 600,LREM l 0 7,LREM l -200 7,LREM l 50 8,LREM l 0 7;LREM l 0 8,LTRIM l 300 -9,\
         SORT l DESC LIMIT 5 400,SORT l ALPHA STORE l,SORT l BY w* ALPHA DESC GET w* GET #,SORT l BY none DESC",
        "LRANGE l 0 -1;LRANGE l 3 50",
    );
    compare(
        &[
            numbered("SADD s", 200, "m#"),
            numbered("SADD t", 140, "m#0"),
            numbered("HSET h", 70, &format!("# {padding}")),
        ],
        "SUNION s t,SDIFFSTORE s s t,SUNIONSTORE s t s,SPOP s 200,HDEL h 60;HGETALL h,HRANDFIELD h 70 WITHVALUES",
        "SMEMBERS s",
    );
    compare(
        &[format!("SET a {}", "abc".repeat(7000)), "SETRANGE b 30000 end".to_owned()],
        "GETRANGE a 5 9000,MGET a b,GETDEL a,GETSET a new,BITOP XOR a a b,BITOP ONE a b a,BITOP NOT a b",
        "GET a",
    );

    let mut stream: Vec<_> = (1..=120).map(|id| format!("XADD x {id} f v{id}")).collect();
    stream.push("XGROUP CREATE x g 0".to_owned());
    for reader in ["one COUNT 40", "none NOACK COUNT 40", "two COUNT 20"] {
        stream.push(format!("XREADGROUP GROUP g {reader} STREAMS x >"));
    }
    compare(
        &stream,
        "XREVRANGE x 110 5 COUNT 70,XREAD STREAMS x x 7 60,XINFO STREAM x FULL COUNT 0,XTRIM x MAXLEN 30 DELREF,\
         XTRIM x MAXLEN 0 ACKED,XGROUP DELCONSUMER x g one",
        "XRANGE x - +;XPENDING x g - + 200",
    );
}

#[test]
fn a_union_groups_ordered_and_unordered_members() {
    let setup = [numbered("ZADD z", 60, "0 m#"), numbered("SADD s", 140, "m#")];
    compare(&setup, "ZUNIONSTORE z 2 z s,ZUNIONSTORE z 2 s s", "ZRANGE z 0 -1 WITHSCORES");
}

#[test]
fn a_large_pop_divides_a_set() {
    for (count, pool_bytes) in [(30, usize::MAX), (30, 100), (220, usize::MAX)] {
        let (mut client, _) = stepwise();
        client.databases.memory_pool().set_limits(pool_bytes, pool_bytes);
        client.run_all(&(numbered("SADD s", 300, "m#") + ";EXPIRE s 100"));
        let mut members = client.reply(&format!("SPOP s {count}")).into_array();
        assert_eq!(members.len(), count);
        members.extend(client.reply("SMEMBERS s").into_array());
        assert_eq!((members.len(), BTreeSet::from_iter(&members).len()), (300, 300));
        assert_eq!(client.run_all("TTL s"), ":100\n");
        client.check();
    }
}

#[test]
fn a_pipeline_writes_only_its_last_bitop_result() {
    let store = TestStore::as_on_disk("");
    let mut client = Client::new(store.clone());
    client.databases.memory_pool().set_limits(8 << 20, 16 << 20);
    client.reply("SETRANGE source 1100000 x");
    store.take_cost();

    begin_replies(&mut client, &["BITOP NOT result source"; 3].join(";"));
    let cost = store.take_cost();
    assert!((1_100_000..1_200_000).contains(&cost.bytes), "{cost:?}");
}

#[test]
fn a_large_removal_writes_the_smaller_part() {
    for range in ["0 49", "10 -11"] {
        let (mut client, store) = stepwise();
        client.reply(&numbered("ZADD z", 400, "# m#"));
        store.take_cost();
        client.reply(&format!("ZREMRANGEBYRANK z {range}"));
        let cost = store.take_cost();
        assert!(cost.writes < 100, "{range}: {cost:?}");
    }
}

#[test]
fn a_restored_value_is_written_in_steps() {
    let (mut client, store) = stepwise();
    client.reply(&numbered("ZADD z", 320, "# m#"));
    let payload = client.reply("DUMP z").into_bulk();
    let args: [&[u8]; 4] = [b"RESTORE", b"y", b"0", &payload];
    store.take_cost();

    let mut batch = client.databases.begin(client.plan.only(&[args]), client.context);
    let _ = execute(&mut batch, 0, &args, &mut Encoder::new(Protocol::Resp2));
    assert!(store.take_cost().puts >= 600);
    batch.commit().unwrap();
    assert_eq!(client.reply("DUMP y").into_bulk(), payload);
    client.check();
}

#[test]
fn a_replica_reports_a_batch_that_exceeds_its_memory() {
    let (client, _) = stepwise();
    let databases = &client.databases;
    databases.memory_pool().set_limits(0, 0);
    databases.set_changed_bytes_max(400_000);
    let term = databases.follow(Some(("master".to_owned(), 6379)), ReplicationId([1; 20])).unwrap();
    for (keys, fits) in [(5, true), (40, false)] {
        let mut follower = Follower::new(Env::current(), databases, term, 0, find_command);
        for key in 0..keys {
            follower.take(&split(&format!("SETRANGE {key} 15000 x"))).unwrap();
        }
        let failed = follower.commit(keys, &mut |_| ()).unwrap().unwrap();
        assert_eq!(failed.first().map(|failed| failed.lacks_memory()), (!fits).then_some(true));
    }
    assert_eq!((databases.size(0).0, databases.memory_pool().used()), (5, 0));
}

#[test]
fn a_replica_shortens_its_batches_while_commands_change_much() {
    let (client, _) = stepwise();
    let databases = &client.databases;
    databases.memory_pool().set_limits(0, 0);
    databases.set_changed_bytes_max(20 << 20);
    let term = databases.follow(Some(("master".to_owned(), 6379)), ReplicationId([1; 20])).unwrap();
    let mut follower = Follower::new(Env::current(), databases, term, 0, find_command);
    for (offset, len, expected) in [(1, 15_000, 50..250), (2, 15, 4096..usize::MAX)] {
        for key in 0..100 {
            follower.take(&split(&format!("SETRANGE {len}:{key} {len} x"))).unwrap();
        }
        assert_eq!(follower.commit(offset, &mut |_| ()).unwrap(), Some(Vec::new()));
        assert!(expected.contains(&follower.commands_max()), "{len}: {}", follower.commands_max());
    }
}

#[test]
fn heavy_commands_insert_few_entries_per_write() {
    let sorted = numbered("ZADD k", 300, "# m#");
    for (fill, command) in [
        (&sorted, "ZREMRANGEBYSCORE k 1 150"),
        (&sorted, "ZREMRANGEBYSCORE k 1 230"),
        (&sorted, "ZUNIONSTORE k 2 k k"),
        (&numbered("SADD k", 300, "m#"), "SPOP k 150"),
        (&numbered("RPUSH k", 300, "# x"), "LTRIM k 5 300"),
    ] {
        let (mut client, store) = stepwise();
        client.reply(fill);
        store.inserts_max.store(0, Ordering::Relaxed);
        client.reply(command);
        let inserts = store.inserts_max.load(Ordering::Relaxed);
        assert!((1..=40).contains(&inserts), "{command}: {inserts}");
    }
}

#[test]
fn a_long_string_is_dumped_and_restored_in_pieces() {
    let noise: String = (0..5000).map(|number| format!("{:016x}", aidb_engine::base::hash::scatter(number))).collect();
    for (offset, payload_bytes_max) in [(0, 81_000), (200_000, 90_000)] {
        let (mut client, store) = stepwise();
        client.reply(&format!("SETRANGE s {offset} {noise}"));
        let payload = client.reply("DUMP s").into_bulk();
        assert!(payload.len() < payload_bytes_max);

        let args: [&[u8]; 4] = [b"RESTORE", b"copy", b"9000", &payload];
        store.take_cost();
        let mut batch = client.databases.begin(client.plan.only(&[args]), client.context);
        let _ = execute(&mut batch, 0, &args, &mut Encoder::new(Protocol::Resp2));
        assert!(store.take_cost().bytes > 40_000, "most of the string is written before the commit");
        batch.commit().unwrap();
        assert!(client.reply("GET copy") == client.reply("GET s"));
        assert_eq!(client.run_all("TTL copy"), ":9\n");
        client.check();
    }
}

/// The receipt of a resumable connection whose reply must be streamed.
struct StreamedReceipt;

impl WaiterReceipt for StreamedReceipt {
    fn opening(&self) -> u64 {
        0
    }

    fn complete(&self, reply: Option<&[u8]>) -> (Vec<u8>, Vec<u8>) {
        assert_eq!(reply, None);
        (b"\0receipt".to_vec(), Vec::new())
    }
}

#[test]
fn a_blocked_pop_that_exceeds_the_memory_limit_is_streamed_or_fails() {
    for may_stream in [true, false] {
        let (mut client, _) = stepwise();
        client.databases.set_collected_bytes_max(1000);
        let args = &split("BLMPOP 0 1 k LEFT COUNT 400");
        let (run, spec) = find_command(args).unwrap();
        let reply = Arc::new(std::sync::OnceLock::new());
        let delivered = reply.clone();
        let deliver = Box::new(move |reply| delivered.set(reply).unwrap());

        let mut out = Encoder::new(Protocol::Resp3);
        let mut batch = client.databases.begin(client.plan.only(&[args]), client.context);
        let Executed::Empty(empty) = execute(&mut batch, 0, args, &mut out) else { panic!("there is no list yet") };
        let waiter = batch.wait(Request { db: 0, run, spec, args, protocol: out.protocol, deliver }, empty);
        if may_stream {
            waiter.allow_streaming();
            waiter.set_receipt(Box::new(StreamedReceipt));
        }
        drop(batch);

        let push = numbered("RPUSH k", 400, "a-rather-long-element-#");
        let mut batch = client.databases.begin(client.plan.only(&[split(&push)]), client.context);
        let _ = execute(&mut batch, 0, &split(&push), &mut out);
        batch.serve(0);
        batch.commit().unwrap();

        out.truncate(0);
        waiter.write_reply(reply.get().unwrap().as_ref().unwrap(), &mut out);
        let reply = read_replies(out);
        assert_eq!(reply.starts_with("-OOM"), !may_stream);
        assert_eq!(reply.matches("element-").count(), if may_stream { 400 } else { 0 });
    }
}

/// Runs a request on behalf of a client that has `memory`, and discards its changes.
fn run_charged(client: &Client, memory: &Arc<RequestMemory>, request: &str) -> Executed {
    let mut plan = Plan::charged_to(memory.clone(), 2);
    let mut out = Encoder::new(Protocol::Resp2);
    let executed = execute(
        &mut client.databases.begin(plan.only(&[split(request)]), client.context),
        0,
        &split(request),
        &mut out,
    );
    assert_eq!(out.errors(), 0, "{}", out.bytes().escape_ascii());
    executed
}

/// Returns the working set that `request` asks for in vain.
fn denied_bytes(client: &Client, memory: &Arc<RequestMemory>, request: &str) -> usize {
    match run_charged(client, memory, request) {
        Executed::Stopped(Stopped::Memory { needed }) => needed,
        other => panic!("{request} ended with {other:?}"),
    }
}

#[test]
fn a_sort_on_a_full_disk_waits_for_memory_instead_of_spilling() {
    let (mut client, store) = stepwise();
    client.reply(&numbered("ZADD z", 200, "# m#"));
    client.databases.refuse_growth_while(Arc::new(true.into()));
    store.refuses.store(true, Ordering::Relaxed);
    client.databases.memory_pool().set_limits(5000, 100_000);
    let memory = Arc::new(RequestMemory::new(client.databases.memory_pool()));

    let needed = denied_bytes(&client, &memory, "ZUNION 2 z z");
    memory.set_priority(true);
    assert!(memory.try_reserve(2 * needed));
    assert_eq!(run_charged(&client, &memory, "ZUNION 2 z z"), Executed::Done);
}

#[test]
fn json_replies_are_reserved_before_they_are_built() {
    let (mut client, _) = stepwise();
    client.reply(&format!("JSON.SET j $ [[{}1]]", format!("\"{}\",", "v".repeat(1000)).repeat(100)));
    client.databases.memory_pool().set_limits(200_000, 200_000);
    for request in ["JSON.RESP j", "JSON.GET j $[0]", "JSON.GET j INDENT _"] {
        let memory = Arc::new(RequestMemory::new(client.databases.memory_pool()));
        assert!(denied_bytes(&client, &memory, request) > 0);
    }
}

#[test]
fn a_removal_that_is_too_large_to_replicate_forces_a_full_resync() {
    const ID: ReplicationId = ReplicationId([1; 20]);
    let entries: String = (1..=60).map(|id| format!("XADD k {id} f v;")).collect();
    let pending = |count| format!("{entries}XGROUP CREATE k g 0;XREADGROUP GROUP g c COUNT {count} STREAMS k >");
    for (fill, small, large, size) in [
        (numbered("SADD k", 200, "m#"), "SPOP k 3", "SPOP k 195", "SCARD k"),
        (pending(60), "XTRIM k MAXLEN 57 DELREF", "XTRIM k MAXLEN 2 DELREF", "XLEN k"),
        (pending(2) + ";XGROUP SETID k g $", "XTRIM k MAXLEN 57 ACKED", "XTRIM k MAXLEN 0 ACKED", "XLEN k"),
    ] {
        let (mut client, _) = stepwise();
        begin_replies(&mut client, &fill);
        client.databases.memory_pool().set_limits(300, 300);
        client.databases.set_changed_bytes_max(1 << 20);
        client.databases.lead(ID).unwrap();
        let stream = client.databases.stream().clone();
        let (_, reader) = stream.resume(ID, stream.written()).unwrap();

        client.reply(small);
        assert!(!reader.is_cut_off(), "{small}");
        let offset = stream.written();
        client.reply(large);
        assert_eq!(client.run_all(size), ":2\n");
        assert!(reader.is_cut_off() && stream.written() > offset, "{large}");

        let (position, history) = client.databases.stream_state().unwrap().unwrap();
        assert!(stream.resume(ID, offset).is_none(), "no replica may resume across the removal");
        assert!(history.includes(ID, offset) && !history.includes(ID, offset + 1), "its data is still included");
        let (_, mut reader) = stream.resume(history.id, position.offset).unwrap();
        client.reply("SET later 1");
        assert_eq!(reader.read(&mut Vec::new(), 99), Ok(true));
        client.check();
    }
}

#[test]
fn a_long_document_is_restored_in_steps() {
    let (mut client, store) = stepwise();
    let members: String = (0..100).map(|at| format!("\"{at}\":[\"{}\"],", "v".repeat(2000 + at))).collect();
    client.reply(&format!("JSON.SET j $ {{{members}\"last\":1}}"));
    let payload = client.reply("DUMP j").into_bulk();

    client.databases.set_collected_bytes_max(1000);
    let args: [&[u8]; 4] = [b"RESTORE", b"copy", b"9000", &payload];
    store.take_cost();
    let mut batch = client.databases.begin(client.plan.only(&[args]), client.context);
    let _ = execute(&mut batch, 0, &args, &mut Encoder::new(Protocol::Resp2));
    assert!(store.take_cost().bytes > 100_000, "most of the document is written before the commit");
    batch.commit().unwrap();

    client.databases.set_collected_bytes_max(0);
    assert!(client.reply("JSON.GET copy") == client.reply("JSON.GET j"));
    assert_eq!(client.run_all("TTL copy"), ":9\n");
    client.check();
}

#[test]
fn a_scan_page_fits_into_the_pool() {
    let (mut client, _) = stepwise();
    client.reply(&numbered("HSET h", 100, &format!("# {}", "v".repeat(3000))));
    client.databases.set_collected_bytes_max(32 << 20);
    client.databases.memory_pool().set_limits(200_000, 200_000);
    let memory = Arc::new(RequestMemory::new(client.databases.memory_pool()));
    assert_eq!(run_charged(&client, &memory, "HSCAN h 0 COUNT 100"), Executed::Done);
}

#[test]
fn the_memory_store_stops_building_a_reply_that_does_not_fit() {
    let long = format!("#{}", "v".repeat(900));
    for (fill, reads) in [
        (numbered("RPUSH k", 600, &long), "LRANGE k 0 -1;SORT k ALPHA"),
        (numbered("SADD k", 600, &long), "SMEMBERS k;SUNION k k"),
        (numbered("ZADD k", 600, &format!("# {long}")), "ZRANGE k 0 -1;ZUNION 2 k k"),
        (format!("XADD k * f {};", long.repeat(30)).repeat(20) + "XLEN k", "XRANGE k - +"),
    ] {
        let mut client = memory();
        begin_replies(&mut client, &fill);
        client.databases.memory_pool().set_limits(200_000, 200_000);
        for request in reads.split(';') {
            let memory = Arc::new(RequestMemory::new(client.databases.memory_pool()));
            let needed = denied_bytes(&client, &memory, request);
            assert!(needed < 300_000, "{request} built {needed} bytes");
        }
    }
}

#[test]
fn a_replica_waits_for_memory_and_then_applies_a_large_transaction_once() {
    let (mut client, _) = stepwise();
    let databases = &client.databases;
    databases.memory_pool().set_limits(0, 3 << 20);
    databases.set_changed_bytes_max(400_000);
    databases.set_await_memory(
        Box::new(|memory, needed| {
            memory.set_priority(true);
            memory.try_reserve(needed).then(|| Box::new(()) as _)
        }),
        1,
    );
    let term = databases.follow(Some(("master".to_owned(), 6379)), ReplicationId([1; 20])).unwrap();
    for (keys, fits) in [(40, true), (400, false)] {
        let mut follower = Follower::new(Env::current(), databases, term, 0, find_command);
        follower.take(&split("INCR applied")).unwrap();
        for key in 0..keys {
            follower.take(&split(&format!("SETRANGE {key} 15000 x"))).unwrap();
        }
        assert_eq!(follower.commit(keys, &mut |_| ()).unwrap().unwrap().is_empty(), fits);
    }
    assert_eq!((databases.size(0).0, databases.memory_pool().used()), (41, 0));
    assert_eq!(client.reply("GET applied").into_bulk(), b"1");
}
