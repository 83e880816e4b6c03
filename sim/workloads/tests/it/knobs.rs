//! Checks that the simulator knows every knob of the engine and the cluster, so that a sweep can report on all of them.
#![allow(clippy::disallowed_methods, reason = "reads the source tree, not a database")]

use std::path::Path;

/// The limits that are read without a knob.
const UNDECLARED: &[&str] = &[
    // Not thresholds: workloads set these to play an older release, and to shrink the Raft log's segments.
    "cluster_version",
    "raft.segment_divisor",
    // Not a threshold either: a test sets it to play a forked child.
    "env.forks",
    // The store's limits belong to the commands, and the `node` profile lowers them.
    "cmd.long_scan_entries",
    "cmd.uncached_scan_bytes",
];

fn read_sources(dir: &Path, sources: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            read_sources(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push(std::fs::read_to_string(path).unwrap());
        }
    }
}

fn sources() -> Vec<String> {
    let mut sources = Vec::new();
    for dir in ["../../src/engine", "../../src/env", "../../src/consensus"] {
        read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(dir), &mut sources);
    }
    sources
}

/// Returns the string literals that follow `prefix`, which ends with their opening quote.
fn literals_after<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(prefix).skip(1).filter_map(|rest| rest.split('"').next())
}

#[test]
#[cfg(target_os = "linux")]
fn every_declared_knob_is_listed_once() {
    let sources = sources();
    let lists = sources.iter().filter_map(|text| text.split_once("::declare_knobs! {"));
    let mut declared: Vec<&str> = lists.flat_map(|(_, list)| literals_after(list, " = \"")).collect();
    declared.sort_unstable();

    let layers = aidb_engine::KNOBS.iter().chain(aidb_consensus::KNOBS);
    let listed: std::collections::BTreeSet<&str> = layers.copied().flatten().map(|knob| knob.name).collect();
    assert_eq!(declared, Vec::from_iter(listed), "a name is used twice, or a layer is missing from `KNOBS`");

    let constructions: usize = sources.iter().map(|text| text.matches("Knob::new(").count()).sum();
    assert_eq!(constructions, 1, "only `declare_knobs!` creates knobs");
}

#[test]
fn limits_are_read_through_knobs() {
    let sources = sources();
    let products = sources.iter().filter_map(|text| text.split("#[cfg(test)]\nmod tests").next());
    let names = products.flat_map(|text| literals_after(text, "hooks::limit(\""));
    let unexpected: Vec<&str> = names.filter(|name| !UNDECLARED.contains(name)).collect();
    assert!(unexpected.is_empty(), "declare these in their layer's knobs.rs: {unexpected:?}");
}
