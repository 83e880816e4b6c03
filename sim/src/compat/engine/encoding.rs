//! The meaning of the released [`Workload`] of profile `engine`.
//!
//! Releases up to 0.4.0 stored a [`Tag`] in the millions digit of a step's ID, and a choice for the whole run as one
//! extra step with its tag. A decoded step keeps its whole ID, because the values that it writes depend on it.
//!
//! The disk limit is stored as one particular memtable size.

use super::case::{Op, Scan, Step, Workload, Write};
use crate::check::value::{KeyId, StepId};
use crate::compat::packed::Carrier;
use crate::compat::stored::{self, Released};
use crate::profile::engine::op::{self, Api, Bounds, Call, Change, EngineOp, HandleKind, Span, WriteWay};
use crate::profile::engine::workload::{EngineWorkload, MapCodec, MapOptions, Settings};

const IDS_PER_TAG: StepId = 1_000_000;
/// The smallest memtable size that allows sliced compaction.
const LIMITED_MEMTABLE_BYTES: usize = 32 << 10;
/// The first key of a carrier. No run has that many keys.
pub(in crate::compat) const CARRIER_KEY: KeyId = KeyId::MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tag {
    Api(Api),
    PrefixFilters,
    Accessors,
    Map(MapCodec),
    Evolution,
}

/// The tag of each digit.
const TAGS: [Tag; 9] = [
    Tag::Api(Api::Blocking),
    Tag::PrefixFilters,
    Tag::Api(Api::Async),
    Tag::Api(Api::Cancelled),
    Tag::Accessors,
    Tag::Map(MapCodec::Plain),
    Tag::Map(MapCodec::Json),
    Tag::Map(MapCodec::Postcard),
    Tag::Evolution,
];

impl Tag {
    fn of(id: StepId) -> Tag {
        TAGS.get((id / IDS_PER_TAG) as usize).copied().unwrap_or(TAGS[0])
    }
}

pub(super) fn encode(workload: EngineWorkload) -> Workload {
    let EngineWorkload { options, settings, key_shape, keys, steps, .. } = workload;
    Workload { options, key_shape, keys, steps: stored::encode(settings, &steps) }
}

pub(super) fn decode(workload: &Workload) -> EngineWorkload {
    let (mut settings, steps) = stored::decode(&workload.steps);
    let has = |tag| workload.steps.iter().any(|step| matches!(step, Step::Client { id, .. } if Tag::of(*id) == tag));
    let codec = [MapCodec::Plain, MapCodec::Json, MapCodec::Postcard].into_iter().find(|codec| has(Tag::Map(*codec)));
    settings.map = settings.map.or(codec.map(|codec| MapOptions { codec, evolves: has(Tag::Evolution) }));
    settings.has_prefix_filters |= has(Tag::PrefixFilters);
    settings.is_dense |= has(Tag::Accessors);

    EngineWorkload {
        options: workload.options.clone(),
        settings,
        key_shape: workload.key_shape,
        keys: workload.keys,
        steps,
        has_disk_limit: workload.options.memtable_bytes == LIMITED_MEMTABLE_BYTES,
        has_accounts: false,
    }
}

impl Carrier for Op {
    fn carrying(text: &str) -> Op {
        Op::GetMany { keys: [CARRIER_KEY].into_iter().chain(text.encode_utf16()).collect(), snapshot: false }
    }

    fn carried(&self) -> Option<String> {
        let Op::GetMany { keys, .. } = self else { return None };
        keys.strip_prefix(&[CARRIER_KEY]).map(String::from_utf16_lossy)
    }
}

impl Released for Op {
    type Op = EngineOp;
    type Settings = Settings;

    fn decode(&self, id: StepId) -> EngineOp {
        let api = if let Tag::Api(api) = Tag::of(id) { api } else { Api::Blocking };
        // A client held one snapshot for each API.
        let slot = u8::from(api != Api::Blocking);
        let from = |snapshot: bool| snapshot.then_some(slot);
        let call = match *self {
            Op::Write { ref writes, level } => {
                let ways = [WriteWay::Batch, WriteWay::Single, WriteWay::Transact];
                let way = if api == Api::Blocking { WriteWay::Batch } else { ways[id as usize % ways.len()] };
                Call::Write { changes: writes.iter().map(Write::decode).collect(), level, way }
            }
            Op::Get { key, snapshot } => Call::Get { key, from: from(snapshot) },
            Op::GetMany { ref keys, snapshot } => Call::GetMany { keys: keys.clone(), from: from(snapshot) },
            Op::Scan { scan, snapshot } => Call::Scan { scan: scan.decode(), from: from(snapshot) },
            Op::Snapshot => Call::Hold(HandleKind::Snapshot, slot),
            Op::Release => Call::Release(slot),
            Op::Flush => Call::Flush,
            Op::Compact => Call::Compact,
            Op::CompactRange { key, until } => Call::CompactRange { start: key, end: until },
            Op::Ingest { key, until, every, bytes } => {
                Call::Ingest { start: key, end: until, every, bytes, is_unsorted: false }
            }
            Op::Persist { level } => Call::Persist(level),
            Op::Verify => Call::Verify,
            Op::Checkpoint => Call::Checkpoint,
            Op::Backup => Call::Backup,
            Op::Look => Call::Look,
            Op::Sleep { us } => Call::Sleep { us },
        };
        EngineOp { call, api }
    }

    fn nearest(op: &EngineOp) -> Option<Op> {
        Some(match op.call {
            Call::Write { ref changes, level, .. } => Op::Write { writes: Write::nearest(changes), level },
            Call::Get { key, from } => Op::Get { key, snapshot: from.is_some() },
            Call::GetMany { ref keys, from } => Op::GetMany { keys: keys.clone(), snapshot: from.is_some() },
            Call::Scan { scan, from } => Op::Scan { scan: Scan::nearest(scan), snapshot: from.is_some() },
            Call::Hold(..) => Op::Snapshot,
            Call::Release(_) => Op::Release,
            Call::Flush => Op::Flush,
            Call::Compact => Op::Compact,
            Call::CompactRange { start, end } => Op::CompactRange { key: start, until: end },
            Call::Ingest { start, end, every, bytes, .. } => Op::Ingest { key: start, until: end, every, bytes },
            Call::Persist(level) => Op::Persist { level },
            Call::Verify => Op::Verify,
            Call::Checkpoint => Op::Checkpoint,
            Call::Backup => Op::Backup,
            Call::Look => Op::Look,
            Call::Sleep { us } => Op::Sleep { us },
            _ => return None,
        })
    }
}

impl Write {
    pub(in crate::compat) fn decode(&self) -> Change {
        let key = self.key;
        match (self.until, self.bytes, self.ttl_us) {
            (Some(until), ..) => Change::DeleteRange(Span::half_open(key, until)),
            (None, None, _) => Change::Delete { key },
            (None, Some(bytes), _) if self.merge => Change::Merge { key, bytes },
            (None, Some(bytes), Some(ttl_us)) => Change::PutExpiring { key, bytes, ttl_us },
            (None, Some(bytes), None) => Change::Put { key, bytes },
        }
    }

    pub(in crate::compat) fn nearest(changes: &[Change]) -> Vec<Write> {
        let plain = |key, bytes| Write { key, bytes, merge: false, until: None, ttl_us: None };
        let write = |change: &Change| match *change {
            Change::Put { key, bytes } => plain(key, Some(bytes)),
            Change::PutExpiring { key, bytes, ttl_us } => Write { ttl_us: Some(ttl_us), ..plain(key, Some(bytes)) },
            Change::Merge { key, bytes } => Write { merge: true, ..plain(key, Some(bytes)) },
            Change::PutEmpty { key } | Change::Delete { key } => plain(key, None),
            Change::DeleteRange(span) => Write { until: Some(span.end), ..plain(span.start, None) },
        };
        changes.iter().map(write).collect()
    }
}

impl Scan {
    pub(in crate::compat) fn decode(self) -> op::Scan {
        let Scan { start, end, prefix, walk, limit, pause_us } = self;
        let span = Span { start, end, bounds: prefix.map_or(Bounds::HalfOpen, Bounds::Prefix) };
        op::Scan { span, walk, limit, pause_us, skips_cache: false }
    }

    pub(in crate::compat) fn nearest(op::Scan { span, walk, limit, pause_us, .. }: op::Scan) -> Scan {
        let prefix = if let Bounds::Prefix(bytes) = span.bounds { Some(bytes) } else { None };
        Scan { start: span.start, end: span.end, prefix, walk, limit, pause_us }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::Case;
    use crate::profile::engine::generate;
    use std::collections::BTreeSet;

    #[test]
    fn every_choice_survives_a_case_file() {
        for seed in 0..50 {
            let (world, generated) = generate(seed, &BTreeSet::new());
            let case = Case::new(world, encode(generated.clone()).into());
            let text = serde_json::to_string(&case).unwrap();
            assert!(!text.contains(&format!("[{CARRIER_KEY},")), "seed {seed} has a step without names");
            assert_eq!(serde_json::from_str::<Case>(&text).unwrap(), case, "seed {seed}");

            let decoded = decode(&encode(generated.clone()));
            assert_eq!((decoded.settings, decoded.steps), (generated.settings, generated.steps), "seed {seed}");
        }
    }

    #[test]
    fn a_misspelled_step_is_an_error() {
        let (world, mut workload) = generate(0, &BTreeSet::new());
        workload.settings.is_dense = true;
        let text = serde_json::to_string(&Case::new(world, encode(workload).into())).unwrap();

        let error = serde_json::from_str::<Case>(&text.replace("is_dense", "is_dence")).unwrap_err();
        assert!(error.to_string().contains("unknown field `is_dence`"), "{error}");
    }
}
