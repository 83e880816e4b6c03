//! A shop in a separate database, whose releases upgrade two maps together while other clients add orders to a third.
//!
//! Each open of the main database, and any [`Start`](ShopCall::Start), runs the previous, the same or a newer release.
//! `releases.rs` has their declarations, and the model of what an upgrade does.
//!
//! **Invariants**
//! - Both maps always have the same version, and exactly the rows that the model has for it.
//! - A release starts unless a newer one has upgraded the maps, and a rejected row or a full disk changes nothing.
//! - No acknowledged order is lost, and no ID is returned twice.
//!
//! **Tripped by** `ingest_switches_keyspaces_apart`, `map_upgrade_commits_each_map`,
//! `index_build_forgets_other_indexes` and `sequence_block_not_synced`.

mod releases;

use super::Shared;
use super::op::{Level, Release, ShopCall};
use crate::SimEnv;
use crate::check::value::StepId;
use crate::runtime::env::is_damaged;
use aidb::{Durability, Engine, ErrorKind, Map, MapDef, Options, Plain, Result, Sequence, TransactionOptions};
use releases::{Contents, Maps, RejectedRow};
use std::cell::Cell;
use std::collections::BTreeSet;

const DIR: &str = "/shop";
const ORDERS: MapDef<u64, StepId> = MapDef::new("orders");

/// What outlasts the processes.
pub(super) struct ShopHistory {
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
        ShopHistory { newest: 1, previous: 1, possible, earlier, ids: BTreeSet::new(), orders: BTreeSet::new() }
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

    fn choose(&mut self, release: Release) -> u32 {
        match release {
            Release::Previous => return self.previous,
            Release::Same => {}
            Release::Newer => self.newest += 1,
            Release::AfterNext => self.newest += 2,
            Release::Broken => return self.newest + 1,
        }
        self.newest
    }
}

pub(super) struct Shop {
    engine: Engine<SimEnv>,
    orders: Map<u64, StepId, Plain, SimEnv>,
    ids: Sequence<SimEnv>,
    /// An upgrade needs the maps to itself.
    is_starting: Cell<bool>,
}

impl Shop {
    /// Opens the shop, if the workload has one, and starts one of its releases.
    pub(super) fn open(env: &SimEnv, shared: &Shared, opening: u64) -> Option<Shop> {
        let workload = &shared.plan().workload;
        if !workload.has_shop() {
            return None;
        }
        if workload.default_level() != Level::Sync {
            shared.with(|state| state.own.shop.orders.clear());
        }

        let options = Options { wal: true, compaction_filter: None, ..workload.engine_options(env.incarnation()) };
        let opened = Engine::open_in(env.clone(), DIR, options).and_then(|engine| {
            let (orders, ids) = (engine.map(ORDERS)?, engine.sequence("order IDs")?);
            Ok(Shop { engine, orders, ids, is_starting: Cell::new(false) })
        });
        let shop = opened.map_err(|error| shared.record_side_error(|| "opening the shop".into(), &error)).ok()?;

        let choice = crate::roll(crate::host::world().seed(), "the shop's release", opening);
        let release = [Release::Previous, Release::Same, Release::Newer][choice as usize % 3];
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

    /// Upgrades the maps, checks them, and changes both in one transaction.
    fn start(&self, shared: &Shared, id: StepId, choice: Release) -> Result<()> {
        let [stored, of_stock] = releases::stored_versions(&self.engine)?;
        let before = shared.with(|state| state.own.shop.at(stored));
        if stored != of_stock || before.is_empty() {
            shared.fail("partial-upgrade", format!("step {id} finds the versions {stored} and {of_stock}"));
            return Ok(());
        }

        let release = shared.with(|state| state.own.shop.choose(choice));
        let expected = Vec::from_iter(before.iter().map(|state| state.upgraded(release)));
        shared.with(|state| state.own.shop.allow(&expected));
        let rejected = RejectedRow::new((choice == Release::Broken).then_some(id % 8));
        let maps = match Maps::open(&self.engine, stored, release, &rejected) {
            Ok(maps) => maps,
            Err(error) => {
                // The maps are read once more after the switch.
                if !matches!(error.kind(), ErrorKind::Io | ErrorKind::Corruption { .. }) {
                    self.narrow(shared, before);
                }
                let is_too_old = *error.kind() == ErrorKind::VersionMismatch { stored, declared: release };
                return if is_too_old && release < stored || rejected.was_reached() { Ok(()) } else { Err(error) };
            }
        };

        let found = maps.read(release)?;
        let problems = maps.index_problems(&found)?;
        if !expected.contains(&found) || rejected.was_reached() || release < stored || !problems.is_empty() {
            let message = format!("release {release} finds {found:?} after {before:?}, and the problems {problems:?}");
            shared.fail("partial-upgrade", message);
        }
        shared.with(|state| {
            let history = &mut state.own.shop;
            history.newest = history.newest.max(release);
            history.previous = if release > stored { stored.max(1) } else { history.previous };
        });
        self.narrow(shared, vec![found.clone()]);
        self.write(shared, &maps, &found, id)
    }

    fn write(&self, shared: &Shared, maps: &Maps, old: &Contents, id: StepId) -> Result<()> {
        let new = old.changed(id);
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
