//! Builds the simulator with coverage instrumentation, and interprets its hits.
//!
//! SanitizerCoverage counts edges after inlining, and knows nothing about generic functions that are never
//! instantiated. The edges therefore only guide the search. The function report relies on a probe that is inserted into
//! the source of each core function instead.

use crate::copy::Sources;
use crate::places::{self, Change, Site};
use crate::simulator::{Description, Simulator};
use crate::store::{Mutant, Store};
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The number of indices below those of the edges. Must match the constant in `sim/src/fault/edges.rs`.
pub const PROBES: usize = 1 << 16;
/// The lowest indices stand for checker rules instead of functions.
const RULES_MAX: usize = 1024;
/// Prefixes of the product's symbols. Generic code keeps its name in whichever crate instantiates it.
const PRODUCT: [&str; 7] = [
    "aidb::",
    "aidb_cluster::",
    "aidb_command::",
    "aidb_engine::",
    "aidb_sim_node::server::",
    "aidb_store::",
    "raft::",
];

/// Cargo applies this wrapper only to workspace members, so dependencies are built as usual.
const RUSTC_WRAPPER: &str = r#"#!/bin/sh
case "$CARGO_CRATE_NAME" in '' | build_script_*) exec "$@" ;; esac
exec "$@" --cfg aidb_edges -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table
"#;

/// An instrumented simulator.
#[derive(Serialize, Deserialize)]
pub struct Instrumented {
    pub program: PathBuf,
    /// The hash of the binary. Hits are only meaningful for the binary that produced them.
    pub id: u64,
    pub description: Description,
    /// The core functions, each numbered with the index of its probe.
    pub probes: Vec<Mutant>,
    /// For each index, whether it belongs to the product rather than the simulator or the standard library.
    pub is_product: Vec<bool>,
}

impl Instrumented {
    /// Builds the simulator from the working tree.
    pub fn build(root: &Path, store: &Store) -> Result<Instrumented> {
        let mut sources = Sources::read(root, store.dir())?;
        sources.skip_precompiled();
        let probes = number_probes(places::find_core_functions(root)?);
        sources.write(&store.copy(), &probes)?;

        let wrapper = store.dir().join("rustc-wrapper");
        crate::copy::write_if_changed(&wrapper, RUSTC_WRAPPER.as_bytes())?;
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
        let mut cargo = crate::build::cargo(store, "build");
        cargo.args(["--profile=sim", "--package=aidb-sim-node"]).env("RUSTC_WORKSPACE_WRAPPER", wrapper);
        ensure!(cargo.status().context("cannot start cargo")?.success(), "the simulator does not compile");

        let program = store.dir().join("target/sim/sim-node");
        let id = hash(fs::read(&program).with_context(|| format!("cannot read {}", program.display()))?);
        let description = Simulator::new(&program).describe()?;
        ensure!(description.rules.len() <= RULES_MAX, "there are too many rules; raise RULES_MAX");
        let is_product = product_indices(&program, &description)?;

        let built = Instrumented { program, id, description, probes, is_product };
        store.write("build.json", &built)?;
        Ok(built)
    }

    /// Returns the most recent build.
    pub fn load(store: &Store) -> Result<Instrumented> {
        store.read("build.json")?.with_context(|| format!("{store} has no search; run `cargo explore`"))
    }

    /// Reads the product's hits from a worker's file, and adds one for each of the applied `rules`.
    pub fn read_hits(&self, path: &Path, rules: &[String]) -> Result<Vec<u32>> {
        let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        // Some file systems flush a file that is truncated and rewritten.
        fs::remove_file(path)?;

        let hits = bytes.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
        let applied = (0..).zip(&self.description.rules).filter(|(_, rule)| rules.contains(rule));
        let rule_hits = applied.map(|(index, _)| index << 8 | 1);
        Ok(hits.filter(|hit| self.is_product[*hit as usize >> 8]).chain(rule_hits).collect())
    }
}

pub fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Derives the indices from the names, so that a new function does not force every other file to be recompiled.
fn number_probes(functions: Vec<Site>) -> Vec<Mutant> {
    assert!(functions.len() < PROBES / 2 && functions.iter().all(|site| site.change == Change::Probe));
    let mut taken: HashSet<usize> = (0..RULES_MAX).collect();
    let mut probes = Vec::new();
    for place in functions {
        let mut number = hash((&place.file, &place.function, place.twins_before)) as usize % PROBES;
        while !taken.insert(number) {
            number = (number + 1) % PROBES;
        }
        probes.push(Mutant { number, place });
    }
    probes
}

fn product_indices(program: &Path, description: &Description) -> Result<Vec<bool>> {
    let output = Command::new("nm").args(["--demangle", "--defined-only", "--no-sort"]).arg(program).output();
    let symbols = output.context("cannot start nm; install binutils")?.stdout;

    let mut origin = None;
    let mut addresses = HashSet::new();
    for line in String::from_utf8_lossy(&symbols).lines() {
        let [address, _, name] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { continue };
        let address = i64::from_str_radix(address, 16).with_context(|| format!("unexpected nm output: {line}"))?;
        if name == "__sanitizer_cov_pcs_init" {
            origin = Some(address);
        } else if is_product_symbol(name) {
            addresses.insert(address);
        }
    }
    let origin = origin.context("the simulator has no symbols; do not strip the `sim` profile")?;

    let mut is_product = vec![true; PROBES];
    for (offset, edges) in &description.functions {
        is_product.extend(std::iter::repeat_n(addresses.contains(&(origin + offset)), *edges));
    }
    ensure!(is_product[PROBES..].contains(&true), "no edge belongs to the product; check that nm demangles Rust");
    ensure!(is_product.len() <= 1 << 24, "the simulator has more edges than a hit can identify");
    Ok(is_product)
}

fn is_product_symbol(name: &str) -> bool {
    let in_product = |path: &str| PRODUCT.iter().any(|prefix| path.starts_with(prefix));
    match name.strip_prefix('<').and_then(|name| name.split_once(" as ")) {
        Some((type_, trait_)) => in_product(type_) || in_product(trait_) && !type_.starts_with("aidb_sim"),
        None => in_product(name.trim_start_matches('<')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_product_counts() {
        for (name, expected) in [
            ("aidb_engine::lsm::Engine<E>::get", true),
            ("<aidb_sim_node::server::Server as core::ops::drop::Drop>::drop", true),
            ("<aidb_engine::lsm::Engine<aidb_sim::SimEnv>>::get::<&str>", true),
            ("<u64 as aidb_engine::typed::Key>::encode", true),
            ("<aidb_sim::SimEnv as aidb_engine::env::Env>::now", false),
            ("core::ptr::drop_in_place<aidb_engine::Error>", false),
        ] {
            assert_eq!(is_product_symbol(name), expected, "{name}");
        }
    }
}
