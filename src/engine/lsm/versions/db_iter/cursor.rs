//! [`Cursor`]: a zero-copy, bidirectional cursor over user-visible entries.
//!
//! Internal entries are sorted by key, then newest version first. Moving forward, the cursor takes the first version at
//! or below its sequence number and skips the rest, seeking if there are many. Moving backward, versions arrive oldest
//! first, so it buffers the newest visible one and stops just before that key. With many versions, it seeks to the
//! newest and then to before the key. When it turns forward again, it first has to skip the current key.
//!
//! If the newest visible version is a merge operand, the cursor collects all operands down to the base value and
//! buffers the key and merged result. When moving forward, this leaves the internal cursor past that operand. Values
//! with a TTL are buffered too.
//!
//! On a long run of deleted keys, the cursor seeks past any [skip range](crate::lsm::versions::skip_ranges) that an
//! earlier cursor recorded, and records new ones for later cursors.
//!
//! Separated values are loaded lazily, so a key-only scan never opens a blob file.
//!
//! Source: LevelDB `db/db_iter.cc`.

use super::{Bounds, ReadView};
use crate::base::key::{SeqNum, Tag, ValueKind, same};
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::ttl::{self, Operand, ReadPoint, forget_expired};
use crate::lsm::reads::value::Value;
use crate::lsm::versions::skip_ranges::{KeySpan, TombstoneRun};
use std::cell::OnceCell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    /// The internal cursor is on the current entry.
    Forward,
    /// The internal cursor is before all versions of the current key, which is buffered.
    Backward,
    /// The internal cursor is at or past the newest version of the current key, which is buffered.
    Merged,
}

/// Tracks consecutive versions that are too new for the reader.
#[derive(Default)]
struct NewerVersions {
    count: usize,
    key: Vec<u8>,
}

impl NewerVersions {
    /// Counts one more version. Returns true if the cursor should seek instead of stepping, in which case `self.key` is
    /// a copy of `key`.
    fn has_many_versions(&mut self, key: &[u8]) -> bool {
        self.count += 1;
        let skips_max = knobs::SKIPS_MAX.get();
        if self.count == skips_max {
            self.key.clear();
            self.key.extend_from_slice(key);
        }
        if self.count <= skips_max {
            return false;
        }
        self.count = 0;
        same(key, &self.key)
    }
}

/// What backward iteration found underneath a key's merge operands.
#[derive(Default)]
struct MergeBase {
    /// True if there is a value to merge onto.
    exists: bool,
    /// When the base value expired, if it has. Operands written before that time expired with it.
    expired: Option<u64>,
}

/// A seekable, bidirectional cursor that borrows entries instead of copying them; see `DbIterator::into_cursor`.
pub struct Cursor {
    iter: MergingIterator,
    view: ReadView,
    bounds: Bounds,
    direction: Direction,
    valid: bool,
    /// The current key or, in [`Direction::Forward`], the key whose remaining versions are being skipped.
    key: Vec<u8>,
    /// The current value or blob reference. Unused in [`Direction::Forward`].
    value: Value,
    /// Whether the current entry holds a blob reference instead of an inline value.
    is_ref: bool,
    /// The blob value, once it has been loaded.
    loaded: OnceCell<Value>,
    /// Scratch buffer for merge operands.
    operands: Vec<Operand>,
    /// When the current value expires. Only set in [`Direction::Merged`].
    merged_expiry: Option<u64>,
    /// The key where the current move started. Only set if the cursor [tracks its ranges](Self::tracks_ranges).
    origin: Vec<u8>,
    tombstone_run: TombstoneRun,
    failed: Option<Error>,
}

impl Cursor {
    pub(in crate::lsm) fn new(iter: MergingIterator, view: ReadView, bounds: Bounds) -> Cursor {
        let key = Vec::new();
        let origin = Vec::new();
        let value = Value::default();
        let operands = Vec::new();
        let direction = Direction::Forward;
        let loaded = OnceCell::new();
        let valid = false;
        let is_ref = false;
        let failed = None;
        let tombstone_run = TombstoneRun::default();
        Cursor {
            iter,
            view,
            bounds,
            direction,
            valid,
            key,
            value,
            is_ref,
            loaded,
            operands,
            merged_expiry: None,
            origin,
            tombstone_run,
            failed,
        }
    }

    /// Stops computing merged values. The caller must only read keys from now on.
    pub(super) fn skip_values(&mut self) {
        self.view.keys_only = true;
    }

    /// Returns true if the cursor is on an entry.
    pub fn valid(&self) -> bool {
        self.valid
    }

    /// Returns the current key.
    ///
    /// # Panics
    /// If the cursor is not valid.
    #[inline]
    pub fn key(&self) -> &[u8] {
        assert!(self.valid, "cannot read the key: the cursor is not on an entry");
        match self.direction {
            Direction::Forward => self.iter.key(),
            Direction::Backward | Direction::Merged => &self.key,
        }
    }

    /// Returns the current value. A separated value is read on the first call.
    ///
    /// # Errors
    /// Corruption or an I/O error in a blob file. The cursor does not move.
    ///
    /// # Panics
    /// If the cursor is not valid.
    #[inline]
    pub fn value(&self) -> Result<&[u8]> {
        assert!(self.valid, "cannot read the value: the cursor is not on an entry");
        match self.is_ref {
            true => self.load().map(|value| &value[..]),
            false => Ok(self.stored_value()),
        }
    }

    /// Returns the current value as stored, without resolving blob references.
    #[inline]
    fn stored_value(&self) -> &[u8] {
        match self.direction {
            Direction::Forward => self.iter.value(),
            Direction::Backward | Direction::Merged => &self.value,
        }
    }

    #[cold]
    fn load(&self) -> Result<&Value> {
        if let Some(value) = self.loaded.get() {
            return Ok(value);
        }
        let value = self.iter.load(self.key(), self.stored_value(), self.view.fill_cache)?;
        Ok(self.loaded.get_or_init(|| value))
    }

    /// Returns the current value as an owned [`Value`] that can outlive the cursor.
    ///
    /// # Errors
    /// Same as [`value`](Self::value).
    ///
    /// # Panics
    /// If the cursor is not valid.
    pub fn value_owned(&self) -> Result<Value> {
        assert!(self.valid, "cannot read the value: the cursor is not on an entry");
        match self.direction {
            _ if self.is_ref => self.load().cloned(),
            Direction::Forward => Ok(self.iter.value_owned()),
            Direction::Backward | Direction::Merged => Ok(self.value.clone()),
        }
    }

    /// Moves to the first entry.
    ///
    /// # Errors
    /// Corruption or an I/O error in a table. Every later call returns the same error.
    #[inline]
    pub fn seek_to_first(&mut self) -> Result<()> {
        self.seek(&[])
    }

    /// Moves to the last entry.
    ///
    /// # Errors
    /// Same as [`seek_to_first`](Cursor::seek_to_first).
    pub fn seek_to_last(&mut self) -> Result<()> {
        self.try_move(|cursor| {
            match cursor.bounds.high.take() {
                // `high` is exclusive, so start before all of its versions.
                Some(high) => {
                    let result = cursor.seek_before(&high);
                    cursor.bounds.high = Some(high);
                    result?;
                }
                None => cursor.iter.seek_to_last()?,
            }
            cursor.find_backward()?;
            cursor.record_backward(cursor.bounds.upper_bound())
        })
    }

    /// Moves to the first entry at or after `key`.
    ///
    /// # Errors
    /// Same as [`seek_to_first`](Cursor::seek_to_first).
    pub fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.try_move(|cursor| {
            let tag = cursor.view.newest();
            if cursor.iter.is_covered() {
                cursor.tombstone_run.begin(key.max(&cursor.bounds.low));
            }
            if !cursor.skip_covered(false)? {
                cursor.iter.seek(key.max(&cursor.bounds.low), tag)?;
                cursor.find_forward(false)?;
            }
            cursor.record_forward(key.max(&cursor.bounds.low))
        })
    }

    /// Starts the reads that a later seek to `key` will make, if reads are cold.
    pub(crate) fn start_seek(&self, key: &[u8]) {
        self.iter.start_seek(key);
    }

    /// Moves to the last entry at or before `key`.
    ///
    /// # Errors
    /// Same as [`seek_to_first`](Cursor::seek_to_first).
    pub fn seek_for_prev(&mut self, key: &[u8]) -> Result<()> {
        if !self.bounds.contains_below_high(key) {
            return self.seek_to_last();
        }
        self.try_move(|cursor| {
            // Versions sort newest first, so seek to the oldest possible version to include them all.
            cursor.iter.seek_for_prev(key, Tag::new(SeqNum(0), ValueKind::Delete))?;
            cursor.find_backward()?;
            cursor.record_backward(Edge::Through(key))
        })
    }

    /// Moves to the next entry.
    ///
    /// # Errors
    /// Same as [`seek_to_first`](Cursor::seek_to_first).
    #[expect(clippy::should_implement_trait, reason = "a cursor lends its entry, which Iterator cannot")]
    pub fn next(&mut self) -> Result<()> {
        if !self.valid {
            return self.failed.clone().map_or(Ok(()), Err);
        }
        self.try_move(|cursor| {
            cursor.save_origin();
            if cursor.direction == Direction::Forward {
                cursor.key.clear();
                cursor.key.extend_from_slice(cursor.iter.key());
                if cursor.iter.is_covered() {
                    cursor.tombstone_run.begin_after_key(&cursor.key);
                }
                if cursor.skip_covered(true)? {
                    return cursor.record_forward(&cursor.origin);
                }
                cursor.iter.next()?;
            } else if cursor.direction == Direction::Merged {
                // Nothing to do, because `find_forward` skips the key's remaining versions.
            } else if cursor.iter.valid() && cursor.iter.key() >= cursor.bounds.low.as_slice() {
                cursor.iter.next()?;
            } else {
                // The internal cursor has left the bounds, where sources may skip entries, so seek back in.
                let tag = cursor.view.newest();
                cursor.iter.seek(&cursor.bounds.low, tag)?;
            }
            cursor.find_forward(true)?;
            cursor.record_forward(&cursor.origin)
        })
    }

    /// Moves to the previous entry.
    ///
    /// # Errors
    /// Same as [`seek_to_first`](Cursor::seek_to_first).
    pub fn prev(&mut self) -> Result<()> {
        if !self.valid {
            return self.failed.clone().map_or(Ok(()), Err);
        }
        self.try_move(|cursor| {
            cursor.save_origin();
            if cursor.direction == Direction::Forward {
                cursor.key.clear();
                cursor.key.extend_from_slice(cursor.iter.key());
                cursor.iter.prev()?;
                if cursor.iter.valid() && cursor.iter.key() == cursor.key.as_slice() {
                    // These versions are too new for the reader. Seek past them, since there may be many.
                    cursor.seek_before_key()?;
                }
            } else if cursor.direction == Direction::Merged {
                cursor.seek_before_key()?;
            }
            cursor.find_backward()?;
            cursor.record_backward(Edge::Through(&cursor.origin))
        })
    }

    /// Returns true if the range of each move matters, because there is a read observer or a lost range.
    #[inline]
    fn tracks_ranges(&self) -> bool {
        self.view.recorder.is_some() || !self.iter.lost.is_empty()
    }

    /// Saves the current key as the start of the next move.
    fn save_origin(&mut self) {
        if !self.tracks_ranges() {
            return;
        }
        let mut origin = std::mem::take(&mut self.origin);
        origin.clear();
        origin.extend_from_slice(self.key());
        self.origin = origin;
    }

    /// Records that everything from `from` to the current entry or the upper bound was read.
    fn record_forward(&self, from: &[u8]) -> Result<()> {
        if !self.tracks_ranges() {
            return Ok(());
        }
        self.record_range(from, if self.valid { Edge::Through(self.key()) } else { self.bounds.upper_bound() })
    }

    /// Records that everything from `from` back to the current entry or the lower bound was read.
    fn record_backward(&self, from: Edge<'_>) -> Result<()> {
        if !self.tracks_ranges() {
            return Ok(());
        }
        self.record_range(if self.valid { self.key() } else { &self.bounds.low }, from)
    }

    /// Fails if entries are lost between `low` and `edge`, and otherwise tells the read observer.
    fn record_range(&self, low: &[u8], edge: Edge<'_>) -> Result<()> {
        if let Some((_, error)) = self.iter.lost.iter().find(|(lost, _)| edge.holds(low) && lost.overlaps(low, edge)) {
            return Err(error.clone());
        }
        self.view.recorder.as_ref().map_or(Ok(()), |recorder| recorder.record_range(low, edge))
    }

    /// Moves the cursor by calling `movement`. An error invalidates the cursor permanently.
    fn try_move(&mut self, movement: impl FnOnce(&mut Cursor) -> Result<()>) -> Result<()> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if self.is_ref {
            self.is_ref = false;
            self.loaded = OnceCell::new();
        }

        let moved = movement(self);
        if let Err(error) = &moved {
            self.valid = false;
            self.failed = Some(error.clone());
        }
        moved
    }

    /// Moves the internal cursor to the last version of the last key before `key`.
    fn seek_before(&mut self, key: &[u8]) -> Result<()> {
        let newest = Tag::seek(SeqNum::MAX);
        self.iter.seek_for_prev(key, newest)?;
        assert!(!self.iter.valid() || self.iter.key() < key, "no version of a key sorts before its seek tag");
        Ok(())
    }

    /// Moves the internal cursor to the last version of the last key before `self.key`.
    fn seek_before_key(&mut self) -> Result<()> {
        let key = std::mem::take(&mut self.key);
        let result = self.seek_before(&key);
        self.key = key;
        result
    }

    /// Looks for a skip range containing `self.key`, and adds it to the current tombstone run. Called after several
    /// consecutive dead keys.
    #[cold]
    fn enter_skip_range(&mut self, is_forward: bool) -> Option<KeySpan> {
        let span = self.skip_range_around(&self.key)?;
        self.tombstone_run.record_skip(&span, is_forward);
        Some(span)
    }

    /// Returns the skip range containing `key`, if one is valid for this reader.
    fn skip_range_around(&self, key: &[u8]) -> Option<KeySpan> {
        let skip_ranges = self.view.skip_ranges.as_ref()?;
        skip_ranges.hints.around(key, ReadPoint { seq: self.view.seq, time: self.view.time }, skip_ranges.visible_seq)
    }

    /// If the current tombstone run starts in a skip range, jumps over it and [finds](Self::find_forward) the next
    /// entry. Returns false if the cursor did not move.
    ///
    /// The sources hide range-deleted keys from this cursor, so those keys never trigger the usual skip range lookup.
    #[inline]
    fn skip_covered(&mut self, skip: bool) -> Result<bool> {
        if !self.iter.is_covered() {
            return Ok(false);
        }
        self.iter.take_covered_skips();
        let Some(span) = self.skip_range_around(self.tombstone_run.first()) else { return Ok(false) };
        self.tombstone_run.record_skip(&span, true);

        if span.1.is_empty() {
            // Do not seek past the bounds, because out there the sources only skip entries in one direction.
            self.valid = false;
            self.end_forward_run();
        } else {
            self.iter.seek(&span.1, self.view.newest())?;
            self.find_forward(skip)?;
        }
        Ok(true)
    }

    /// Records that `span` has no visible entries, so that later readers can skip it.
    #[cold]
    fn record_skip_range(&self, span: KeySpan) {
        if let Some(skip_ranges) = &self.view.skip_ranges {
            skip_ranges.hints.record_empty(
                span,
                ReadPoint { seq: self.view.seq, time: self.view.time },
                skip_ranges.visible_seq,
            );
        }
    }

    /// Moves forward to the first visible entry, ignoring versions of `self.key` if `skip` is set.
    fn find_forward(&mut self, skip: bool) -> Result<()> {
        self.scan_forward(skip)?;
        self.end_forward_run();
        Ok(())
    }

    /// Ends the tombstone run after a forward move, and records it as a skip range if it was long enough.
    #[inline]
    fn end_forward_run(&mut self) {
        if self.iter.is_covered() {
            self.tombstone_run.add(self.iter.take_covered_skips());
        }
        if let Some(low) = self.tombstone_run.end() {
            let high = if self.valid { self.key().to_vec() } else { self.bounds.high.clone().unwrap_or_default() };
            self.record_skip_range((low, high));
        }
    }

    fn scan_forward(&mut self, mut skip: bool) -> Result<()> {
        self.direction = Direction::Forward;
        self.valid = false;
        let mut skips = 0;
        let mut newer = NewerVersions::default();
        while let Some((key, tag)) = self.iter.peek() {
            if skip && same(key, &self.key) {
                skips += 1;
                // Seek only in the source that has these versions, because the others rarely have more than one. A
                // version with sequence number 0 is the oldest, so a seek might stay on it.
                if knobs::SKIPS_MAX.is_exceeded(skips) && tag.seq() > SeqNum(0) {
                    skips = 0;
                    self.iter.skip_in_child(&self.key, Tag::new(SeqNum(0), ValueKind::Delete))?;
                    continue;
                }
            } else if !self.bounds.contains_below_high(key) {
                return Ok(());
            } else if !self.view.is_visible(tag) {
                // This version is too new for the reader. An older, visible one may follow.
                if newer.has_many_versions(key) {
                    self.iter.seek(&newer.key, Tag::seek(self.view.seq))?;
                    continue;
                }
            } else if tag.kind() == ValueKind::Put {
                self.valid = true;
                return Ok(());
            } else if tag.kind() == ValueKind::PutRef {
                self.valid = true;
                self.is_ref = true;
                return Ok(());
            } else if tag.kind().is_merge() {
                if self.merge_forward()? {
                    return Ok(());
                }
                skip = true;
                skips = 0;
                continue;
            } else if tag.kind() != ValueKind::Delete && self.buffer_if_unexpired() {
                return Ok(());
            } else {
                let key = self.iter.key();
                self.key.clear();
                self.key.extend_from_slice(key);
                skip = true;
                skips = 0;
                if self.tombstone_run.count_dead_key(&self.key, true)
                    && let Some((_, high)) = self.enter_skip_range(true)
                {
                    if high.is_empty() {
                        return Ok(());
                    }
                    self.iter.seek(&high, self.view.newest())?;
                    continue;
                }
            }
            self.iter.next()?;
        }
        Ok(())
    }

    /// Resolves a key whose newest visible version is a merge operand. Returns false, leaving the internal cursor on
    /// the base value, if the base and all operands have expired.
    #[cold]
    fn merge_forward(&mut self) -> Result<bool> {
        self.key.clear();
        self.key.extend_from_slice(self.iter.key());
        self.operands.clear();
        let mut base = None;
        let mut expiry = None;
        while self.iter.valid() && self.iter.key() == self.key.as_slice() {
            let tag = self.iter.tag();
            if !self.view.is_visible(tag) {
                // Skip versions committed after the transaction's snapshot, which sort below its own operand.
            } else if tag.kind().is_merge() {
                self.operands.push(Operand::of(tag, self.iter.value_owned()));
            } else {
                base = self.base()?;
                expiry = self.expiry();
                break;
            }
            self.iter.next()?;
        }

        self.operands.reverse();
        match expiry {
            Some(expired) if base.is_none() => {
                forget_expired(&mut self.operands, expired);
                if self.operands.is_empty() {
                    return Ok(false);
                }
                self.merged_expiry = None;
            }
            _ => {
                self.merged_expiry =
                    expiry.filter(|at| self.operands.iter().all(|operand| operand.expires_with_base(*at)))
            }
        }

        self.direction = Direction::Merged;
        self.merge(base)?;
        Ok(true)
    }

    /// Returns the expiry time of the current entry, if it has one.
    fn expiry(&self) -> Option<u64> {
        match self.iter.tag().kind() {
            ValueKind::PutTtl | ValueKind::PutTtlRef | ValueKind::Expired => {
                ttl::format::decode(self.iter.value()).map(|(expiry, _)| expiry)
            }
            _ => None,
        }
    }

    /// Returns when the current merged value expires, or `None` if any operand outlives the base value.
    pub(in crate::lsm) fn merged_expiry(&self) -> Option<u64> {
        if self.valid { self.merged_expiry } else { None }
    }

    /// Returns when the current entry expires. The cursor must have moved forward to it.
    pub(crate) fn expires_at(&self) -> Option<u64> {
        assert!(self.direction != Direction::Backward, "a backward move does not keep the expiry time");
        if self.direction == Direction::Merged { self.merged_expiry } else { None }
    }

    /// Buffers the current entry, which has a TTL. Returns false instead if it has expired.
    #[cold]
    fn buffer_if_unexpired(&mut self) -> bool {
        let Some(value) = self.live_value() else { return false };
        self.direction = Direction::Merged;
        self.merged_expiry = self.expiry();
        self.value = value;
        self.valid = true;
        self.is_ref = self.iter.tag().kind().is_ref();
        self.key.clear();
        self.key.extend_from_slice(self.iter.key());
        true
    }

    /// Loads the current entry's value for use as a merge base.
    fn base(&self) -> Result<Option<Value>> {
        match self.live_value() {
            Some(reference) if self.iter.tag().kind().is_ref() => self.load_base(&reference).map(Some),
            value => Ok(value),
        }
    }

    /// Reads a merge base from its blob file. Key-only scans skip the read.
    fn load_base(&self, reference: &[u8]) -> Result<Value> {
        if self.view.keys_only {
            return Ok(Value::default());
        }
        self.iter.load(&self.key, reference, self.view.fill_cache)
    }

    /// Returns the current entry's value or blob reference, or `None` if it has no live value.
    fn live_value(&self) -> Option<Value> {
        match self.iter.tag().kind() {
            ValueKind::Put | ValueKind::PutRef => Some(self.iter.value_owned()),
            ValueKind::PutTtl | ValueKind::PutTtlRef => ttl::alive(&self.iter.value_owned(), self.view.time),
            _ => None,
        }
    }

    /// Merges the collected operands onto `base`, and buffers the result.
    #[cold]
    fn merge(&mut self, base: Option<Value>) -> Result<()> {
        let operands: Vec<Value> = self.operands.drain(..).map(|operand| operand.value).collect();
        if !self.view.keys_only {
            self.value = self.view.merger.full(&self.key, base.as_deref(), &operands)?;
        }
        self.valid = true;
        Ok(())
    }

    /// Seeks to the newest visible version of `self.key`, buffers its value, and moves to just before the key. Used for
    /// keys with too many versions to step through. Returns [`Put`](ValueKind::Put) if the key has a value, and
    /// [`Delete`](ValueKind::Delete) otherwise.
    #[cold]
    fn look_up_newest(&mut self) -> Result<ValueKind> {
        self.iter.seek(&self.key, self.view.newest())?;
        if !self.view.is_visible(self.iter.tag()) {
            self.iter.seek(&self.key, Tag::seek(self.view.seq))?;
        }

        assert!(self.iter.key() == self.key.as_slice(), "the key must have a visible version");
        let kind = self.iter.tag().kind();
        let has_value = if kind.is_merge() {
            let has_value = self.merge_forward()?;
            self.direction = Direction::Backward;
            self.valid = false;
            self.is_ref = false;
            has_value
        } else {
            let value = self.live_value();
            let has_value = value.is_some();
            self.value = value.unwrap_or_default();
            self.is_ref = has_value && kind.is_ref();
            has_value
        };
        self.seek_before_key()?;
        Ok(if has_value { ValueKind::Put } else { ValueKind::Delete })
    }

    /// Moves backward to the last key with a visible value, buffers it, and moves to the entry before that key.
    fn find_backward(&mut self) -> Result<()> {
        self.scan_backward()?;
        if let Some(high) = self.tombstone_run.end() {
            let low = if self.valid { [self.key(), b"\0"].concat() } else { self.bounds.low.clone() };
            self.record_skip_range((low, high));
        }
        Ok(())
    }

    fn scan_backward(&mut self) -> Result<()> {
        self.direction = Direction::Backward;
        self.valid = false;
        // What the key's versions resolve to so far: a put, a delete or a merge.
        let mut found = None;
        let mut merge_base = MergeBase::default();
        let mut versions = 0;
        let mut newer = NewerVersions::default();

        while self.iter.valid() {
            if found.is_some() && self.iter.key() != self.key.as_slice() {
                if found != Some(ValueKind::Delete) {
                    break;
                }
                found = None;
                if self.tombstone_run.count_dead_key(&self.key, false)
                    && let Some((low, _)) = self.enter_skip_range(false)
                {
                    self.seek_before(&low)?;
                    continue;
                }
            }

            let key = self.iter.key();
            let tag = self.iter.tag();
            if key < self.bounds.low.as_slice() {
                break;
            }

            if self.view.is_visible(tag) {
                if found.is_none() {
                    self.key.clear();
                    self.key.extend_from_slice(key);
                    versions = 0;
                    merge_base = MergeBase::default();
                }
                versions += 1;
                if knobs::SKIPS_MAX.is_exceeded(versions) {
                    found = Some(self.look_up_newest()?);
                    continue;
                }
                found = Some(self.add_version(found, &mut merge_base));
            } else if newer.has_many_versions(key) {
                if found.is_some() {
                    found = Some(self.look_up_newest()?);
                    continue;
                }
                if !self.view.own {
                    self.seek_before(&newer.key)?;
                    continue;
                }
            }
            self.iter.prev()?;
        }

        if found == Some(ValueKind::Merge) {
            return self.merge_backward(merge_base.exists);
        }
        self.valid = found == Some(ValueKind::Put);
        Ok(())
    }

    /// Applies the current version on top of the key's older versions, which resolved to `found`. Returns what they
    /// resolve to now: a put, a delete or a merge.
    fn add_version(&mut self, found: Option<ValueKind>, merge_base: &mut MergeBase) -> ValueKind {
        let tag = self.iter.tag();
        if tag.kind().is_merge() {
            let operand = Operand::of(tag, self.iter.value_owned());
            if found != Some(ValueKind::Merge) {
                if merge_base.expired.is_some_and(|expired| operand.expires_with_base(expired)) {
                    return ValueKind::Delete;
                }
                self.operands.clear();
                merge_base.exists = found == Some(ValueKind::Put);
            }
            self.operands.push(operand);
            return ValueKind::Merge;
        }

        let value = self.live_value();
        let kind = if value.is_some() { ValueKind::Put } else { ValueKind::Delete };
        self.is_ref = value.is_some() && tag.kind().is_ref();
        merge_base.expired = if value.is_none() { self.expiry() } else { None };
        self.value = value.unwrap_or_default();
        kind
    }

    /// Merges the collected operands, using the buffered value as the base if `has_base` is set.
    #[cold]
    fn merge_backward(&mut self, has_base: bool) -> Result<()> {
        let mut base = if has_base { Some(std::mem::take(&mut self.value)) } else { None };
        if std::mem::take(&mut self.is_ref) {
            base = base.map(|reference| self.load_base(&reference)).transpose()?;
        }
        self.merge(base)
    }
}

#[cfg(test)]
mod tests;
