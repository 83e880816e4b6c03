//! Golden store keys and values for a JSON document that is split into a record, a page and leaves.

use super::golden::same_as;
use super::{corpus, rewriting};
use aidb_engine::WriteBatch;
use aidb_redis::command::format::Zone;
use aidb_redis::command::{Context, Databases, MemoryStore, Plan, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use std::fs;
use std::sync::Arc;

const FILE: &str = "json_leaves.txt";

fn open() -> Databases {
    Databases::open(Arc::new(MemoryStore::new()), 1).unwrap()
}

fn ask(databases: &Databases, words: &[&str]) -> String {
    let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let (run, spec) = find_command(&args).unwrap();
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);
    plan.add(spec, &args);
    let mut batch = databases.begin(&mut plan, Context { now_ms: 1, seed: 1 });
    let _ = batch.execute(0, run, spec, &args, &mut out);
    batch.commit().unwrap();
    String::from_utf8_lossy(out.bytes()).lines().last().unwrap().to_owned()
}

fn document() -> String {
    let members: Vec<String> =
        (0..200).map(|number| format!(r#""m{number}":[{number},"{}"]"#, "x".repeat(90))).collect();
    format!(r#"{{"map":{{{}}},"last":2.0}}"#, members.join(","))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(digits: &str) -> Vec<u8> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn a_document_in_leaves_is_written_and_read_as_in_version_8() {
    let written = open();
    ask(&written, &["JSON.SET", "k", "$", &document()]);
    let mut lines = String::new();
    let mut walk = written.store().walk(&[Zone::Record as u8], &[Zone::Expiry as u8], false).unwrap();
    while let Some(key) = walk.key() {
        lines += &format!("{} {}\n", hex(key), hex(walk.value().unwrap()));
        walk.next().unwrap();
    }

    let golden = corpus("formats/v8").join(FILE);
    if rewriting() {
        fs::create_dir_all(corpus("formats/v8")).unwrap();
        fs::write(&golden, &lines).unwrap();
    }

    same_as(&golden, lines.as_bytes());

    let read = open();
    let mut writes = WriteBatch::new();
    for line in fs::read_to_string(&golden).unwrap().lines() {
        let (key, value) = line.split_once(' ').unwrap();
        writes.put(unhex(key), unhex(value));
    }

    read.store().write(&mut writes).unwrap();
    assert_eq!(ask(&read, &["JSON.GET", "k"]), document());
    assert_eq!(ask(&read, &["JSON.GET", "k", "$.map['m100','m199'][0]"]), "[100,199]");
}
