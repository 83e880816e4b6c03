//! Fails if the engine gains a public call or option that no generated workload uses.
//!
//! Both lists are read from the source. Calls are matched by name, so one handle's `get` counts for all of them.
//! `profile/node/settings.rs` checks server settings.
#![allow(clippy::disallowed_methods, reason = "reads the source, not a database")]

use std::fs;
use std::path::Path;

/// The engine's files and directories that define its handles.
const API_SOURCES: &str = "lsm/handles lsm/data/batch/mod.rs lsm/versions/db_iter lsm/versions/db_iter.rs typed async_db aof/store aof/cursor";
/// Types in those files that programs cannot name.
const INTERNAL_TYPES: &str =
    "Bounds ExternalMap ExternalRecord MapFormats MapImport MessageCodec Outline PinnedFiles TableLosses";
const WORKLOADS: &str = "engine aof";
const OPTION_TYPES: &str =
    "Options KeyspaceOptions WriteOptions TransactionOptions RepairOptions AofConfig ArchiveConfig";

/// Names, and the reason why no library workload uses them.
const EXCLUDED_CALLS: &[(&str, &str)] = &[
    ("builder_in_memory open_in_memory open_async", "they use the real environment"),
    ("validate", "every open calls it"),
    (
        "memory compatible_with throughput cost compression_level encryption archive build",
        "these builder methods only set options, which the workloads set directly",
    ),
    ("is_sound", "it summarizes a report, whose problems the workloads check one by one"),
    ("repair_dir encode_prefix encode_prefixes between_prefixes", "`aidb` does not export these functions"),
    ("scrub_status", "the server calls it for `INFO`"),
];

/// Options without a row of the same name, and where they are varied or why they are not.
const OPTIONS_WITHOUT_ROW: &[(&str, &str)] = &[
    ("background_interval", "row background_us"),
    ("compaction_filter", "row mirror_or_filter"),
    ("compaction_style", "row tiered"),
    ("compression_per_level", "row compression"),
    ("l0_stall_files", "row l0_stall_margin"),
    ("lock_timeout", "row timeout_us"),
    ("merge_operator", "row partial_merge"),
    ("pessimistic", "row pessimistic_percent"),
    ("separated_value_bytes_min", "row separated"),
    ("storage", "row archive"),
    ("compatible_with", "row compatible-with"),
    ("keeps_wal_layout", "row compact_wal"),
    ("error_if_exists", "it affects only the open, which `engine_options.rs` tests"),
    ("bytes_max", "an operation exceeds it"),
    ("scrub_every", "row idle_job"),
    ("create_if_missing dry_run options", "checkpoints and repairs use both settings"),
    ("pressure_timeout", "every wakeup during a longer wait would have to be simulated"),
    ("prefix attempts_max", "a gap: the `aof` profile leaves both at their defaults"),
];

/// Concatenates the Rust files at or below `path`, except tests and formats.
fn read(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests" || name == "format") {
        String::new()
    } else if path.is_dir() {
        fs::read_dir(path).unwrap().map(|entry| read(&entry.unwrap().path())).collect()
    } else {
        fs::read_to_string(path).unwrap()
    }
}

fn sources(dir: &str, paths: &str) -> String {
    paths.split(' ').map(|path| read(&Path::new(env!("CARGO_MANIFEST_DIR")).join(dir).join(path))).collect()
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

fn assert_all_explained(unused: &[&str], exclusions: &[(&str, &str)]) {
    let excluded: Vec<&str> = exclusions.iter().flat_map(|(names, _)| names.split(' ')).collect();
    let missing: Vec<_> = unused.iter().filter(|name| !excluded.contains(name)).collect();
    let stale: Vec<_> = excluded.iter().filter(|name| !unused.contains(name)).collect();
    assert!(missing.is_empty() && stale.is_empty(), "simulate or exclude {missing:?}, and stop excluding {stale:?}");
}

#[test]
fn every_public_call_is_simulated_or_excluded() {
    let api = sources("../../src/engine", API_SOURCES);
    let mut calls = Vec::new();
    let mut is_internal = false;
    let mut is_hidden = false;
    for line in api.lines() {
        if line.starts_with("impl") || line == "}" {
            is_internal = identifiers(line).any(|word| INTERNAL_TYPES.split(' ').any(|name| name == word));
        }
        let line = line.trim();
        let signature = ["pub fn ", "pub async fn ", "pub const fn "].iter().find_map(|start| line.strip_prefix(start));
        if let Some(signature) = signature
            && !is_internal
            && !is_hidden
        {
            calls.extend(identifiers(signature).next());
        }
        is_hidden = line == "#[doc(hidden)]" || (is_hidden && line.starts_with('#'));
    }
    assert!(calls.len() > 300, "only {} calls were found", calls.len());

    let workloads = sources("src/profile", WORKLOADS).replace("::<", "(");
    let used: Vec<&str> = workloads.split('(').filter_map(|before| identifiers(before).last()).collect();
    calls.retain(|call| !used.contains(call));
    assert_all_explained(&calls, EXCLUDED_CALLS);
}

#[test]
fn every_option_has_a_row_or_a_reason() {
    let api = sources("../../src/engine", "lsm/config/options.rs lsm/handles aof/store");
    let rows = sources("src/profile", "table/rows.rs");
    let has_row = |name: &str| rows.contains(&format!("(\"{name}\","));

    let mut options = Vec::new();
    for name in OPTION_TYPES.split(' ') {
        let (_, rest) = api.split_once(&format!("pub struct {name} {{")).expect(name);
        let fields = rest.lines().take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    pub "));
        options.extend(fields.filter_map(|field| identifiers(field).next()));
    }
    options.retain(|option| !has_row(option));
    assert_all_explained(&options, OPTIONS_WITHOUT_ROW);

    for row in OPTIONS_WITHOUT_ROW.iter().filter_map(|(_, reason)| reason.strip_prefix("row ")) {
        assert!(has_row(row), "there is no row {row}");
    }
}
