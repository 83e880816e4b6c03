//! [`Pools`]: maps arbitrary operands to a run's few keys, sizes and durations, so that operations collide.

use super::op::{Act, Bounds, Call, Change, Manner, Scan, Span, Walk};
use super::workload::{EngineWorkload, is_account};
use crate::check::value::{KeyId, Keys, VALUE_BYTES_MIN};
use crate::profile::table::Combination;
use aidb_sim::base::chooser::Salted;

/// A value size that exceeds the WAL buffer.
const HUGE_BYTES: u32 = 270_000;
/// A key that only receives merges accumulates all of its operands.
const OPERAND_BYTES_MAX: u32 = VALUE_BYTES_MIN + 60;
const INGESTED_BYTES_MAX: u32 = 600;
const TRIES_MAX: u8 = 5;
const LOCK_TIMEOUT_US_MAX: u32 = 1_000_000;

pub(super) struct Pools {
    pub(super) keys: KeyId,
    names: Keys,
    /// Three in four keys are among this many.
    hot_keys: KeyId,
    /// The hot keys lie in the middle if that is where a second keyspace begins.
    pub(super) is_split: bool,
    has_accounts: bool,
    value_bytes_max: u32,
    has_huge_values: bool,
    ttl_log2_max: u32,
    /// If set, TTLs and sleeps are all close to this duration, so that values expire between one step and the next.
    pub(super) tick_us: Option<u32>,
}

impl Pools {
    pub(super) fn new(combination: &Combination, random: &mut Salted, workload: &EngineWorkload) -> Pools {
        let half_memtable = workload.options.memtable_bytes as u32 / 2;
        Pools {
            keys: workload.keys,
            names: workload.keys(),
            hot_keys: match random.below(4) {
                _ if workload.has_accounts => workload.keys,
                0 => 1 + random.below(2) as KeyId,
                _ => 1 + random.below(workload.keys.into()) as KeyId,
            },
            is_split: workload.settings.splits_keys,
            has_accounts: workload.has_accounts,
            value_bytes_max: combination.select("value_size", &[20, 120, 600, half_memtable]),
            has_huge_values: combination.enables("huge_values") && !workload.settings.is_dense,
            ttl_log2_max: 8 + random.below(16) as u32,
            tick_us: random.one_in(2).then(|| random.pick(&[20_000, 500_000])),
        }
    }

    pub(super) fn fit(&self, call: &mut Call) {
        match call {
            Call::Write { changes, .. } => {
                for change in changes {
                    self.change(change);
                }
            }
            Call::Ingest { start, end, every, bytes, .. } => {
                self.range(start, end);
                *every = [1, 1, 2, 7][usize::from(*every % 4)];
                *bytes = VALUE_BYTES_MIN + *bytes % self.value_bytes_max.min(INGESTED_BYTES_MAX);
            }
            Call::Transaction { manner, acts, tries, .. } => {
                if let Manner::Pessimistic { timeout_us } = manner {
                    *timeout_us %= LOCK_TIMEOUT_US_MAX + 1;
                }
                for act in acts {
                    self.act(act);
                }
                *tries %= TRIES_MAX + 1;
            }
            Call::Misuse(_, key) | Call::Get { key, .. } | Call::ReadAll { key, .. } => self.key(key),
            Call::GetMany { keys, .. } => {
                for key in keys {
                    self.key(key);
                }
            }
            Call::Scan { scan, .. } => self.scan(scan),
            Call::Watch { span, .. } => self.span(span, 2),
            Call::CompactRange { start, end } => self.range(start, end),
            Call::Sleep { us } => *us = self.tick_us.map_or(1 << (*us % 23), |tick_us| tick_us << (*us % 3)),
            Call::StallJobs { ios } => *ios = 1 << (*ios % 6),
            Call::Overtake { skipped_ios } => *skipped_ios %= 16,
            Call::Race { change, skipped_ios, later_skipped_ios, .. } => {
                self.change(change);
                for ios in later_skipped_ios.iter_mut().chain([skipped_ios]) {
                    *ios = *ios / 3 % [4, 12, 30][usize::from(*ios % 3)];
                }
            }
            Call::Count(_) | Call::Audit { .. } | Call::Look | Call::Hold(..) | Call::Release(_) => {}
            Call::ToggleKeyspace { .. } | Call::Flush | Call::Compact | Call::Persist(_) | Call::Maintain(_) => {}
            Call::Verify | Call::Checkpoint | Call::Backup | Call::FailJobs | Call::Shop(_) => {}
        }
    }

    pub(super) fn fitted(&self, mut change: Change) -> Change {
        self.change(&mut change);
        change
    }

    fn change(&self, change: &mut Change) {
        match change {
            Change::Put { key, bytes } => {
                self.written_key(key);
                self.bytes(bytes);
            }
            Change::PutExpiring { key, bytes, ttl_us } => {
                self.written_key(key);
                self.bytes(bytes);
                *ttl_us = self.tick_us.map_or(1 << (*ttl_us % self.ttl_log2_max), |tick_us| tick_us << (*ttl_us % 3));
            }
            Change::Merge { key, bytes } => {
                self.written_key(key);
                self.bytes(bytes);
                *bytes = OPERAND_BYTES_MAX.min(*bytes);
            }
            Change::PutEmpty { key } | Change::Delete { key } => self.written_key(key),
            Change::DeleteRange(span) if self.has_accounts => self.written_key(&mut span.start),
            Change::DeleteRange(span) => self.span(span, 16),
        }
    }

    fn act(&self, act: &mut Act) {
        match act {
            Act::Get { key, .. } | Act::Contains(key) | Act::Edge { key, .. } => self.key(key),
            Act::GetMany(keys) => {
                for key in keys {
                    self.key(key);
                }
            }
            Act::Scan(scan) => self.scan(scan),
            Act::Change(change) | Act::Undone(change) => self.change(change),
            Act::Upgrade { key, bytes, pause_us } => {
                self.written_key(key);
                self.bytes(bytes);
                *pause_us = 1 << (*pause_us % 12);
            }
            Act::Move { from, to, amount } => {
                self.account(from);
                self.account(to);
                *amount = 1 + *amount % 3;
            }
            Act::Collect { start, end, into, .. } => {
                self.range(start, end);
                self.account(into);
            }
            Act::Settle { key, .. } => self.account(key),
            Act::Savepoint => {}
            Act::RollBack { to } => *to %= 2,
            Act::Sleep { us } => *us = 1 << (*us % 12),
        }
    }

    fn scan(&self, scan: &mut Scan) {
        self.span(&mut scan.span, 4);
        if let Walk::Cursor { seek, .. } = &mut scan.walk {
            *seek %= self.keys + 1;
        }
        scan.limit = if scan.limit.is_multiple_of(3) { 1 + scan.limit / 3 % 10 } else { u16::MAX };
        scan.pause_us = if scan.pause_us.is_multiple_of(3) { 1 << (scan.pause_us / 3 % 18) } else { 0 };
    }

    /// Makes one in `whole_one_in` spans cover all keys. Most prefixes are nearly whole keys, which a filter can skip.
    fn span(&self, span: &mut Span, whole_one_in: KeyId) {
        let is_whole = (span.start / 256).is_multiple_of(whole_one_in);
        self.range(&mut span.start, &mut span.end);
        if let Bounds::Prefix(bytes) = &mut span.bounds {
            let key_bytes = self.names.bytes(span.start).len() as u8;
            *bytes = if bytes.is_multiple_of(4) { *bytes / 4 % 6 } else { key_bytes - *bytes % 2 };
        } else if is_whole {
            (span.start, span.end) = (0, self.keys);
        }
    }

    /// Most ranges are narrow, some cover half of the keys, and a few are open-ended.
    fn range(&self, start: &mut KeyId, end: &mut KeyId) {
        self.key(start);
        let width = match *end % 8 {
            0 => self.keys,
            1 | 2 => 1 + *end / 8 % self.keys,
            _ => 1 + *end / 8 % 8,
        };
        *end = self.keys.min(*start + width);
    }

    fn key(&self, key: &mut KeyId) {
        let first_hot = if self.is_split { (self.keys - self.hot_keys) / 2 } else { 0 };
        *key = if key.is_multiple_of(4) { *key / 4 % self.keys } else { first_hot + *key / 4 % self.hot_keys };
    }

    fn written_key(&self, key: &mut KeyId) {
        self.key(key);
        if self.has_accounts {
            *key -= *key % 3;
        }
    }

    fn account(&self, key: &mut KeyId) {
        self.key(key);
        if !is_account(*key) {
            *key = if *key + 1 < self.keys { *key + 1 } else { *key - 1 };
        }
    }

    fn bytes(&self, bytes: &mut u32) {
        let is_huge = self.has_huge_values && (*bytes >> 16).is_multiple_of(12);
        *bytes = if is_huge { HUGE_BYTES } else { VALUE_BYTES_MIN + *bytes % self.value_bytes_max };
    }
}
