//! A shop in a separate database, whose releases upgrade several maps together while other clients add orders to another.
//!
//! Each open of the main database, and any [`Start`](ShopCall::Start), runs the previous, the same or a newer release,
//! which may skip some. `releases.rs` generates them, `maps.rs` declares them, and `model.rs` runs them one by one.
//!
//! **Invariants**
//! - All maps belong to one release, and have exactly the rows, expiries and index entries that the model has for it.
//! - A release starts unless a newer one has upgraded the maps, and a rejected row or a full disk changes nothing.
//! - No intermediate result outlasts an upgrade, or the open after a crash.
//! - No acknowledged order is lost, and no ID is returned twice.
//!
//! **Tripped by** `ingest_switches_keyspaces_apart`, `map_upgrade_commits_each_map`, `map_job_drops_expiry`,
//! `map_step_reads_other_run`, `index_verifies_first_rows`, `index_build_forgets_other_indexes` and
//! `sequence_block_not_synced`.

mod maps;
mod model;
mod releases;

use super::op::{Level, Release, ShopCall};
use super::{Shared, may_lack_space};
use crate::check::value::StepId;
use aidb::{DB, Durability, ErrorKind, Map, MapDef, Options, Plain, Result, Sequence, TransactionOptions};
use aidb_env::Env;
use aidb_sim::Simulated;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::runtime::env::is_damaged;
use maps::{Build, Maps};
use model::Contents;
use std::cell::Cell;
use std::collections::BTreeSet;

const DIR: &str = "/shop";
const ORDERS: MapDef<u64, StepId> = MapDef::new("orders");

/// What outlasts the processes.
pub(super) struct ShopHistory {
    /// The releases that have been generated so far, by number.
    releases: Vec<releases::Release>,
    /// The newest release that has been tried, and the last one before it that has started.
    newest: u32,
    previous: u32,
    /// The states that the maps can be in. There are several after a call whose outcome is unknown.
    possible: Vec<Contents>,
    /// Every state that was ever possible, since corruption can bring an earlier one back.
    earlier: Vec<Contents>,
    ids: BTreeSet<u64>,
    orders: BTreeSet<u64>,
}

impl Default for ShopHistory {
    fn default() -> Self {
        let (possible, earlier) = (vec![Contents::default()], vec![Contents::default()]);
        let releases = vec![releases::Release::default()];
        ShopHistory {
            releases,
            newest: 1,
            previous: 1,
            possible,
            earlier,
            ids: BTreeSet::new(),
            orders: BTreeSet::new(),
        }
    }
}

impl ShopHistory {
    fn allow(&mut self, states: &[Contents]) {
        self.possible.extend_from_slice(states);
        self.earlier.extend_from_slice(states);
    }

    /// Returns the states that the maps can be in if they are stored at this version.
    fn at(&self, version: u32) -> Vec<Contents> {
        let states = if is_damaged() { &self.earlier } else { &self.possible };
        let mut found = Vec::from_iter(states.iter().filter(|state| state.release == version).cloned());
        found.dedup();
        found
    }

    fn release(&mut self, number: u32) -> &releases::Release {
        while self.releases.len() <= number as usize {
            self.releases.push(self.releases[self.releases.len() - 1].next(world().seed()));
        }
        &self.releases[number as usize]
    }

    fn upgraded(&mut self, state: &Contents, release: u32) -> Contents {
        (state.release + 1..=release).fold(state.clone(), |state, number| state.upgraded(self.release(number)))
    }

    fn choose(&mut self, release: Release, random: &mut Salted) -> u32 {
        match release {
            Release::Previous => return self.previous,
            Release::Same => {}
            Release::Newer => self.newest += 1,
            Release::AfterNext => self.newest += random.pick(&[2, 2, 3, 6]),
            Release::Broken => return self.newest + random.pick(&[1, 3]),
        }
        self.newest
    }
}

pub(super) struct Shop {
    engine: DB,
    orders: Map<u64, StepId, Plain>,
    ids: Sequence,
    /// An upgrade needs the maps to itself.
    is_starting: Cell<bool>,
}

impl Shop {
    /// Opens the shop, if the workload has one, and starts one of its releases.
    pub(super) fn open(env: &Env, shared: &Shared, opening: u64) -> Option<Shop> {
        let workload = &shared.plan().workload;
        if !workload.has_shop() {
            return None;
        }
        if workload.default_level() != Level::Sync {
            shared.with(|state| state.own.shop.orders.clear());
        }

        let options = Options { wal: true, compaction_filter: None, ..workload.engine_options(env.incarnation()) };
        let opened = DB::open_in(env.clone(), DIR, options).and_then(|engine| {
            let (orders, ids) = (engine.map(ORDERS)?, engine.sequence("order IDs")?);
            Ok(Shop { engine, orders, ids, is_starting: Cell::new(false) })
        });
        let shop = opened.map_err(|error| shared.record_side_error(|| "opening the shop".into(), &error)).ok()?;

        let choice = aidb_sim::roll(world().seed(), "the shop's release", opening);
        let release = [Release::Previous, Release::Same, Release::Newer, Release::AfterNext][choice as usize % 4];
        shop.call(shared, (choice >> 8) as StepId, ShopCall::Start(release));
        Some(shop)
    }

    pub(super) fn call(&self, shared: &Shared, id: StepId, call: ShopCall) {
        let result = match call {
            ShopCall::Start(release) if !self.is_starting.replace(true) => {
                let started = self.start(shared, id, release);
                self.is_starting.set(false);
                started.and_then(|()| self.check_orders(shared))
            }
            _ => self.add_order(shared, id),
        };
        if let Err(error) = result {
            shared.record_side_error(|| format!("{call:?} in step {id}"), &error);
        }
    }

    fn add_order(&self, shared: &Shared, step: StepId) -> Result<()> {
        let id = self.ids.next()?;
        if !shared.with(|state| state.own.shop.ids.insert(id)) && !is_damaged() {
            shared.fail("repeated-id", format!("step {step} got the ID {id} again"));
        }
        self.orders.put(&id, &step)?;
        shared.with(|state| state.own.shop.orders.insert(id));
        Ok(())
    }

    fn check_orders(&self, shared: &Shared) -> Result<()> {
        let acknowledged = shared.with(|state| state.own.shop.orders.clone());
        let found = self.orders.iter().keys().collect::<Result<BTreeSet<u64>>>()?;
        if !acknowledged.is_subset(&found) && !is_damaged() {
            shared.fail("lost-write", format!("the shop has the orders {found:?}, but acknowledged {acknowledged:?}"));
        }
        Ok(())
    }

    /// Upgrades the maps, checks them, and changes them in one transaction.
    fn start(&self, shared: &Shared, id: StepId, choice: Release) -> Result<()> {
        self.check_no_scratch(shared);
        let stored = maps::stored_release(&self.engine)?;
        let before = shared.with(|state| state.own.shop.at(stored));
        let Some(definitions) = before.first().map(|state| state.maps.keys()) else {
            shared.fail("partial-upgrade", format!("step {id} finds release {stored}"));
            return Ok(());
        };
        for definition in definitions {
            if !maps::is_stored(&self.engine, *definition)? {
                shared.fail("partial-upgrade", format!("step {id} finds release {stored} without {definition:?}"));
                return Ok(());
            }
        }

        let random = &mut Salted::new(aidb_sim::roll(world().seed(), "the shop's start", id.into()));
        let (release, expected) = shared.with(|state| {
            let history = &mut state.own.shop;
            let number = history.choose(choice, random);
            let expected = Vec::from_iter(before.iter().map(|state| history.upgraded(state, number)));
            history.allow(&expected);
            (history.release(number).clone(), expected)
        });
        let (env, number) = (self.engine.env(), release.number);
        env.tell(|| format!("the shop goes from release {stored} to {release:?}"));
        let build = Build::new(release, choice == Release::Broken, random);

        let opened = env.as_build(build.code_id(), || Maps::open(&self.engine, &build, random));
        self.check_no_scratch(shared);
        let maps = match opened {
            Ok(maps) => maps,
            Err(error) => {
                // The maps are read once more after the switch.
                if !matches!(error.kind(), ErrorKind::Io | ErrorKind::Corruption { .. }) {
                    self.narrow(shared, before);
                }
                let is_refusal = matches!(error.kind(), ErrorKind::VersionMismatch { .. } | ErrorKind::InvalidArgument);
                return if is_refusal && (number < stored || build.has_rejected_a_row()) { Ok(()) } else { Err(error) };
            }
        };

        let found = maps.read()?;
        let problems = maps.index_problems(&found)?;
        let normalized = found.clone().normalized();
        let is_expected = expected.iter().any(|state| state.clone().normalized() == normalized);
        if !is_expected || build.has_rejected_a_row() || number < stored {
            shared
                .fail("partial-upgrade", format!("release {number} after {stored} finds {found:?}, not {expected:?}"));
        } else if !problems.is_empty() {
            shared.fail("partial-upgrade", format!("release {number} after {stored} has wrong indexes: {problems:?}"));
        }
        shared.with(|state| {
            let history = &mut state.own.shop;
            history.newest = history.newest.max(number);
            history.previous = if number > stored { stored.max(1) } else { history.previous };
        });
        self.narrow(shared, vec![found.clone()]);

        for name in &build.release.dropped {
            shared.expect("a dropped map is gone", maps::drop_map(&self.engine, *name)?, true);
        }
        self.write(shared, &maps, &found, id)
    }

    fn check_no_scratch(&self, shared: &Shared) {
        if self.engine.scratch_keyspaces().next().is_some()
            && !self.engine.is_poisoned()
            && !may_lack_space(self.engine.env())
        {
            shared.fail("partial-upgrade", "the intermediate results of an upgrade are still there".into());
        }
    }

    fn write(&self, shared: &Shared, maps: &Maps<'_>, old: &Contents, id: StepId) -> Result<()> {
        let new = old.clone().changed(id);
        let mut transaction = self.engine.transaction(TransactionOptions::default());
        maps.write(&mut transaction, old, &new)?;
        shared.with(|state| state.own.shop.allow(std::slice::from_ref(&new)));
        transaction.commit_with(Durability::Sync)?;
        self.narrow(shared, vec![new]);
        Ok(())
    }

    /// Rules out all other states, unless a failed write may still take effect at the next open.
    fn narrow(&self, shared: &Shared, states: Vec<Contents>) {
        if !self.engine.is_poisoned() {
            shared.with(|state| state.own.shop.possible = states);
        }
    }
}
