//! Data commands with arbitrary arguments on in-memory databases. Each must write one reply and leave the records
//! consistent.
//!
//! The parser targets reuse their databases across inputs, and stop early if the first command rejects the input.

use aidb_env::{Env, Mutex};
use aidb_redis::command::bloom::format::Chain;
use aidb_redis::command::db::Executed;
use aidb_redis::command::json::format::Link;
use aidb_redis::command::replica::{StreamApplier, Target};
use aidb_redis::command::{Context, Databases, MemoryStore, Plan, find_command};
use aidb_redis::persistence::rdb::module::{Field, ModuleId};
use aidb_redis::persistence::rdb::{end_payload, read_libraries};
use aidb_redis::psync::{AnnotatedPosition, Annotation, ReplicationId};
use aidb_redis::resp::{Encoder, Protocol};
use std::sync::{Arc, LazyLock};

/// Commands for which a large argument legitimately allocates hundreds of megabytes.
const SIZED: [&str; 8] =
    ["bf.reserve", "bf.insert", "setrange", "setbit", "bitfield", "srandmember", "hrandfield", "zrandmember"];
/// Requests that read and change a key of each type.
const USES: &str = "dump k\nmemory usage k\ncopy k c\nget k\nappend k x\nlrange k 0 -1\nlpop k\nhgetall k\nhset k f v\nsmembers k\nspop k\n\
                    zrange k 0 -1 withscores\nzpopmin k\nxinfo stream k full\nxadd k * f v\nxtrim k maxlen 1\nxautoclaim k g c 0 0\n\
                    json.get k $..*\nbf.add k a\nbf.scandump k 1\ndel k";

fn open() -> Databases {
    Databases::open(Arc::new(MemoryStore::new().in_place()), 2).expect("an in-memory commit failed")
}

/// Executes the request `parse`. If it succeeds, runs `go_on` and then deletes the keys `k` and `c`.
fn if_accepted(parse: &[&[u8]], go_on: impl FnOnce(&Databases)) {
    static SHARED: LazyLock<Mutex<Databases>> = LazyLock::new(|| Mutex::new(open()));
    let databases = SHARED.lock();
    if execute(&databases, parse, 1) {
        go_on(&databases);
        execute(&databases, &[b"del", b"k", b"c"], 1);
    }
    assert_eq!(databases.size(0), (0, 0), "a key is left");
}

fn is_huge(args: &[&[u8]]) -> bool {
    let has_large_number = |arg: &&[u8]| arg.iter().filter(|byte| byte.is_ascii_digit()).count() > 5;
    SIZED.iter().any(|name| args[0].eq_ignore_ascii_case(name.as_bytes())) && args.iter().any(has_large_number)
}

/// Executes one request at `now_ms` if it names a data command, and returns whether it succeeded.
fn execute(databases: &Databases, args: &[&[u8]], now_ms: u64) -> bool {
    let Some((run, spec)) = find_command(args).filter(|_| !is_huge(args)) else { return false };
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp3);
    plan.add(spec, args);
    loop {
        let mut batch = databases.begin(&mut plan, Context { now_ms, seed: now_ms });
        if !matches!(batch.execute(0, run, spec, args, &mut out), Executed::Stopped(_)) {
            assert!(batch.commit().is_ok(), "an in-memory commit failed");
            assert!(out.bytes().ends_with(b"\r\n"), "{} has no reply", spec.name);
            return !out.bytes().starts_with(b"-");
        }
        drop(batch);
        plan.widen();
    }
}

/// Executes each line of `text` as a space-separated request, advancing the clock by 100 ms each time.
fn execute_lines(databases: &Databases, text: &[u8]) {
    for (line, now_ms) in text.split(|byte| *byte == b'\n').zip((1_000_000..).step_by(100)) {
        execute(databases, &line.split(|byte| *byte == b' ').collect::<Vec<_>>(), now_ms);
    }
    assert_eq!(databases.check().expect("memory is readable"), [""; 0]);
}

/// Executes the lines of `input` as requests.
pub fn arguments(input: &[u8]) {
    execute_lines(&open(), input);
}

/// Appends a valid checksum to `input`, parses it as function libraries, restores it as a key, and uses that key.
pub fn restore(input: &[u8]) {
    let mut payload = input.to_vec();
    end_payload(&mut payload);
    let _ = read_libraries(&payload);
    if_accepted(&[b"restore", b"k", b"0", &payload], |databases| {
        execute_lines(databases, b"");
        execute_lines(databases, USES.as_bytes());
    });
}

/// Uses `input` as the body of a HyperLogLog string, and then repeats it to fill a dense one.
pub fn hyperloglog(input: &[u8]) {
    let databases = open();
    let dense: Vec<u8> =
        b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80".iter().chain(input.iter().cycle().take(12_288)).copied().collect();
    execute(&databases, &[b"mset", b"s", &[b"HYLL", input].concat(), b"d", &dense], 1);
    execute_lines(
        &databases,
        b"pfcount s\npfcount d\npfcount s d\npfadd s a b c\npfadd d a\npfmerge m s\npfmerge s d\npfcount m",
    );
}

/// Uses `input` as a document, as a patch, and as a value in another document.
pub fn json_document(input: &[u8]) {
    if_accepted(&[b"json.set", b"k", b"$", input], |databases| {
        execute(databases, &[b"json.merge", b"k", b"$..*", input], 1);
        execute(databases, &[b"json.arrappend", b"k", b"$..*", input], 1);
        execute_lines(
            databases,
            b"json.get k indent x $..*\njson.resp k\njson.nummultby k $..* 7\ndump k\njson.del k $..[0]",
        );
    });
}

/// Uses `input` as the path of each kind of command.
pub fn json_path(input: &[u8]) {
    let document = br#"{"a":[1,2.5,{"a":[true,null]},[[]]],"b":{"a":"x.*","c-d":{}}}"#;
    if_accepted(&[b"json.set", b"k", b"$", document], |databases| {
        // This command accepts a path that matches nothing.
        if !execute(databases, &[b"json.type", b"k", input], 1) {
            return;
        }
        for name in ["json.set", "json.merge", "json.arrappend"] {
            execute(databases, &[b"copy", b"k", b"c", b"replace"], 1);
            execute(databases, &[name.as_bytes(), b"c", input, b"[{}]"], 1);
        }
        for name in ["json.get", "json.arrpop", "json.clear", "json.del"] {
            execute(databases, &[name.as_bytes(), b"k", input], 1);
        }
        execute_lines(databases, b"");
    });
}

/// Restores `input` as a CBOR-encoded document.
pub fn json_cbor(input: &[u8]) {
    let id = ModuleId::new(b"ReJSON-RL", 4);
    let mut payload = Vec::new();
    for field in [Field::Begin(id), Field::Bytes { len: input.len() as u64, at: 0, part: input }, Field::End] {
        field.put(&mut payload, None, false);
    }
    end_payload(&mut payload);

    if_accepted(&[b"restore", b"k", b"0", &payload], |databases| {
        execute_lines(databases, b"json.get k indent x\njson.resp k")
    });
}

/// Decodes `input` as a document page, then runs its lines as requests against a document `k` that is split into
/// leaves.
pub fn json_leaves(input: &[u8]) {
    if let Some(links) = Link::decode_all(&input.to_vec().into()) {
        assert_eq!(Link::decode_all(&Link::encode_all(&links).into()), Some(links));
    }

    let padding = "x".repeat(900);
    let members: Vec<String> = (0..12).map(|number| format!(r#""m{number}":["{padding}",{{"n":{number}}}]"#)).collect();
    let members = members.join(",");
    let document = format!(r#"{{"a":{{{members}}},"s":"{}","b":[{{{members}}},true,[]]}}"#, padding.repeat(10));
    let databases = open();
    execute(&databases, &[b"json.set", b"k", b"$", document.as_bytes()], 1);
    execute_lines(&databases, input);
}

/// Uses `input` as the parameters of a Bloom filter.
pub fn bloom(input: &[u8]) {
    assert!(Chain::decode(input).is_none_or(|chain| chain.encode() == input));
    if_accepted(&[b"bf.loadchunk", b"k", b"1", input], |databases| {
        execute_lines(databases, b"bf.madd k a b c\nbf.exists k a\nbf.info k\nbf.loadchunk k 4 abc\nbf.scandump k 2");
    });
}

/// Parses the lines of `input` as AOF annotations, then applies `input` as a master's replication stream.
pub fn master(input: &[u8]) {
    let mut annotated = AnnotatedPosition::default();
    for line in input.split_inclusive(|byte| *byte == b'\n') {
        annotated.annotate(line);
        if let Some(annotation) = Annotation::parse(line) {
            let mut again = Vec::new();
            annotation.put(&mut again);
            assert!(Annotation::parse(&again).is_some(), "{annotation:?}");
        }
    }
    let lower = input.to_ascii_lowercase();
    if SIZED.iter().any(|name| lower.windows(name.len()).any(|word| word == name.as_bytes())) {
        return;
    }
    let databases = open();
    let id = ReplicationId([1; 20]);
    databases.lead(id).expect("an in-memory commit failed");
    let term = databases.follow(Some(("master".to_owned(), 1)), id).expect("an in-memory commit failed");
    let targets = [Target { group: 0, databases: &databases, term }];
    let mut applier = StreamApplier::new(&Env::current(), 1, &targets, find_command).expect("the data has a position");
    let mut rest = input.to_vec();
    while applier.take(&mut rest, &mut |_| Ok(())) == Ok(true) {
        if applier.may_commit() {
            // A batch with a failed command is not applied, and the replica disconnects.
            if !applier.commit(&mut |_, _| ()).is_ok_and(|applied| applied.diverged.is_empty()) {
                break;
            }
            let (position, _) = databases.stream_state().expect("memory is readable").expect("the data has a position");
            assert_eq!(position.offset, 1 + (input.len() - rest.len()) as u64);
        }
    }
    assert_eq!(databases.check().expect("memory is readable"), [""; 0]);
}
