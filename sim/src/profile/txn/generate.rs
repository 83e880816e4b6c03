//! Builds a workload from a seed: few keys and many clients, so that transactions conflict.

use super::counter::Way;
use super::workload::{Act, Close, Lock, Manner, Op, Step, TxnWorkload};
use crate::base::chooser::Salted;
use crate::check::value::{KeyId, KeyShape, VALUE_BYTES_MIN};
use crate::profile::engine::generate::{durability_weights, options, walk};
use crate::profile::engine::workload::{End, Level, Scan, Write};
use crate::profile::steps;
use crate::profile::table::Combination;

/// The kinds of client operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OpKind {
    Transaction,
    Batch,
    Audit,
    Flush,
    Compact,
    Persist,
    Sleep,
}

const OPS: [(OpKind, u64); 7] = [
    (OpKind::Transaction, 60),
    (OpKind::Batch, 10),
    (OpKind::Audit, 6),
    (OpKind::Flush, 4),
    (OpKind::Compact, 1),
    (OpKind::Persist, 3),
    (OpKind::Sleep, 4),
];

/// The kinds of operation within a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ActKind {
    Get,
    Scan,
    Put,
    Delete,
    Move,
    Collect,
    Settle,
    Savepoint,
    RollBack,
    Sleep,
}

const ACTS: [(ActKind, u64); 10] = [
    (ActKind::Get, 20),
    (ActKind::Scan, 15),
    (ActKind::Put, 15),
    (ActKind::Delete, 6),
    (ActKind::Move, 20),
    (ActKind::Collect, 6),
    (ActKind::Settle, 4),
    (ActKind::Savepoint, 4),
    (ActKind::RollBack, 4),
    (ActKind::Sleep, 6),
];

/// The kinds of [`Way`].
#[derive(Clone, Copy)]
enum WayKind {
    Transact,
    FetchUpdate,
    CompareAndSet,
}

const WAYS: [WayKind; 3] = [WayKind::Transact, WayKind::FetchUpdate, WayKind::CompareAndSet];

struct Mix {
    ops: Vec<(OpKind, u64)>,
    acts: Vec<(ActKind, u64)>,
    levels: [u64; 3],
    keys: u64,
    acts_max: u64,
    bytes_max: u64,
    tries_max: u64,
    commit_percent: u64,
    pessimistic_percent: u64,
    timeout_us: u32,
}

/// Builds the workload for `seed`, with at least 10 and fewer than `10 + steps_max` steps.
pub(super) fn workload(combination: &Combination, steps_max: u64) -> TxnWorkload {
    let mut random = Salted::new(combination.seed ^ 0x74_7861_6374);
    let key_shape = KeyShape::generate(&mut random);
    let keys = combination.get("keys");
    let options = options(combination);
    let mix = mix(&mut random, combination, keys);
    let clients = combination.get("clients");
    let count = 10 + random.below(steps_max);
    let reopen_one_in = combination.get("reopen_one_in");
    let mut steps =
        steps::generate(&mut random, 0..count as u32, clients, reopen_one_in, End::generate, |random, _| {
            op(random, &mix)
        });
    add_counter_increments(combination, &mut steps);
    TxnWorkload { options, key_shape, keys: keys as KeyId, steps }
}

/// For a quarter of the seeds, replaces some operations with counter increments.
fn add_counter_increments(combination: &Combination, steps: &mut [Step]) {
    let mut random = Salted::new(combination.seed ^ 0x0063_6f75_6e74_6572);
    if !combination.has("counter") {
        return;
    }

    for op in steps::ops_mut(steps) {
        if random.below(3) == 0 {
            let way = match random.pick(&WAYS) {
                WayKind::Transact => Way::Transact { pessimistic: random.one_in(2) },
                WayKind::FetchUpdate => Way::FetchUpdate,
                WayKind::CompareAndSet => Way::CompareAndSet,
            };
            *op = Op::Count { way };
        }
    }
}

fn mix(random: &mut Salted, combination: &Combination, keys: u64) -> Mix {
    let mut ops = OPS.to_vec();
    let mut acts = ACTS.to_vec();
    steps::vary(random, &mut ops);
    steps::vary(random, &mut acts);
    // Never disable transactions or transfers.
    raise_weight(&mut ops, OpKind::Transaction, 20);
    raise_weight(&mut acts, ActKind::Move, 1);

    let levels = durability_weights(combination);
    Mix {
        ops,
        acts,
        levels,
        keys,
        acts_max: combination.get("acts_max"),
        bytes_max: combination.get("value_bytes_max"),
        tries_max: combination.get("tries_max"),
        commit_percent: combination.get("commit_percent"),
        pessimistic_percent: combination.get("pessimistic_percent"),
        timeout_us: combination.get("timeout_us") as u32,
    }
}

/// Raises the weight of `wanted` to at least `min_weight`.
fn raise_weight<T: PartialEq>(table: &mut [(T, u64)], wanted: T, min_weight: u64) {
    for (kind, weight) in table {
        if *kind == wanted {
            *weight = min_weight.max(*weight);
        }
    }
}

fn op(random: &mut Salted, mix: &Mix) -> Op {
    match random.choose(&mix.ops) {
        OpKind::Transaction => transaction(random, mix),
        OpKind::Batch => {
            let count = 1 + random.below(4);
            let writes = (0..count).map(|_| write(random, mix)).collect();
            Op::Write { writes, level: Level::generate(random, &mix.levels) }
        }
        OpKind::Audit => Op::Audit { back: random.one_in(2) },
        OpKind::Flush => Op::Flush,
        OpKind::Compact => Op::Compact,
        OpKind::Persist => Op::Persist { level: Level::generate(random, &mix.levels) },
        OpKind::Sleep => Op::Sleep { us: 1 << random.below(14) },
    }
}

fn transaction(random: &mut Salted, mix: &Mix) -> Op {
    let count = 1 + random.below(mix.acts_max);
    let acts = (0..count).flat_map(|_| act(random, mix)).collect();

    let percentile = random.below(100);
    let close = if percentile < mix.commit_percent {
        Close::Commit(Level::generate(random, &mix.levels))
    } else if percentile.is_multiple_of(2) {
        Close::RollBack
    } else {
        Close::Drop
    };

    let is_pessimistic = random.below(100) < mix.pessimistic_percent;
    let manner = if is_pessimistic { Manner::Pessimistic { timeout_us: mix.timeout_us } } else { Manner::Optimistic };
    Op::Transaction { manner, acts, close, tries: random.below(mix.tries_max) as u8 }
}

/// Generates a batch write. Half of the deletes are single-key range deletes.
fn write(random: &mut Salted, mix: &Mix) -> Write {
    let is_delete = random.one_in(4);
    let bytes = if is_delete { None } else { Some(bytes(random, mix)) };
    let key = plain_key(random, mix);
    let until = if is_delete && random.one_in(2) { Some(key + 1) } else { None };
    Write { key, bytes, merge: false, until, ttl_us: None }
}

/// Generates an operation or a group of related operations.
fn act(random: &mut Salted, mix: &Mix) -> Vec<Act> {
    let any_key = |random: &mut Salted| random.below(mix.keys) as KeyId;
    let sleep = |random: &mut Salted| Act::Sleep { us: 1 << random.below(12) };

    let single = match random.choose(&mix.acts) {
        ActKind::Get if random.one_in(4) => {
            // Read a key under a shared lock and then write it, to exercise lock upgrades and the deadlocks that they
            // cause.
            let key = plain_key(random, mix);
            let read = Act::Get { key, lock: Lock::Share };
            let write = Act::Put { key, bytes: bytes(random, mix) };
            return vec![read, sleep(random), write];
        }
        ActKind::Get => {
            let lock = random.pick(&[Lock::None, Lock::Share, Lock::Update]);
            Act::Get { key: any_key(random), lock }
        }
        ActKind::Scan => Act::Scan(scan(random, mix)),
        ActKind::Put => Act::Put { key: plain_key(random, mix), bytes: bytes(random, mix) },
        ActKind::Delete => Act::Delete { key: plain_key(random, mix), as_range: random.one_in(2) },
        ActKind::Move => {
            Act::Move { from: account(random, mix), to: account(random, mix), amount: 1 + random.below(3) as u8 }
        }
        ActKind::Collect => {
            let a = any_key(random);
            let b = any_key(random);
            let back = random.one_in(2);
            let clear = random.one_in(2);
            Act::Collect { start: a.min(b), end: a.max(b) + 1, into: account(random, mix), back, clear }
        }
        ActKind::Settle => Act::Settle { key: account(random, mix), back: random.one_in(2) },
        ActKind::Savepoint => Act::Savepoint,
        ActKind::RollBack => Act::RollBack { to: random.below(2) as u8 },
        ActKind::Sleep => sleep(random),
    };
    vec![single]
}

/// Picks a non-account key, meaning a multiple of three.
fn plain_key(random: &mut Salted, mix: &Mix) -> KeyId {
    3 * (random.below(mix.keys / 3) as KeyId)
}

fn account(random: &mut Salted, mix: &Mix) -> KeyId {
    (3 * random.below(mix.keys / 3) + 1 + random.below(2)) as KeyId
}

fn bytes(random: &mut Salted, mix: &Mix) -> u32 {
    VALUE_BYTES_MIN + random.below(mix.bytes_max) as u32
}

fn scan(random: &mut Salted, mix: &Mix) -> Scan {
    let a = random.below(mix.keys + 1) as KeyId;
    let b = random.below(mix.keys + 1) as KeyId;
    let walk = walk(random, mix.keys);
    let limit = if random.below(3) == 0 { 1 + random.below(5) as u16 } else { u16::MAX };
    let pause_us = if random.below(4) == 0 { 1 << random.below(12) } else { 0 };
    Scan { start: a.min(b), end: a.max(b), prefix: None, walk, limit, pause_us }
}
