//! [`Rewrite`]: turns the entries that a flush or compaction reads into those that it writes. It keeps the entries that
//! [`Retention`] selects, combines merge operands, removes expired values and applies the user's filter.
//!
//! The caller passes entries in internal key order. A *stripe* is the range of sequence numbers between two adjacent
//! snapshots, and a *run* is a sequence of adjacent operands for one key within one stripe.
//!
//! - A run is fully merged into a put if it ends at a put or tombstone, or if no older data exists. Otherwise its
//!   operands are partially merged as far as the operator allows. The result takes the newest operand's sequence
//!   number, because any reader that sees part of the run sees all of it.
//! - A run never leaves its stripe, since a snapshot in between sees the older operands without the newer ones.
//! - A value that has expired for all its readers becomes a tombstone, and removes the operands merged onto it before
//!   it expired. While newer entries of the key may exist elsewhere, the tombstone stores the expiry time.
//! - A run on a value that may still expire becomes a value with the same expiry time.
//! - The filter sees puts and merge results that no snapshot from before the rewrite can see. A removed value becomes a
//!   tombstone.
//! - Without an operator, or if it cannot merge the operands, the run is written unchanged.
//! - A separated value is only loaded as a merge base or for the filter. If the filter keeps it, it stays in its blob
//!   file. A corrupt one is kept unfiltered, and its operands are written unchanged.
//! - Runs over [`knobs::MERGE_RUN_BYTES_MAX`] are ended early. This only leaves more operands.

use super::{RetainDecision, Retention};
use crate::base::Result;
use crate::base::key::{Tag, ValueKind};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::lsm::config::compaction_filter::Filtering;
use crate::lsm::config::compaction_filter::Verdict;
use crate::lsm::config::knobs;
use crate::lsm::config::merge::Merger;
use crate::lsm::data::ranges::RangeTombstones;
use crate::lsm::data::ttl::format::EXPIRY_BYTES;
use crate::lsm::data::ttl::{self, Expiry, Operand, ReadPoint, forget_expired, merge_by_expiry};
use crate::lsm::data::values::ValueFiles;
use crate::lsm::reads::value::Value;
use aidb_env::hooks;
use aidb_env::planted;
use std::cell::Cell;
use std::sync::Arc;

/// One entry: key, tag and stored value.
pub(in crate::lsm) type Read<'a> = (&'a [u8], Tag, &'a [u8]);

/// A callback that receives output entries.
type EntrySink<'a> = &'a mut dyn FnMut(Read<'_>) -> Result<()>;

type ExpiryBelow<'a> = Box<dyn Fn(&[u8], &[Operand]) -> Expiry + 'a>;
type HasNewer<'a> = Box<dyn Fn(&[u8]) -> bool + 'a>;

/// Decides which entries one flush or compaction writes.
pub(in crate::lsm) struct Rewrite<'a> {
    retention: Retention,
    /// For each stripe, the earliest clock time at which one of its readers checks expiry.
    times: Vec<u64>,
    merger: Merger,
    filtering: Option<Filtering>,
    /// True if the filter removed or changed an entry.
    has_filtered: Cell<bool>,
    /// The blob files that the entries refer to. They are read only for merges and the filter.
    values: Arc<ValueFiles>,
    /// Given a key and its operands, returns when the base value in a lower level may expire.
    base_expiry: ExpiryBelow<'a>,
    /// Returns true if a key may have newer entries outside the input. This must account for everything committed
    /// before the reader list was taken.
    newer: HasNewer<'a>,
    run: OperandRun,
}

/// Consecutive merge operands with the same key and stripe.
#[derive(Default)]
struct OperandRun {
    key: Vec<u8>,
    stripe: usize,
    /// Whether no lower level holds an older version of the key.
    is_bottom: bool,
    /// The operands, newest first.
    operands: Vec<Operand>,
    bytes: usize,
    /// Whether some of the key's operands were already written without being merged into their base value.
    is_split_from_base: bool,
}

impl<'a> Rewrite<'a> {
    /// Creates a rewrite that keeps whatever is visible to `readers`, given the range tombstones in `ranges`. `readers`
    /// must be sorted oldest first.
    pub(in crate::lsm) fn new(
        readers: Vec<ReadPoint>,
        ranges: Option<RangeTombstones>,
        merger: Merger,
        filtering: Option<Filtering>,
        values: Arc<ValueFiles>,
    ) -> Rewrite<'a> {
        let times: Vec<u64> = readers.iter().map(|at| at.time).collect();
        planted!("ttl_dropped_under_snapshot" => let times = vec![times[times.len() - 1]; times.len()]);
        let retention = Retention::new(readers.into_iter().map(|at| at.seq).collect(), ranges);
        let has_filtered = Cell::new(false);
        let run = OperandRun::default();
        let base_expiry = Box::new(|_: &[u8], _: &[Operand]| Expiry::until(u64::MAX));
        let newer = Box::new(|_: &[u8]| false);
        Rewrite { retention, times, merger, filtering, has_filtered, values, base_expiry, newer, run }
    }

    /// Sets the callbacks that describe data outside the input. `base_expiry` returns when the value below a run may
    /// expire. `newer` returns true for keys that may have newer entries outside the input.
    pub(in crate::lsm) fn between(
        self,
        base_expiry: impl Fn(&[u8], &[Operand]) -> Expiry + 'a,
        newer: impl Fn(&[u8]) -> bool + 'a,
    ) -> Rewrite<'a> {
        Rewrite { base_expiry: Box::new(base_expiry), newer: Box::new(newer), ..self }
    }

    /// Processes the next entry, and passes finished entries to `out`. `is_bottom` returns true if lower levels hold no
    /// older versions of its key.
    #[inline]
    pub(in crate::lsm) fn add(
        &mut self,
        entry: Read<'_>,
        is_bottom: impl FnOnce() -> bool,
        mut out: impl FnMut(Read<'_>) -> Result<()>,
    ) -> Result<()> {
        let is_plain = matches!(entry.1.kind(), ValueKind::Put | ValueKind::PutRef | ValueKind::Delete);
        if !is_plain || self.filtering.is_some() || !self.run.operands.is_empty() {
            return self.add_slow(entry, is_bottom(), &mut out);
        }
        match self.retention.decide(entry.0, entry.1, is_bottom) {
            RetainDecision::Kept => out(entry),
            RetainDecision::Hidden | RetainDecision::ObsoleteTombstone => Ok(()),
        }
    }

    /// Passes the remaining entries to `out`. Returns true if the filter removed or changed any entry.
    pub(in crate::lsm) fn finish(mut self, mut out: impl FnMut(Read<'_>) -> Result<()>) -> Result<bool> {
        self.end_run(false, &mut out)?;
        Ok(self.has_filtered.get())
    }

    #[cold]
    fn add_slow(&mut self, entry: Read<'_>, is_bottom: bool, out: EntrySink<'_>) -> Result<()> {
        let (key, mut tag, mut value) = entry;
        let stripe = self.retention.stripe_of(tag);
        let mut expired = None;
        if tag.kind() == ValueKind::Expired || (expires(tag) && ttl::has_expired(value, self.times[stripe])) {
            hooks::reached("lsm.ttl_dropped");
            expired = ttl::format::decode(value).map(|(expiry, _)| expiry);
            tag = Tag::new(tag.seq(), ValueKind::Delete);
            value = &[];
        }

        let decision = self.retention.decide(key, tag, || is_bottom);
        let same_key = key == self.run.key;
        let same_stripe = stripe == self.run.stripe;
        planted!("merge_across_snapshot" => let same_stripe = true);
        let is_long = knobs::MERGE_RUN_BYTES_MAX.is_exceeded(self.run.bytes);
        if !(same_key && same_stripe) || is_long {
            planted!("merge_run_cut_taken_for_whole" => let same_key = same_key && !is_long);
            self.end_run(same_key, out)?;
        }

        match (decision, tag.kind()) {
            (RetainDecision::Hidden, _) => return Ok(()),
            (_, kind) if kind.is_merge() => {
                self.run.push(key, stripe, is_bottom, Operand::of(tag, value.into()));
                return Ok(());
            }
            _ if expires(tag) => {
                if self.merge_into_expiring((key, tag, value), is_bottom, out)? {
                    return Ok(());
                }
                self.end_run(true, out)?;
            }
            (_, kind) if self.run.retain_unexpired(expired) => {
                let loaded = self.load(key, tag, value)?;
                let is_corrupt = kind.is_ref() && loaded.is_none();
                let base = (kind != ValueKind::Delete).then(|| loaded.as_deref().unwrap_or(value));
                if !is_corrupt && self.merge_into_put(base, is_bottom, out)? {
                    return Ok(());
                }
                self.run.write(out)?;
            }
            _ => {}
        }

        match expired {
            Some(expired) if self.has_newer(key) => {
                out((key, Tag::new(tag.seq(), ValueKind::Expired), &ttl::format::with_time(expired, &[])))
            }
            _ if decision == RetainDecision::Kept => self.emit((key, tag, value), stripe, is_bottom, out),
            _ => Ok(()),
        }
    }

    /// Returns true if there may be operands on top of the current entry of `key`.
    fn has_newer(&self, key: &[u8]) -> bool {
        let in_run = self.run.is_split_from_base && self.run.key == key;
        self.merger.name.is_some() && (in_run || (self.newer)(key))
    }

    /// Writes an entry after applying the filter.
    fn emit(&self, entry: Read<'_>, stripe: usize, is_bottom: bool, out: EntrySink<'_>) -> Result<()> {
        let (key, tag, value) = entry;
        let Some(filtering) = &self.filtering else { return out(entry) };
        if tag.seq() <= filtering.after {
            return out(entry);
        }
        if tag.kind() == ValueKind::Delete || tag.kind().is_merge() {
            return out(entry);
        }

        let (expiry_prefix, rest) = value.split_at(if expires(tag) { EXPIRY_BYTES } else { 0 });
        let loaded = self.load(key, tag, value)?;
        if tag.kind().is_ref() && loaded.is_none() {
            return out(entry);
        }

        let verdict = filtering.decide(key, loaded.as_deref().unwrap_or(rest), expiry_prefix.len());
        self.has_filtered.set(self.has_filtered.get() || verdict != Verdict::Keep);
        match verdict {
            Verdict::Keep => out(entry),
            Verdict::Change(changed) => {
                let kind = if expires(tag) { ValueKind::PutTtl } else { ValueKind::Put };
                out((key, Tag::new(tag.seq(), kind), &[expiry_prefix, &changed].concat()))
            }
            Verdict::Remove => {
                hooks::reached("lsm.filter_removed");
                if stripe == 0 && is_bottom { Ok(()) } else { out((key, Tag::new(tag.seq(), ValueKind::Delete), &[])) }
            }
        }
    }

    /// Loads an entry's value from its blob file. Returns `None` if the value is inline or corrupt.
    fn load(&self, key: &[u8], tag: Tag, stored: &[u8]) -> Result<Option<Value>> {
        if !tag.kind().is_ref() {
            return Ok(None);
        }
        let (_, reference) = self.values.split(tag, stored)?;
        self.values.get_unless_corrupt(key, reference)
    }

    /// Merges the run onto a value that may still expire, and writes the result with the same expiry time. Returns
    /// false if an operand outlives the value, or if the operator cannot merge them.
    fn merge_into_expiring(&mut self, base: Read<'_>, is_bottom: bool, out: EntrySink<'_>) -> Result<bool> {
        let (key, tag, stored) = base;
        let run = &self.run.operands;
        let Some((expiry, value)) = ttl::format::decode(stored) else { return Ok(false) };
        if run.is_empty() || !run.iter().all(|operand| operand.expires_with_base(expiry)) {
            return Ok(false);
        }

        let loaded = self.load(key, tag, stored)?;
        if tag.kind().is_ref() && loaded.is_none() {
            return Ok(false);
        }

        let operands: Vec<&[u8]> = run.iter().rev().map(|operand| &operand.value[..]).collect();
        let merged = self.merger.try_full(key, Some(loaded.as_deref().unwrap_or(value)), &operands);
        let Some(merged) = merged.filter(|merged| merged.len() <= VALUE_BYTES_MAX - EXPIRY_BYTES) else {
            return Ok(false);
        };
        hooks::reached("lsm.merge_combined");
        let tag = Tag::new(run[0].seq, ValueKind::PutTtl);
        let stored = ttl::format::with_time(expiry, &merged);
        self.emit((key, tag, &stored), self.run.stripe, is_bottom, out)?;
        self.run.clear();
        Ok(true)
    }

    /// Writes out a run that has no base value in its stripe. `older` is true if older versions of the key follow.
    fn end_run(&mut self, older: bool, out: EntrySink<'_>) -> Result<()> {
        if self.run.operands.is_empty() {
            return Ok(());
        }
        if self.run.is_bottom && !older {
            if !self.merge_into_put(None, true, out)? {
                self.run.write(out)?;
            }
            return Ok(());
        }

        let count = self.run.operands.len();
        // If an older version follows, it may expire at any time.
        let base_expiry =
            if older { Expiry::until(u64::MAX) } else { (self.base_expiry)(&self.run.key, &self.run.operands) };
        self.run.is_split_from_base = true;
        let Rewrite { merger, run, .. } = self;
        let OperandRun { key, operands, .. } = run;
        let mut parts =
            merge_by_expiry(operands.drain(..).rev(), base_expiry, |group| merger.join(key, group.into_iter()));
        if parts.len() < count {
            hooks::reached("lsm.merge_partial");
        }

        parts.reverse();
        self.run.operands = parts;
        self.run.write(out)
    }

    /// Merges the run onto `base` and writes the result. Returns false if the operator cannot merge them.
    fn merge_into_put(&mut self, base: Option<&[u8]>, is_bottom: bool, out: EntrySink<'_>) -> Result<bool> {
        let OperandRun { key, operands: run, stripe, .. } = &self.run;
        let operands: Vec<&[u8]> = run.iter().rev().map(|operand| &operand.value[..]).collect();
        planted!("merge_operand_lost" => let operands = match operands.len() {
            0 | 1 => operands,
            len => operands[..len - 1].to_vec(),
        });
        planted!("merge_operand_twice" => let operands = [&operands[..], &operands[..1]].concat());
        let Some(merged) = self.merger.try_full(key, base, &operands) else { return Ok(false) };
        hooks::reached("lsm.merge_combined");
        self.emit((key, Tag::new(run[0].seq, ValueKind::Put), &merged), *stripe, is_bottom, out)?;
        self.run.clear();
        Ok(true)
    }
}

/// Returns true if entries with this tag store an expiry time before the value.
fn expires(tag: Tag) -> bool {
    matches!(tag.kind(), ValueKind::PutTtl | ValueKind::PutTtlRef)
}

impl OperandRun {
    fn push(&mut self, key: &[u8], stripe: usize, is_bottom: bool, operand: Operand) {
        if self.operands.is_empty() {
            self.is_split_from_base &= self.key == key;
            self.key.clear();
            self.key.extend_from_slice(key);
            self.stripe = stripe;
            self.is_bottom = is_bottom;
        }
        self.bytes += operand.value.len();
        self.operands.push(operand);
    }

    /// Drops the operands that expired along with their base value at `expiry`, if given. Returns true if any remain.
    fn retain_unexpired(&mut self, expiry: Option<u64>) -> bool {
        if let Some(expiry) = expiry {
            self.operands.reverse();
            forget_expired(&mut self.operands, expiry);
            self.operands.reverse();
            self.bytes = self.operands.iter().map(|operand| operand.value.len()).sum();
        }
        !self.operands.is_empty()
    }

    /// Writes the operands unchanged and clears the run.
    fn write(&mut self, out: EntrySink<'_>) -> Result<()> {
        for operand in &self.operands {
            let (tag, stored) = operand.entry();
            out((&self.key, tag, &stored))?;
        }
        self.clear();
        Ok(())
    }

    fn clear(&mut self) {
        self.operands.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::SeqNum;
    use crate::lsm::config::compaction_filter::CompactionFilter;
    use crate::lsm::config::merge::{Append, MergeOperator};
    use ValueKind::{Delete, Merge, Put, PutTtl};

    /// Appends operands, but refuses to merge "bad".
    struct FallibleAppend(Append, bool);

    impl MergeOperator for FallibleAppend {
        fn name(&self) -> &str {
            "picky"
        }
        fn full(&self, key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
            if operands.contains(&&b"bad"[..]) { None } else { self.0.full(key, base, operands) }
        }
        fn partial(&self, key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
            if self.1 { self.0.partial(key, older, newer) } else { None }
        }
    }

    /// Acts on a value's first byte: "-" removes it, "+" appends the level, and "!" panics.
    struct FirstByteFilter;

    impl CompactionFilter for FirstByteFilter {
        fn name(&self) -> &str {
            "marks"
        }
        fn filter(&self, level: usize, _key: &[u8], value: &[u8]) -> Verdict {
            match value.first() {
                Some(b'-') => Verdict::Remove,
                Some(b'+') => Verdict::Change([value, level.to_string().as_bytes()].concat()),
                Some(b'!') => panic!("injected panic"),
                _ => Verdict::Keep,
            }
        }
    }

    type TestEntry = (&'static str, u64, ValueKind, &'static str);

    fn rewritten(readers: &[u64], is_bottom: bool, partial: Option<bool>, entries: &[TestEntry]) -> Vec<String> {
        let operator =
            partial.map(|partial| Arc::new(FallibleAppend(Append::new(""), partial)) as Arc<dyn MergeOperator>);
        let merger = Merger { operator, name: Some("picky".into()) };
        // The last reader represents all future readers.
        let after = readers.iter().rev().nth(1).map_or(SeqNum(0), |seq| SeqNum(*seq));
        let readers = readers.iter().map(|seq| ReadPoint { seq: SeqNum(*seq), time: 10 * seq }).collect();
        let filtering = Some(Filtering { filter: Arc::new(FirstByteFilter), level: 3, after });
        let mut rewrite = Rewrite::new(readers, None, merger, filtering, Arc::default());
        let mut written = Vec::new();
        let mut out = |(key, tag, value): Read<'_>| {
            written.push(format!("{} {tag:?} {}", key.escape_ascii(), value.escape_ascii()));
            Ok(())
        };
        for (key, seq, kind, value) in entries {
            let entry = (key.as_bytes(), Tag::new(SeqNum(*seq), *kind), value.as_bytes());
            rewrite.add(entry, || is_bottom, &mut out).unwrap();
        }
        rewrite.finish(&mut out).unwrap();
        written
    }

    const RUN: [TestEntry; 4] = [("a", 9, Merge, "3"), ("a", 8, Merge, "2"), ("a", 5, Merge, "1"), ("a", 4, Put, "0")];

    #[test]
    fn operands_merge_with_their_base_into_a_put() {
        assert_eq!(rewritten(&[10], false, Some(false), &RUN), ["a Put@9 0123"]);
        let deleted = [RUN[0], RUN[1], ("a", 5, Delete, ""), ("a", 4, Put, "0"), ("b", 3, Put, "b")];
        assert_eq!(rewritten(&[10], false, Some(false), &deleted), ["a Put@9 23", "b Put@3 b"]);
        assert_eq!(rewritten(&[10], true, Some(false), &deleted), ["a Put@9 23", "b Put@3 b"]);
    }

    #[test]
    fn operands_without_a_base_become_a_put_only_at_the_bottom() {
        assert_eq!(rewritten(&[10], true, Some(false), &RUN[..3]), ["a Put@9 123"]);
        assert_eq!(rewritten(&[10], false, Some(true), &RUN[..3]), ["a Merge@9 123"]);
        assert_eq!(rewritten(&[10], false, Some(false), &RUN[..3]), ["a Merge@9 3", "a Merge@8 2", "a Merge@5 1"]);
    }

    #[test]
    fn a_snapshot_splits_an_operand_run() {
        assert_eq!(rewritten(&[5, 10], true, Some(true), &RUN), ["a Merge@9 23", "a Put@5 01"]);
        assert_eq!(rewritten(&[4, 10], true, Some(true), &RUN), ["a Merge@9 123", "a Put@4 0"]);
        assert_eq!(rewritten(&[8, 10], true, Some(true), &RUN[..3]), ["a Merge@9 3", "a Put@8 12"]);
        let deleted = [RUN[0], RUN[1], ("a", 5, Delete, "")];
        assert_eq!(rewritten(&[5, 10], true, Some(true), &deleted), ["a Merge@9 23"], "the tombstone was the oldest");
    }

    #[test]
    fn unmergeable_operands_are_kept() {
        let all = ["a Merge@9 3", "a Merge@8 2", "a Merge@5 1", "a Put@4 0"];
        assert_eq!(rewritten(&[10], true, None, &RUN), all);
        let bad = [RUN[0], ("a", 8, Merge, "bad"), RUN[3], ("a", 3, Put, "hidden")];
        assert_eq!(rewritten(&[10], true, Some(true), &bad), ["a Merge@9 3", "a Merge@8 bad", "a Put@4 0"]);
    }

    #[test]
    fn versions_under_a_put_are_hidden_and_runs_end_with_their_key() {
        let entries = [("a", 9, Put, "p"), ("a", 8, Merge, "x"), ("b", 7, Merge, "1"), ("c", 6, Merge, "2")];
        assert_eq!(rewritten(&[10], true, Some(true), &entries), ["a Put@9 p", "b Put@7 1", "c Put@6 2"]);
    }

    /// A value that expires at time 80.
    const EXPIRES_AT_80: &str = "\u{50}\0\0\0\0\0\0\0v";
    const ESCAPED_80: &str = "P\\x00\\x00\\x00\\x00\\x00\\x00\\x00v";

    #[test]
    fn a_value_expired_for_every_reader_becomes_a_tombstone() {
        let entries = [("a", 5, PutTtl, EXPIRES_AT_80), ("a", 4, Put, "0"), ("b", 3, Put, "b")];
        let kept = [format!("a PutTtl@5 {ESCAPED_80}"), "b Put@3 b".into()];
        assert_eq!(rewritten(&[7], true, None, &entries), kept);
        assert_eq!(rewritten(&[8], false, None, &entries), ["a Delete@5 ", "b Put@3 b"]);
        assert_eq!(rewritten(&[8], true, None, &entries), ["b Put@3 b"]);
        // An older snapshot still sees the value.
        assert_eq!(rewritten(&[5, 10], true, None, &entries), kept);
        assert_eq!(rewritten(&[4, 10], true, None, &entries), ["a Delete@5 ", "a Put@4 0", "b Put@3 b"]);
    }

    #[test]
    fn an_untimed_operand_outlives_its_base_value() {
        let entries = [("a", 6, Merge, "2"), ("a", 5, Merge, "1"), ("a", 4, PutTtl, EXPIRES_AT_80)];
        let unmerged = ["a Merge@6 12".to_string(), format!("a PutTtl@4 {ESCAPED_80}")];
        assert_eq!(rewritten(&[7], true, Some(true), &entries), unmerged);
        assert_eq!(rewritten(&[9], true, Some(true), &entries), ["a Put@6 12"]);
    }

    #[test]
    fn filter_applies_only_to_entries_newer_than_all_snapshots() {
        let entries =
            [("a", 5, Put, "-"), ("a", 4, Put, "0"), ("b", 3, Put, "+"), ("c", 2, Put, "!"), ("d", 1, Merge, "-")];
        assert_eq!(rewritten(&[9], true, Some(true), &entries), ["b Put@3 +3", "c Put@2 !"]);
        assert_eq!(rewritten(&[9], false, None, &entries), ["a Delete@5 ", "b Put@3 +3", "c Put@2 !", "d Merge@1 -"]);
        let with_snapshot = ["a Delete@5 ", "a Put@4 0", "b Put@3 +", "c Put@2 !", "d Put@1 -"];
        assert_eq!(rewritten(&[4, 9], true, Some(true), &entries), with_snapshot);
        let expiring = EXPIRES_AT_80.replace('v', "+");
        let expiring: &'static str = Box::leak(expiring.into_boxed_str());
        let changed = format!("a PutTtl@5 {}3", ESCAPED_80.replace('v', "+"));
        assert_eq!(rewritten(&[7], true, None, &[("a", 5, PutTtl, expiring)]), [changed]);
    }
}
