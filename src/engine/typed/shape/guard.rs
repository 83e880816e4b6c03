//! [`ShapeGuard`]: keeps one value type and the recorded shape of one map consistent.
//!
//! All handles with that type share it. Its lock is never held during I/O or application code, so a simulated thread
//! cannot be suspended with it. The methods that return a new record run under the map's own lock.

use super::encoding::Encoding;
use super::graph::{Miss, ShapeGraph};
use super::merge::Merge;
use super::walker::Walker;
use super::{DEPTH_MAX, EmittedParts, Shape, Trace, TraceLimits};
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::env::{RwLock, StdEnv};
use crate::lsm::Entry;
use crate::typed::MapMismatch;
use crate::typed::fingerprint::{Fingerprint, KnownLayouts};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize, fence};

/// A sample has this many rows from each end of the map, unless they have more data than the limit below.
pub(in crate::typed) const SAMPLE_ROWS: u64 = 256;
const SAMPLE_BYTES_MAX: usize = 1 << 20;
/// A row that cannot be decoded without application code takes several passes, so the sample ends after a few.
const STOPPED_ROWS_MAX: usize = 8;

/// Starts a scan of the rows that the record describes.
pub(in crate::typed) type Rows<'a> = &'a dyn Fn() -> Result<Box<dyn DoubleEndedIterator<Item = Result<Entry>>>>;
/// Reads the record again, because another process writes it.
pub(in crate::typed) type LoadRecord<'a> = &'a dyn Fn() -> Result<RecordedShape>;
/// Serializes the value that is being written once more.
pub(in crate::typed) type Emit<'a> = &'a dyn Fn() -> Option<EmittedParts>;
type Reload = Box<dyn Fn() -> Result<RecordedShape> + Send + Sync>;

pub(in crate::typed) struct RecordedShape {
    pub(in crate::typed) graph: ShapeGraph,
    /// True if the rows may use parts that the graph lacks, because an earlier release or untyped code wrote them.
    pub(in crate::typed) is_partial: bool,
}

pub(crate) struct ShapeGuard {
    map: String,
    pub(in crate::typed) version: u32,
    shape: &'static Shape,
    /// What to do about a type that is refused.
    pub(in crate::typed) remedy: &'static str,
    /// Whether to refuse another layout even if it reads the stored values correctly. Programs without versions are
    /// exempt, because they may convert a map themselves, through one handle for each type.
    is_strict: bool,
    /// True if another process writes the record.
    has_other_writer: bool,
    reload: Option<Reload>,
    state: RwLock<StdEnv, GuardState>,
    /// Set while the type has been compared with every recorded part.
    skips_reads: AtomicBool,
    /// Set while every part of the type is recorded.
    skips_writes: AtomicBool,
    /// Set while the bytes of a new value do not show which parts it has.
    wants_fingerprints: AtomicBool,
    /// Set while the rows have yet to be recorded, because that would have run application code during `open`, or
    /// because a read has met a part that the record lacks.
    is_pending: AtomicBool,
    findings: RwLock<StdEnv, Findings>,
    /// Each write holds a clone until it has been committed or abandoned.
    writes: Arc<()>,
    /// The number of guards that the map has, and the number that it had at the last write of this one.
    guard_count: AtomicUsize,
    guard_count_at_write: AtomicUsize,
}

/// The parts of the values that have been decoded. The size of the type thus bounds the number of undropped copies.
#[derive(Default)]
struct Findings {
    /// All of them, if the type is unchecked.
    traced: ShapeGraph,
    /// Those that contradict an inexact record, by the outcome of [`ShapeGuard::settle`].
    accepted: ShapeGraph,
    rejected: ShapeGraph,
}

#[derive(Default)]
struct GuardState {
    recorded: ShapeGraph,
    /// The parts of the type that are known not to contradict `recorded`.
    checked: ShapeGraph,
    /// Those of some values whose parts are all in `checked`, or in `emitted` if the type is unchecked.
    known_layouts: KnownLayouts,
    /// False if the catalog may lack some of `checked`.
    is_saved: bool,
    /// The parts that unchecked writes have emitted and recorded. They do not show how the type reads.
    emitted: ShapeGraph,
    /// Accept values that have no new parts, for each kind of access. They leave any doubt to the graphs.
    read_walker: Walker,
    write_walker: Walker,
}

/// What a pass over some rows has found.
#[derive(Default)]
struct Survey {
    /// Present if application code must not run.
    guide: Option<ShapeGraph>,
    stopped_rows: usize,
    /// The parts that agree with the record.
    checked: ShapeGraph,
    /// The parts that contradict the record, but read their rows correctly.
    tolerated: ShapeGraph,
    /// True if a row has been left out, or does not decode.
    is_partial: bool,
}

impl ShapeGuard {
    pub(in crate::typed) fn new(map: &str, version: u32, shape: &'static Shape, is_strict: bool) -> ShapeGuard {
        ShapeGuard {
            map: map.into(),
            version,
            shape,
            remedy: "restore the original type, and `migrate` from it to a new version, or use `reset_shape` if the \
                     record is wrong",
            is_strict,
            has_other_writer: false,
            reload: None,
            state: RwLock::<StdEnv, _>::default(),
            skips_reads: AtomicBool::new(false),
            skips_writes: AtomicBool::new(false),
            wants_fingerprints: AtomicBool::new(false),
            is_pending: AtomicBool::new(false),
            findings: RwLock::<StdEnv, _>::default(),
            writes: Arc::default(),
            guard_count: AtomicUsize::new(0),
            guard_count_at_write: AtomicUsize::new(0),
        }
    }

    pub(in crate::typed) fn reloading(self, reload: Reload) -> ShapeGuard {
        ShapeGuard { reload: Some(reload), ..self.with_other_writer() }
    }

    pub(in crate::typed) fn with_other_writer(self) -> ShapeGuard {
        ShapeGuard { has_other_writer: true, ..self }
    }

    pub(in crate::typed) fn is_for(&self, shape: &Shape, version: u32, is_strict: bool) -> bool {
        self.has_type(shape)
            && (self.version, self.is_strict, self.is_unchecked()) == (version, is_strict, shape.is_unchecked)
    }

    #[inline]
    pub(in crate::typed) fn is_unchecked(&self) -> bool {
        self.shape.is_unchecked
    }

    fn has_type(&self, shape: &Shape) -> bool {
        (self.shape.id)() == (shape.id)()
    }

    /// Compares the type with a sample of `sample_rows` from each end. Returns the record if it should change.
    ///
    /// Unless `may_decode`, it keeps out of application code, which may need a lock that the caller holds, or state that
    /// does not exist yet.
    pub(in crate::typed) fn open(
        &self,
        recorded: RecordedShape,
        rows: Rows<'_>,
        guards: &[Arc<ShapeGuard>],
        sample_rows: usize,
        may_decode: bool,
    ) -> Result<Option<ShapeGraph>> {
        let old = &recorded.graph;
        if !may_decode && old.runs_application_code() && !self.is_strict {
            return Ok(self.postpone(recorded));
        }
        let checked = self.state.read().checked.clone();
        let mut survey = Survey { guide: (!may_decode).then(|| old.clone()), checked, ..Survey::default() };

        // One corrupt value must not lock the application out of the others.
        let first = rows().ok().and_then(|mut rows| rows.next()?.ok());
        if old.is_empty()
            && let Some(row) = first
        {
            // A map without a record must not adopt a type that evidently did not write it. A versioned one is refused
            // for that right away, which takes a full decode.
            let guide = if self.is_strict { None } else { survey.guide.as_ref() };
            match self.trace_row(&row, guide) {
                Trace { is_stopped: true, .. } => return Ok(self.postpone(recorded)),
                Trace { is_decoded: true, parts, .. } => survey.checked = survey.checked.union(&parts),
                _ if self.is_strict => return Err(self.refusal("its first value does not decode")),
                _ => return Ok(None),
            }
            survey.guide = (!may_decode).then(|| survey.checked.clone());
        }

        // A dispute is settled row by row.
        let sample_rows = if old.is_disputed { 0 } else { sample_rows };
        let mut misses_rows = false;
        for is_reversed in [false, true] {
            if !survey.checked.is_complete() {
                misses_rows = self.sample(old, rows, is_reversed, sample_rows, &mut survey)?;
            }
        }

        survey.is_partial = true;
        // A type that contradicts the record replaces it, unless it would misread some row.
        if !survey.tolerated.is_empty() {
            if self.block_other_types(guards) {
                return Ok(self.postpone(recorded));
            }
            if survey.stopped_rows == 0 {
                survey = self.scan(old, rows, survey)?;
            }
        }
        if survey.stopped_rows > 0 {
            return Ok(self.postpone(recorded));
        }

        let mut new = survey.record(old);
        new.is_sampled |= recorded.is_partial && misses_rows && survey.is_partial && !survey.checked.is_complete();
        let has_changed = new.encode() != old.encode();
        self.set_state(new.clone(), survey.checked, !has_changed);
        Ok(has_changed.then_some(new))
    }

    /// Leaves the comparison to the reads and writes. Returns no new record.
    pub(in crate::typed) fn postpone(&self, recorded: RecordedShape) -> Option<ShapeGraph> {
        self.is_pending.store(recorded.is_partial && !self.has_other_writer, Release);
        self.set_state(recorded.graph, ShapeGraph::default(), true);
        None
    }

    /// Returns true if the first read or write has to call [`open`](Self::open) again, to record the rows.
    #[inline]
    pub(in crate::typed) fn is_pending(&self) -> bool {
        self.is_pending.load(Acquire)
    }

    /// Like [`is_pending`](Self::is_pending), but only once.
    pub(in crate::typed) fn take_pending(&self) -> bool {
        self.is_pending.swap(false, AcqRel)
    }

    /// Adds the rows at one end of the map to `survey`. Returns true if others might add more.
    fn sample(
        &self,
        recorded: &ShapeGraph,
        rows: Rows<'_>,
        is_reversed: bool,
        rows_max: usize,
        survey: &mut Survey,
    ) -> Result<bool> {
        let Ok(mut rows) = rows() else { return Ok(true) };
        let mut bytes = 0;
        for (at, row) in std::iter::from_fn(|| if is_reversed { rows.next_back() } else { rows.next() }).enumerate() {
            let Ok(row) = row else { return Ok(true) };
            bytes += row.value.len();
            if at == rows_max || bytes > SAMPLE_BYTES_MAX.max(row.value.len()) {
                return Ok(true);
            }
            if !self.examine(recorded, &row, survey)? {
                break;
            }
        }
        Ok(false)
    }

    /// Adds every row to `survey`.
    fn scan(&self, recorded: &ShapeGraph, rows: Rows<'_>, mut survey: Survey) -> Result<Survey> {
        survey.is_partial = false;
        for row in rows()? {
            if !self.examine(recorded, &row?, &mut survey)? {
                break;
            }
        }
        Ok(survey)
    }

    /// Adds a row to `survey`, and fails if it rules the type out. Returns false if no other row can add anything.
    fn examine(&self, recorded: &ShapeGraph, row: &Entry, survey: &mut Survey) -> Result<bool> {
        if !survey.checked.may_vary() && survey.checked.covers(&row.value) {
            return Ok(!survey.checked.is_complete());
        }

        let Trace { parts, is_decoded, is_stopped, .. } = self.trace_row(row, survey.guide.as_ref());
        survey.stopped_rows += usize::from(is_stopped);
        survey.is_partial |= !is_decoded;
        let checked = survey.checked.union(&parts);
        self.settle(recorded, &checked, &row.value, true);
        let recorded = &self.expected(recorded, &checked);
        let merge = Merge::of(recorded, &checked);
        match &merge.conflict {
            Some(conflict) if self.is_strict || is_decoded && misreads(recorded, &parts, &merge, &row.value) => {
                return Err(self.refusal(conflict));
            }
            _ if !is_decoded => {}
            Some(_) => survey.tolerated = survey.tolerated.union(&parts),
            None => survey.checked = checked.clone(),
        }
        Ok(!survey.checked.is_complete() && survey.stopped_rows < STOPPED_ROWS_MAX)
    }

    /// Returns the parts that `value` uses, or more of them if that saves a copy that could not be dropped.
    fn trace(&self, value: &[u8], guide: Option<&ShapeGraph>) -> Result<Trace, String> {
        let limits = TraceLimits { guide, ..TraceLimits::DEFAULT };
        if !self.is_unchecked() {
            return self.decode(value, limits);
        }
        let findings = self.findings.read();
        if findings.traced.may_cover(value) {
            return Ok(Trace { parts: findings.traced.clone(), is_decoded: true, ..Trace::default() });
        }
        drop(findings);

        let trace = self.decode(value, limits)?;
        if trace.is_decoded {
            let mut findings = self.findings.write();
            findings.traced = findings.traced.union(&trace.parts);
        }
        Ok(trace)
    }

    fn decode(&self, value: &[u8], limits: TraceLimits<'_>) -> Result<Trace, String> {
        let trace = (self.shape.trace)(value, limits);
        // The levels of a recursive type are alike, so the deep ones seldom add anything.
        if trace.is_too_deep && trace.is_decoded && !self.state.read().checked.union(&trace.parts).covers(value) {
            return self.shape.trace_deep(value, limits).map_err(|cause| {
                format!(
                    "cannot check the shape of a value of map {:?} with more than {DEPTH_MAX} levels: {cause}",
                    self.map
                )
            });
        }
        Ok(trace)
    }

    /// If `parts` contradict an inexact record, finds out whether the type has really changed.
    ///
    /// It has not if only the inside of a handwritten visitor differs, which may choose its layout by the data, or if
    /// the record agrees with one of the two ways in which the type reads and writes `value`. Nor has it if a stored
    /// value does not fit what was emitted, which shows that `Serialize` chooses its layout by the data.
    fn settle(&self, recorded: &ShapeGraph, parts: &ShapeGraph, value: &[u8], is_stored: bool) {
        if !recorded.is_inexact()
            || !self.expected(recorded, parts).conflicts_with(parts)
            || self.findings.read().rejected.may_cover(value)
        {
            return;
        }
        let decode = |is_lenient| self.decode(value, TraceLimits { is_lenient, ..TraceLimits::DEFAULT });
        let traces = catch_panic("a serde implementation", || decode(false).ok().zip(decode(true).ok()));
        let Ok(Some((exact, lenient))) = traces else { return };

        let has_varied = is_stored && recorded.is_emitted && recorded.encodings(value).1 == Err(Miss::Invalid);
        let agrees = |parts: &ShapeGraph| !layouts_to_match(recorded, parts).conflicts_with(parts);
        let is_accepted =
            has_varied && exact.is_decoded || agrees(&lenient.parts) || agrees(&exact.parts.union(&lenient.emitted));
        let mut findings = self.findings.write();
        if is_accepted {
            findings.accepted = findings.accepted.union(&exact.parts);
        } else if exact.is_decoded {
            findings.rejected = findings.rejected.union(&exact.parts);
        }
    }

    /// Returns the graph that `parts` must not contradict.
    fn expected(&self, recorded: &ShapeGraph, parts: &ShapeGraph) -> ShapeGraph {
        layouts_to_match(recorded, parts).union(&self.findings.read().accepted)
    }

    /// The application has not asked for this row, so a panic only means that it does not decode.
    fn trace_row(&self, row: &Entry, guide: Option<&ShapeGraph>) -> Trace {
        catch_panic("a `Deserialize` implementation", || self.trace(&row.value, guide).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Fails with the difference if the type would take the stored `value` for something else.
    #[inline]
    pub(in crate::typed) fn check_read(
        &self,
        value: &[u8],
        load: Option<LoadRecord<'_>>,
    ) -> Result<Result<(), String>> {
        if self.skips_reads.load(Acquire) || self.state.read().read_walker.accepts(value) {
            return Ok(Ok(()));
        }
        self.check_new_read(value, load.or(self.reload.as_deref().map(|reload| reload as _)))
    }

    #[cold]
    fn check_new_read(&self, value: &[u8], load: Option<LoadRecord<'_>>) -> Result<Result<(), String>> {
        if self.state.read().checked.covers(value) {
            return Ok(Ok(()));
        }
        let parts = self.new_parts(value, None, |_| true).map_err(|message| Error::new(ErrorKind::Decode, message))?;
        let Some(parts) = parts else { return Ok(Ok(())) };
        let reloaded = load.map(|load| load()).transpose()?;
        if let Some(RecordedShape { graph, .. }) = reloaded {
            self.state.write().recorded = graph;
        }
        let recorded = self.state.read().recorded.clone();
        self.settle(&recorded, &parts, value, true);

        let mut state = self.state.write();
        let checked = state.checked.union(&parts);
        let recorded = self.expected(&state.recorded, &checked);
        let merge = Merge::of(&recorded, &checked);
        if let Some(conflict) = &merge.conflict {
            let is_refused = self.is_strict && !recorded.is_disputed || misreads(&recorded, &parts, &merge, value);
            return Ok(if is_refused { Err(conflict.clone()) } else { Ok(()) });
        }

        // The other writer may not have committed the record yet.
        if self.has_other_writer || Merge::of(&state.recorded, &checked).has_changed() {
            state.is_saved = false;
            self.is_pending.fetch_or(state.recorded.is_inexact() && !self.has_other_writer, Release);
        }
        state.checked = checked;
        self.update_shortcuts(&mut state);
        Ok(Ok(()))
    }

    /// Returns the parts of `value`, unless it does not decode, or all of them are checked in a state that `suffices`.
    fn new_parts(
        &self,
        value: &[u8],
        fingerprint: Option<Fingerprint>,
        suffices: fn(&GuardState) -> bool,
    ) -> Result<Option<ShapeGraph>, String> {
        let is_needed = fingerprint.is_none() && self.wants_fingerprints() && !self.is_unchecked();
        let fingerprint = if is_needed { (self.shape.fingerprint)(value) } else { fingerprint };
        if let Some(fingerprint) = &fingerprint {
            let state = self.state.read();
            if suffices(&state) && state.known_layouts.cover(fingerprint) {
                return Ok(None);
            }
        }

        let Trace { parts, is_decoded: true, .. } = self.trace(value, None)? else { return Ok(None) };
        let is_new = |state: &GuardState| !suffices(state) || Merge::of(&state.checked, &parts).has_changed();
        let Some(fingerprint) = fingerprint else { return Ok(is_new(&self.state.read()).then_some(parts)) };
        let mut state = self.state.write();
        if is_new(&state) {
            return Ok(Some(parts));
        }
        state.known_layouts.add(&fingerprint);
        Ok(None)
    }

    /// Announces a write, before the call to [`unrecorded`](Self::unrecorded). Keep the result until it is visible.
    #[inline]
    pub(in crate::typed) fn begin_write(&self) -> Arc<()> {
        let guard_count = self.guard_count.load(Acquire);
        if self.guard_count_at_write.load(Acquire) < guard_count {
            self.guard_count_at_write.fetch_max(guard_count, Release);
        }

        let write = Arc::clone(&self.writes);
        fence(SeqCst);
        write
    }

    pub(in crate::typed) fn set_guard_count(&self, count: usize) {
        self.guard_count.store(count, Release);
    }

    /// Returns true if another type has written since this one was opened, and neither has a version. The application
    /// then tells their rows apart itself. `guards` are in the order in which they have opened the map.
    fn is_shared(&self, guards: &[Arc<ShapeGuard>]) -> bool {
        let earlier_guards = guards.iter().take_while(|guard| !std::ptr::eq(&***guard, self)).count();
        let mut others = guards.iter().filter(|other| !other.has_type(self.shape) && !other.is_strict);
        !self.is_strict && others.any(|other| other.guard_count_at_write.load(Acquire) > earlier_guards)
    }

    /// Makes the later writes of other types wait for the map's lock. Returns true if an earlier one is in progress,
    /// whose row a scan would miss.
    fn block_other_types(&self, guards: &[Arc<ShapeGuard>]) -> bool {
        let mut is_writing = false;
        for other in guards.iter().filter(|other| !other.has_type(self.shape)) {
            let mut state = other.state.write();
            state.is_saved = false;
            state.emitted = ShapeGraph::default();
            state.known_layouts = KnownLayouts::default();
            other.update_shortcuts(&mut state);
            // Either that write finds the flags cleared, or this finds its clone.
            fence(SeqCst);
            is_writing |= Arc::strong_count(&other.writes) > 1;
        }
        fence(Acquire);
        is_writing
    }

    #[inline]
    pub(in crate::typed) fn wants_fingerprints(&self) -> bool {
        self.wants_fingerprints.load(Acquire)
    }

    /// Returns the parts of a new `value`, unless they are known to be recorded.
    #[inline]
    pub(in crate::typed) fn unrecorded(
        &self,
        value: &[u8],
        fingerprint: Option<Fingerprint>,
        emit: Emit<'_>,
    ) -> Result<Option<ShapeGraph>> {
        if self.skips_writes.load(Acquire) || fingerprint.is_none() && self.state.read().write_walker.accepts(value) {
            Ok(None)
        } else if self.is_unchecked() {
            Ok(self.emit_unrecorded(value, fingerprint, emit))
        } else {
            self.trace_unrecorded(value, fingerprint)
        }
    }

    fn emit_unrecorded(&self, value: &[u8], fingerprint: Option<Fingerprint>, emit: Emit<'_>) -> Option<ShapeGraph> {
        let is_known = match &fingerprint {
            Some(fingerprint) => self.state.read().known_layouts.cover(fingerprint),
            None => self.state.read().emitted.may_cover(value),
        };
        if is_known {
            return None;
        }

        // The value has been encoded, so the write does not depend on whether it can be serialized twice.
        let EmittedParts(parts) = catch_panic("a `Serialize` implementation", emit).ok()??;
        let mut state = self.state.write();
        if let (Some(fingerprint), false) = (&fingerprint, Merge::of(&state.emitted, &parts).has_changed()) {
            state.known_layouts.add(fingerprint);
            return None;
        }
        Some(parts)
    }

    fn trace_unrecorded(&self, value: &[u8], fingerprint: Option<Fingerprint>) -> Result<Option<ShapeGraph>> {
        let state = self.state.read();
        if state.is_saved && !state.checked.may_vary() && state.checked.covers(value) {
            return Ok(None);
        }
        drop(state);

        let parts = self.new_parts(value, fingerprint, |state| state.is_saved);
        let Some(parts) = parts.map_err(|message| Error::new(ErrorKind::InvalidArgument, message))? else {
            return Ok(None);
        };
        let recorded = self.state.read().recorded.clone();
        self.settle(&recorded, &parts, value, false);
        Ok(Some(parts))
    }

    /// Adds `parts` to the record, passes that to `save` if it has changed, and tells the other `guards`.
    pub(in crate::typed) fn record(
        &self,
        parts: &ShapeGraph,
        RecordedShape { graph: recorded, is_partial }: &RecordedShape,
        rows: Rows<'_>,
        guards: &[Arc<ShapeGuard>],
        save: &dyn Fn(&ShapeGraph) -> Result<()>,
    ) -> Result<()> {
        let state = self.state.read();
        let (checked, emitted) = match parts.is_emitted {
            true => (state.checked.clone(), state.emitted.union(parts)),
            false => (state.checked.union(parts), state.emitted.clone()),
        };
        drop(state);

        let mut new = if parts.is_emitted {
            // Only decoding could tell a changed type from one that has several layouts, so that is left to the reads.
            let is_disputed = recorded.is_disputed || recorded.conflicts_with(&emitted);
            ShapeGraph { is_disputed, ..recorded.union(&emitted) }
        } else {
            self.admit(&checked, recorded, rows, guards)?
        };
        if new.encode() != recorded.encode() {
            new.is_sampled |= *is_partial && (!recorded.is_empty() || self.is_pending());
            save(&new)?;
        }

        for other in guards.iter().filter(|other| !std::ptr::eq(&***other, self)) {
            other.reset(&new);
        }
        let mut state = self.state.write();
        let known_layouts = std::mem::take(&mut state.known_layouts);
        let is_saved = !parts.is_emitted;
        *state = GuardState { recorded: new, checked, known_layouts, is_saved, emitted, ..GuardState::default() };
        self.update_shortcuts(&mut state);
        Ok(())
    }

    /// Returns a record that has the `checked` parts. Fails if they would misread a row of another type.
    fn admit(
        &self,
        checked: &ShapeGraph,
        recorded: &ShapeGraph,
        rows: Rows<'_>,
        guards: &[Arc<ShapeGuard>],
    ) -> Result<ShapeGraph> {
        let expected = self.expected(recorded, checked);
        let merge = Merge::of(&expected, checked);
        let conflict = match &merge.conflict {
            Some(conflict) if !self.is_shared(guards) => conflict,
            _ => return Ok(recorded.union(checked)),
        };

        // A strict guard scans the rows only to find out whether its own type has written the other layout.
        let may_be_own =
            (checked.may_vary() || merge.splits_group()) && guards.iter().all(|guard| guard.has_type(self.shape));
        if self.is_strict && !may_be_own {
            return Err(self.refusal(conflict));
        }
        let misses_rows = self.block_other_types(guards);
        let mut survey = self.scan(recorded, rows, Survey::default())?;
        survey.is_partial |= misses_rows;
        Ok(survey.record(recorded).union(checked))
    }

    /// Starts over, because another type has changed the record.
    pub(in crate::typed) fn reset(&self, recorded: &ShapeGraph) {
        let mut state = self.state.write();
        if state.recorded != *recorded {
            *state = GuardState { recorded: recorded.clone(), ..GuardState::default() };
            let mut findings = self.findings.write();
            (findings.accepted, findings.rejected) = Default::default();
            self.update_shortcuts(&mut state);
        }
    }

    fn set_state(&self, recorded: ShapeGraph, checked: ShapeGraph, is_saved: bool) {
        let mut state = self.state.write();
        *state = GuardState { recorded, checked, is_saved, ..GuardState::default() };
        self.update_shortcuts(&mut state);
    }

    fn update_shortcuts(&self, state: &mut GuardState) {
        let GuardState { recorded, checked, is_saved, emitted, read_walker, write_walker, .. } = state;
        let walker_if = |is_exact: bool| if is_exact { Walker::new(checked) } else { Walker::default() };
        *read_walker = walker_if(!checked.is_ambiguous());
        *write_walker = match self.is_unchecked() {
            true => Walker::new(emitted),
            false => walker_if(*is_saved && !checked.may_vary() && !checked.is_ambiguous()),
        };

        let may_vary = if self.is_unchecked() { emitted.is_ambiguous() } else { checked.may_vary() };
        self.wants_fingerprints.store(may_vary, Release);

        let has_all_recorded = !self.has_other_writer && !Merge::of(checked, recorded).adds_layouts;
        // Reads extend a sampled record, unless that would take a trace of each value.
        let seeks_parts = recorded.is_sampled && !checked.is_ambiguous();
        self.skips_reads.store(checked.is_complete() || has_all_recorded && !seeks_parts, Release);
        self.skips_writes.store(checked.is_complete() && *is_saved || emitted.is_complete(), Release);
    }

    fn refusal(&self, difference: &str) -> Error {
        let ShapeGuard { map, version, remedy, .. } = self;
        let what =
            format!("version {version} of map {map:?} is recorded with another value type: {difference}; {remedy}");
        Error::mismatch(MapMismatch::Types, what)
    }
}

impl Survey {
    /// Returns the record that describes the rows. If the type has read them all, the old one is no longer needed.
    fn record(&self, old: &ShapeGraph) -> ShapeGraph {
        let found = self.checked.union(&self.tolerated);
        if self.is_partial { old.union(&found) } else { found }
    }
}

/// Returns the layouts of which a reader with `parts` must have one for each variant.
fn layouts_to_match(recorded: &ShapeGraph, parts: &ShapeGraph) -> ShapeGraph {
    if recorded.is_disputed { recorded.rivals_of(parts) } else { recorded.clone() }
}

/// Returns true if a type that contradicts the record, and reads `value` as `parts`, sees other data than was written.
fn misreads(recorded: &ShapeGraph, parts: &ShapeGraph, merge: &Merge<'_>, value: &[u8]) -> bool {
    match (recorded.encodings(value), parts.clone().without_gaps().encodings(value)) {
        // Something that does not keep the record has written the value as another type.
        ((_, Err(Miss::Invalid | Miss::EndsEarly)), _) => false,
        ((old, Ok(())), (new, Ok(()) | Err(Miss::EndsEarly))) => {
            merge.is_reordered || !Encoding::agree(value, &old, &new, true)
        }
        _ => true,
    }
}
