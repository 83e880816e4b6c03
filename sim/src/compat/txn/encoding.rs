//! The meaning of the released [`Workload`] of profile `txn`: an engine workload with accounts.

use super::case::{Act, Op, Workload};
use crate::check::value::StepId;
use crate::compat::engine::case::{Level, Scan, Write};
use crate::compat::engine::encoding::CARRIER_KEY;
use crate::compat::packed::Carrier;
use crate::compat::stored::{self, Released};
use crate::profile::engine::op::{self, Call, Change, EngineOp, Span, WriteWay};
use crate::profile::engine::workload::{EngineWorkload, Settings};

pub(in crate::compat) fn encode(workload: EngineWorkload) -> Workload {
    let EngineWorkload { options, settings, key_shape, keys, steps, .. } = workload;
    Workload { options, key_shape, keys, steps: stored::encode(settings, &steps) }
}

pub(super) fn decode(workload: &Workload) -> EngineWorkload {
    let (settings, steps) = stored::decode(&workload.steps);
    let Workload { ref options, key_shape, keys, .. } = *workload;
    EngineWorkload {
        options: options.clone(),
        settings,
        key_shape,
        keys,
        steps,
        has_disk_limit: false,
        has_accounts: true,
    }
}

impl Carrier for Op {
    fn carrying(text: &str) -> Op {
        let write =
            |char: char| Write { key: CARRIER_KEY, bytes: Some(char.into()), merge: false, until: None, ttl_us: None };
        Op::Write { writes: text.chars().map(write).collect(), level: Level::Buffered }
    }

    fn carried(&self) -> Option<String> {
        let Op::Write { writes, .. } = self else { return None };
        let text = || writes.iter().filter_map(|write| char::from_u32(write.bytes?)).collect();
        (writes.first()?.key == CARRIER_KEY).then(text)
    }
}

impl Released for Op {
    type Op = EngineOp;
    type Settings = Settings;

    fn decode(&self, _id: StepId) -> EngineOp {
        EngineOp::from(match *self {
            Op::Transaction { manner, ref acts, close, tries } => {
                Call::Transaction { manner, acts: acts.iter().map(Act::decode).collect(), close, tries }
            }
            Op::Write { ref writes, level } => {
                Call::Write { changes: writes.iter().map(Write::decode).collect(), level, way: WriteWay::Batch }
            }
            Op::Audit { back } => Call::Audit { back },
            Op::Count { way } => Call::Count(way),
            Op::Flush => Call::Flush,
            Op::Compact => Call::Compact,
            Op::Persist { level } => Call::Persist(level),
            Op::Sleep { us } => Call::Sleep { us },
        })
    }

    fn nearest(op: &EngineOp) -> Option<Op> {
        Some(match op.call {
            Call::Transaction { manner, ref acts, close, tries } => {
                Op::Transaction { manner, acts: acts.iter().filter_map(Act::nearest).collect(), close, tries }
            }
            Call::Write { ref changes, level, .. } => Op::Write { writes: Write::nearest(changes), level },
            Call::Audit { back } => Op::Audit { back },
            Call::Count(way) => Op::Count { way },
            Call::Flush => Op::Flush,
            Call::Compact => Op::Compact,
            Call::Persist(level) => Op::Persist { level },
            Call::Sleep { us } => Op::Sleep { us },
            _ => return None,
        })
    }
}

impl Act {
    fn decode(&self) -> op::Act {
        match *self {
            Act::Get { key, lock } => op::Act::Get { key, lock },
            Act::Scan(scan) => op::Act::Scan(Scan { prefix: None, ..scan }.decode()),
            Act::Put { key, bytes } => op::Act::Change(Change::Put { key, bytes }),
            Act::Delete { key, as_range: false } => op::Act::Change(Change::Delete { key }),
            Act::Delete { key, as_range: true } => op::Act::Change(Change::DeleteRange(Span::half_open(key, key + 1))),
            Act::Move { from, to, amount } => op::Act::Move { from, to, amount },
            Act::Collect { start, end, into, back, clear } => op::Act::Collect { start, end, into, back, clear },
            Act::Settle { key, back } => op::Act::Settle { key, back },
            Act::Savepoint => op::Act::Savepoint,
            Act::RollBack { to } => op::Act::RollBack { to },
            Act::Sleep { us } => op::Act::Sleep { us },
        }
    }

    fn nearest(act: &op::Act) -> Option<Act> {
        Some(match *act {
            op::Act::Get { key, lock } => Act::Get { key, lock },
            op::Act::Scan(scan) => Act::Scan(Scan::nearest(scan)),
            op::Act::Change(Change::Put { key, bytes }) => Act::Put { key, bytes },
            op::Act::Change(Change::Delete { key }) => Act::Delete { key, as_range: false },
            op::Act::Move { from, to, amount } => Act::Move { from, to, amount },
            op::Act::Collect { start, end, into, back, clear } => Act::Collect { start, end, into, back, clear },
            op::Act::Settle { key, back } => Act::Settle { key, back },
            op::Act::Savepoint => Act::Savepoint,
            op::Act::RollBack { to } => Act::RollBack { to },
            op::Act::Sleep { us } => Act::Sleep { us },
            _ => return None,
        })
    }
}
