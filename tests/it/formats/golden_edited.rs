//! Golden records and elements for the `edited-collections` and `patched-strings` features: counted collections,
//! detached ones at each patch stage, and a short string in a wide chunk.

use super::golden::same_as;
use super::{corpus, rewriting};
use aidb_engine::{DB, Options};
use aidb_redis::command::format::Zone;
use aidb_redis::command::{Context, Databases, EngineStore, Plan, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use std::fs;
use std::path::Path;
use std::sync::Arc;

const READS: [&str; 7] = [
    "SMEMBERS counted",
    "HGETALL patched",
    "ZRANGE scores 0 -1 WITHSCORES",
    "HGETALL older",
    "LRANGE queue 0 -1",
    "SMEMBERS members",
    "GET text",
];

fn open() -> (DB, Databases) {
    let engine = DB::open_in_memory(Options::default()).unwrap();
    (engine.clone(), Databases::open(Arc::new(EngineStore::new(engine)), 1).unwrap())
}

fn run(databases: &Databases, request: &str) -> String {
    let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let (command, spec) = find_command(&args).unwrap();
    let mut plan = Plan::new();
    plan.add(spec, &args);

    let mut out = Encoder::new(Protocol::Resp2);
    let mut batch = databases.begin(&mut plan, Context { now_ms: 1, seed: 1 });
    let _ = batch.execute(0, command, spec, &args, &mut out);
    batch.commit().unwrap();
    String::from_utf8(out.bytes().to_vec()).unwrap()
}

fn written() -> (DB, Databases) {
    let (engine, databases) = open();
    let long = |number: usize| format!("{number:060}");
    let each = |count: usize, words: &dyn Fn(usize) -> String| (0..count).map(words).collect::<Vec<_>>().join(" ");

    let mut requests = vec![
        format!("SADD counted {}", each(70, &|at| at.to_string())),
        format!("HSET patched {}", each(20, &|at| format!("f{at} {}", long(at)))),
        "HSET patched f3 short".to_owned(),
        "HDEL patched f7".to_owned(),
        "HSET patched last one".to_owned(),
        format!("ZADD first {}", each(20, &|at| format!("{at} {}", long(at)))),
        "RENAME first scores".to_owned(),
        format!("ZINCRBY scores 5 {}", long(2)),
        format!("HSET older {}", each(20, &|at| format!("f{at} {}", long(at)))),
        format!("RPUSH queue {}", each(20, &long)),
        "LPOP queue".to_owned(),
        "RPUSH queue last".to_owned(),
        format!("SADD members {}", each(20, &|at| long(100 - at))),
        format!("SET first {}", "text".repeat(300)),
        "RENAME first text".to_owned(),
    ];

    for at in 20..27 {
        requests.push(format!("HSET older f{at} {}", long(at)));
        requests.push(format!("SADD members {}", long(100 - at)));
    }

    for request in requests {
        assert!(!run(&databases, &request).starts_with('-'), "{request}");
    }
    (engine, databases)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// Compares an engine's records and elements with a golden file, and returns databases restored from that file.
fn restored_from(golden: &Path, engine: &DB) -> Databases {
    let entries = engine.range([Zone::Record as u8]..[Zone::Expiry as u8]).map(Result::unwrap);
    let text: String = entries.map(|entry| format!("{}={}\n", hex(&entry.key), hex(&entry.value))).collect();
    if rewriting() {
        fs::write(golden, &text).unwrap();
    }
    same_as(golden, text.as_bytes());

    let (engine, restored) = open();
    for line in fs::read_to_string(golden).unwrap().lines() {
        let (key, value) = line.split_once('=').unwrap();
        engine.put(unhex(key), unhex(value)).unwrap();
    }
    restored
}

#[test]
fn patched_strings_are_written_as_before_and_can_be_read() {
    let (engine, databases) = open();
    let text = "text".repeat(700);
    for request in [
        &format!("SET detached {text}"),
        "APPEND detached 1",
        "APPEND detached 2",
        "SETRANGE detached 2797 EX",
        "SETRANGE regular 20000 patch",
        &format!("JSON.SET first $ \"{text}\""),
        "RENAME first document",
    ] {
        assert!(!run(&databases, request).starts_with('-'), "{request}");
    }

    let restored = restored_from(&corpus("formats/v9").join("patched_strings.txt"), &engine);
    for (read, expected) in [
        ("GETRANGE detached -6 -1", "tEXt12"),
        ("GETRANGE regular -6 -1", "\0patch"),
        ("JSON.GET document", &format!("\"{text}\"")),
    ] {
        assert_eq!(run(&restored, read).lines().nth(1), Some(expected), "{read}");
    }
}

#[test]
fn edited_collections_are_written_as_before_and_can_be_read() {
    let (engine, databases) = written();
    let restored = restored_from(&corpus("formats/v8").join("edited_collections.txt"), &engine);
    for read in READS {
        assert_eq!(run(&restored, read), run(&databases, read), "{read}");
    }
    assert!(run(&restored, "HKEYS older").starts_with("*27\r\n$2\r\nf0\r\n$2\r\nf1\r\n"));
    assert_eq!(run(&restored, "HMGET patched f7 last"), "*2\r\n$-1\r\n$3\r\none\r\n");
}
