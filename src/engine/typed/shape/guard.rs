//! [`ShapeGuard`]: keeps one value type and the recorded shape of one map consistent.
//!
//! All handles with that type share it. Its lock is never held during I/O or application code, so a simulated thread
//! cannot be suspended with it. The methods that return a new record run under the map's own lock.

use super::encoding::Encoding;
use super::graph::{Miss, ShapeGraph};
use super::merge::Merge;
use super::{DEPTH_MAX, Shape, Trace, TraceLimits};
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::env::{RwLock, StdEnv};
use crate::lsm::{DbIterator, Entry};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::sync::atomic::{AtomicBool, fence};

/// A sample has this many rows from each end of the map, unless they have more data than the limit below.
pub(in crate::typed) const SAMPLE_ROWS: u64 = 256;
const SAMPLE_BYTES_MAX: usize = 1 << 20;
/// A row that cannot be decoded without application code takes several passes, so the sample ends after a few.
const STOPPED_ROWS_MAX: usize = 8;

/// A guard that may not drop its copies decodes only values with new parts once it has kept this much. Each copy counts
/// as at least 1 KiB.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// Starts a scan of the rows that the record describes.
pub(in crate::typed) type Rows<'a> = &'a dyn Fn() -> Result<DbIterator>;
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
    /// Whether to refuse another layout even if it reads the stored values correctly. Programs without versions are
    /// exempt, because they may convert a map themselves, through one handle for each type.
    is_strict: bool,
    /// Present if another process writes the record.
    reload: Option<Reload>,
    state: RwLock<StdEnv, GuardState>,
    /// Set while the type has been compared with every recorded part.
    skips_reads: AtomicBool,
    /// Set while every part of the type is recorded.
    skips_writes: AtomicBool,
    /// Set while the rows have yet to be recorded, because that would have run application code during `open`.
    is_pending: AtomicBool,
    kept: RwLock<StdEnv, KeptCopies>,
    /// Each write holds a clone until it has been committed or abandoned.
    writes: Arc<()>,
}

#[derive(Default)]
struct KeptCopies {
    bytes: usize,
    /// The parts that they use.
    parts: ShapeGraph,
}

#[derive(Default)]
struct GuardState {
    recorded: ShapeGraph,
    /// The parts of the type that are known not to contradict `recorded`.
    checked: ShapeGraph,
    /// False if the catalog may lack some of `checked`.
    is_saved: bool,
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
            is_strict,
            reload: None,
            state: RwLock::<StdEnv, _>::default(),
            skips_reads: AtomicBool::new(false),
            skips_writes: AtomicBool::new(false),
            is_pending: AtomicBool::new(false),
            kept: RwLock::<StdEnv, _>::default(),
            writes: Arc::default(),
        }
    }

    pub(in crate::typed) fn reloading(self, reload: Reload) -> ShapeGuard {
        ShapeGuard { reload: Some(reload), ..self }
    }

    pub(in crate::typed) fn is_for(&self, shape: &Shape, version: u32, is_strict: bool) -> bool {
        self.has_type(shape)
            && (self.version, self.is_strict, self.shape.keeps_copies) == (version, is_strict, shape.keeps_copies)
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
        let needs_guide = !may_decode && (old.is_empty() || old.runs_application_code());
        let mut survey = Survey { guide: needs_guide.then(|| old.clone()), ..Survey::default() };

        // One corrupt value must not lock the application out of the others.
        let first = rows().ok().and_then(|mut rows| rows.next()?.ok());
        if let Some(row) = first.filter(|_| old.is_empty()) {
            // A map without a record must not adopt a type that evidently did not write it. A versioned one is refused
            // for that right away, which takes a full decode.
            match self.trace_row(&row, survey.guide.as_ref().filter(|_| !self.is_strict)) {
                Trace { is_stopped: true, .. } => return Ok(self.postpone(recorded)),
                Trace { is_decoded: true, parts, .. } => survey.checked = parts,
                _ if self.is_strict => return Err(self.refusal("its first value does not decode")),
                _ => return Ok(None),
            }
            survey.guide = needs_guide.then(|| survey.checked.clone());
        }

        for is_reversed in [false, true] {
            if survey.checked.is_complete() {
                break;
            }
            let Ok(mut rows) = rows() else { break };
            let mut bytes = 0;
            let mut next = || if is_reversed { rows.next_back() } else { rows.next() };
            for row in std::iter::from_fn(|| next()?.ok()).take(sample_rows) {
                bytes += row.value.len();
                if bytes > SAMPLE_BYTES_MAX.max(row.value.len()) || !self.examine(old, &row, &mut survey)? {
                    break;
                }
            }
        }

        survey.is_partial = true;
        let must_finish = !survey.tolerated.is_empty();
        if must_finish && self.block_other_types(guards) {
            return Ok(self.postpone(recorded));
        }
        if survey.stopped_rows == 0 && (must_finish || recorded.is_partial && self.reload.is_none()) {
            survey = self.scan(old, rows, must_finish, survey)?;
        }
        if survey.stopped_rows > 0 {
            return Ok(self.postpone(recorded));
        }

        let new = survey.record(old);
        let has_changed = new.encode() != old.encode();
        self.set_state(GuardState { recorded: new.clone(), checked: survey.checked, is_saved: !has_changed });
        Ok(has_changed.then_some(new))
    }

    /// Leaves the comparison to the reads and writes. Returns no new record.
    pub(in crate::typed) fn postpone(&self, recorded: RecordedShape) -> Option<ShapeGraph> {
        self.is_pending.store(recorded.is_partial && self.reload.is_none(), Release);
        self.set_state(GuardState { recorded: recorded.graph, checked: ShapeGraph::default(), is_saved: true });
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

    /// Adds every row to `survey`. Unless `must_finish`, a read error only ends the scan.
    fn scan(&self, recorded: &ShapeGraph, rows: Rows<'_>, must_finish: bool, mut survey: Survey) -> Result<Survey> {
        survey.is_partial = false;
        let mut rows = match rows() {
            Err(_) if !must_finish => return Ok(Survey { is_partial: true, ..survey }),
            rows => rows?.without_caching(),
        };
        loop {
            match rows.next() {
                Some(Ok(row)) if self.examine(recorded, &row, &mut survey)? => {}
                Some(Err(error)) if must_finish => return Err(error),
                Some(Err(_)) => return Ok(Survey { is_partial: true, ..survey }),
                _ => return Ok(survey),
            }
        }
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

    /// Returns the parts that `value` uses, or more of them once the guard is out of copies.
    fn trace(&self, value: &[u8], guide: Option<&ShapeGraph>) -> Result<Trace, String> {
        if !self.shape.keeps_copies {
            return self.decode(value, guide);
        }
        let kept = self.kept.read();
        if kept.bytes >= KEPT_BYTES_MAX && kept.parts.may_cover(value) {
            return Ok(Trace { parts: kept.parts.clone(), is_decoded: true, ..Trace::default() });
        }
        drop(kept);

        let trace = self.decode(value, guide)?;
        if trace.is_decoded {
            let mut kept = self.kept.write();
            *kept = KeptCopies { bytes: kept.bytes + value.len().max(1 << 10), parts: kept.parts.union(&trace.parts) };
        }
        Ok(trace)
    }

    fn decode(&self, value: &[u8], guide: Option<&ShapeGraph>) -> Result<Trace, String> {
        let trace = (self.shape.trace)(value, TraceLimits { guide, depth_max: DEPTH_MAX });
        // The levels of a recursive type are alike, so the deep ones seldom add anything.
        if trace.is_too_deep && trace.is_decoded && !self.state.read().checked.union(&trace.parts).covers(value) {
            return self.shape.trace_deep(value).map_err(|cause| {
                format!(
                    "cannot check the shape of a value of map {:?} with more than {DEPTH_MAX} levels: {cause}",
                    self.map
                )
            });
        }
        Ok(trace)
    }

    /// The application has not asked for this row, so a panic only means that it does not decode.
    fn trace_row(&self, row: &Entry, guide: Option<&ShapeGraph>) -> Trace {
        catch_panic("a `Deserialize` implementation", || self.trace(&row.value, guide).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Fails with the difference if the type would take the stored `value` for something else.
    #[inline]
    pub(in crate::typed) fn check_read(&self, value: &[u8]) -> Result<Result<(), String>> {
        if self.skips_reads.load(Acquire) || self.state.read().checked.covers(value) {
            return Ok(Ok(()));
        }
        self.check_new_read(value)
    }

    #[cold]
    fn check_new_read(&self, value: &[u8]) -> Result<Result<(), String>> {
        let trace = self.trace(value, None).map_err(|message| Error::new(ErrorKind::Decode, message))?;
        let Trace { parts, is_decoded: true, .. } = trace else { return Ok(Ok(())) };
        if !Merge::of(&self.state.read().checked, &parts).has_changed() {
            return Ok(Ok(()));
        }
        let reloaded = self.reload.as_ref().map(|reload| reload()).transpose()?;

        let mut state = self.state.write();
        if let Some(RecordedShape { graph, .. }) = reloaded {
            state.recorded = graph;
        }
        let checked = state.checked.union(&parts);
        let merge = Merge::of(&state.recorded, &checked);
        if let Some(conflict) = &merge.conflict {
            let is_refused = self.is_strict || misreads(&state.recorded, &parts, &merge, value);
            return Ok(if is_refused { Err(conflict.clone()) } else { Ok(()) });
        }

        let is_saved = state.is_saved && !merge.has_changed();
        (state.checked, state.is_saved) = (checked, is_saved);
        self.update_flags(&state);
        Ok(Ok(()))
    }

    /// Announces a write, before the call to [`unrecorded`](Self::unrecorded). Keep the result until it is visible.
    #[inline]
    pub(in crate::typed) fn begin_write(&self) -> Arc<()> {
        let write = Arc::clone(&self.writes);
        fence(SeqCst);
        write
    }

    /// Makes the later writes of other types wait for the map's lock. Returns true if an earlier one is in progress,
    /// whose row a scan would miss.
    fn block_other_types(&self, guards: &[Arc<ShapeGuard>]) -> bool {
        let mut is_writing = false;
        for other in guards.iter().filter(|other| !other.has_type(self.shape)) {
            let mut state = other.state.write();
            state.is_saved = false;
            other.update_flags(&state);
            // Either that write finds the flags cleared, or this finds its clone.
            fence(SeqCst);
            is_writing |= Arc::strong_count(&other.writes) > 1;
        }
        fence(Acquire);
        is_writing
    }

    /// Returns the parts of a new `value`, unless they are known to be recorded.
    #[inline]
    pub(in crate::typed) fn unrecorded(&self, value: &[u8]) -> Result<Option<ShapeGraph>> {
        if self.skips_writes.load(Acquire) { Ok(None) } else { self.find_unrecorded(value) }
    }

    fn find_unrecorded(&self, value: &[u8]) -> Result<Option<ShapeGraph>> {
        let state = self.state.read();
        let trusts_walk = !state.checked.may_vary() || self.kept.read().bytes >= KEPT_BYTES_MAX;
        if state.is_saved && trusts_walk && state.checked.covers(value) {
            return Ok(None);
        }
        drop(state);

        // Only `Unchecked` writes a value that does not decode.
        let trace = self.trace(value, None).map_err(|message| Error::new(ErrorKind::InvalidArgument, message))?;
        let Trace { parts, is_decoded: true, .. } = trace else { return Ok(None) };
        let state = self.state.read();
        Ok((!state.is_saved || Merge::of(&state.checked, &parts).has_changed()).then_some(parts))
    }

    /// Adds the `parts` of `value` to the record, passes that to `save` if it has changed, and tells the other `guards`.
    pub(in crate::typed) fn record(
        &self,
        value: &[u8],
        parts: &ShapeGraph,
        RecordedShape { graph: recorded, is_partial }: &RecordedShape,
        rows: Rows<'_>,
        guards: &[Arc<ShapeGuard>],
        save: &dyn Fn(&ShapeGraph) -> Result<()>,
    ) -> Result<()> {
        let checked = self.state.read().checked.union(parts);
        let merge = Merge::of(recorded, &checked);
        // A strict guard scans the rows only to find out whether its own type has written the other layout.
        let may_be_own = checked.may_vary() && guards.iter().all(|guard| guard.has_type(self.shape));
        let new = match &merge.conflict {
            Some(conflict) if self.is_strict && !may_be_own => return Err(self.refusal(conflict)),
            None if !(*is_partial && checked.may_vary()) => merge.graph.into_owned(),
            conflict => {
                let misses_rows = self.block_other_types(guards);
                if let Some(conflict) = conflict.as_ref().filter(|_| misses_rows && recorded.resembles(value)) {
                    return Err(Error::invalid_argument(format_args!(
                        "map {:?} is being written with another value type, which would misread this value: \
                         {conflict}; use one type at a time, or `migrate` the map",
                        self.map
                    )));
                }
                let mut survey = self.scan(recorded, rows, true, Survey::default())?;
                survey.is_partial |= misses_rows;
                survey.record(recorded).union(&checked)
            }
        };
        if new.encode() != recorded.encode() {
            save(&new)?;
        }

        for other in guards.iter().filter(|other| !std::ptr::eq(&***other, self)) {
            other.reset(&new);
        }
        self.set_state(GuardState { recorded: new, checked, is_saved: true });
        Ok(())
    }

    /// Starts over, because another type has changed the record.
    pub(in crate::typed) fn reset(&self, recorded: &ShapeGraph) {
        let mut state = self.state.write();
        if state.recorded != *recorded {
            *state = GuardState { recorded: recorded.clone(), ..GuardState::default() };
            self.update_flags(&state);
        }
    }

    fn set_state(&self, new: GuardState) {
        let mut state = self.state.write();
        *state = new;
        self.update_flags(&state);
    }

    fn update_flags(&self, state: &GuardState) {
        let GuardState { recorded, checked, is_saved } = state;
        let has_all_recorded = self.reload.is_none() && !Merge::of(checked, recorded).adds_layouts;
        self.skips_reads.store(checked.is_complete() || has_all_recorded, Release);
        self.skips_writes.store(checked.is_complete() && *is_saved, Release);
    }

    fn refusal(&self, difference: &str) -> Error {
        Error::invalid_argument(format_args!(
            "version {} of map {:?} is recorded with another value type: {difference}; restore the original type, and \
             `migrate` from it to a new version, or use `reset_shape` if the record is wrong",
            self.version, self.map
        ))
    }
}

impl Survey {
    /// Returns the record that describes the rows. If the type has read them all, the old one is no longer needed.
    fn record(&self, old: &ShapeGraph) -> ShapeGraph {
        let found = self.checked.union(&self.tolerated);
        if self.is_partial { old.union(&found) } else { found }
    }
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
