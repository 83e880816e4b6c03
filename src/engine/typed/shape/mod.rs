//! The structure of `Postcard` values, which the catalog records because the values do not describe it.
//!
//! Only real values are [traced](trace), because `Deserialize` is application code, and every way to stop it early can
//! harm it: it may unwrap an error, hold a lock during unwinding, or keep invented data. A [`ShapeGraph`] therefore
//! holds just the parts of a type that values have used, such as an option that was `Some`, and grows with them.
//!
//! A map's [`ShapeGuard`] records each new part before the first row that uses it is written. It compares the type with
//! the record on a sample of rows when the map is opened, and on any other part when a row that uses it is first read.
//!
//! The caller of `open` may hold a lock that application code needs, so the sample goes around such code, and an
//! unversioned map that is known to have some has no sample. Recording the rows of an earlier release then waits for
//! the first read or write. An `Unchecked` write must not run `Deserialize` either, so it records what `Serialize`
//! [emits](emit). If that contradicts the record, the write marks it as disputed, and the reads find out whether one
//! type accounts for both layouts.
//!
//! **Invariant:** a read never silently takes a stored value for something else, and a type that reads all values
//! correctly opens an unversioned map. The exceptions are a part that a sampled record lacks, and types that share an
//! unversioned map by both writing to it. **Checked by** `misreading_types_are_refused`, `harmless_changes_open` and
//! `a_part_outside_the_sample_is_checked_when_it_is_used`. **Tripped by** `map_shape_not_extended`.

#[cfg(feature = "postcard")]
mod emit;
mod encoding;
mod graph;
mod guard;
mod merge;
#[cfg(all(test, feature = "postcard"))]
mod open_tests;
mod stored;
#[cfg(all(test, feature = "postcard"))]
mod tests;
#[cfg(feature = "postcard")]
mod trace;
mod walker;

#[cfg(feature = "postcard")]
pub(super) use encoding::{Encoding, FieldKind};
pub(super) use graph::ShapeGraph;
pub(crate) use guard::ShapeGuard;
pub(super) use guard::{Emit, LoadRecord, RecordedShape, Rows, SAMPLE_ROWS};
#[cfg(feature = "postcard")]
pub(super) use merge::positions_conflict;
pub use stored::StoredShapes;

use super::fingerprint::Fingerprint;
use std::any::TypeId;

/// The depth to which values are traced on the caller's thread, because tracing needs more stack space than decoding.
const DEPTH_MAX: usize = 128;
/// The stack size for tracing a deeper value. Only the part that is used takes up memory.
const STACK_BYTES_PER_LEVEL: usize = 32 << 10;

/// Finds the structure of the values of one type. Applications cannot name it.
#[derive(Debug)]
pub struct Shape {
    id: fn() -> TypeId,
    /// True if writes must not decode their values, and tracing must not drop its copies.
    is_unchecked: bool,
    /// Decodes a value.
    trace: fn(&[u8], TraceLimits<'_>) -> Trace,
    /// Decodes a value more cheaply, and drops the copy.
    fingerprint: fn(&[u8]) -> Option<Fingerprint>,
}

/// The parts that the `Serialize` of a value emits. Applications cannot name it.
#[derive(Debug)]
pub struct EmittedParts(ShapeGraph);

#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "postcard"), expect(dead_code))]
struct TraceLimits<'a> {
    /// If present, only the types that it shows to be derived are entered.
    guide: Option<&'a ShapeGraph>,
    /// Options, lists and enums inside more than this many others are not traced.
    depth_max: usize,
    /// Whether to leave a gap for each handwritten visitor that may choose its layout, and to serialize the copy.
    is_lenient: bool,
}

impl TraceLimits<'_> {
    const DEFAULT: Self = TraceLimits { guide: None, depth_max: DEPTH_MAX, is_lenient: false };
}

#[derive(Default)]
struct Trace {
    /// The parts that the value uses.
    parts: ShapeGraph,
    /// The parts that the copy emits, if the trace is lenient.
    emitted: ShapeGraph,
    is_decoded: bool,
    /// True if the guide has kept it out of a part.
    is_stopped: bool,
    /// True if the depth limit has left out a part.
    is_too_deep: bool,
}

impl Shape {
    /// Traces a value to any depth, on a thread with a stack of the size that this needs.
    fn trace_deep(&self, value: &[u8], limits: TraceLimits<'_>) -> Result<Trace, String> {
        // Each level takes up at least one byte.
        let mut depth_max = value.len().clamp(1 << 10, 1 << 13);
        loop {
            let thread = std::thread::Builder::new().name("aidb-shape".into());
            let thread = thread.stack_size(depth_max.saturating_mul(STACK_BYTES_PER_LEVEL));
            let trace = || (self.trace)(value, TraceLimits { guide: None, depth_max, ..limits });
            match std::thread::scope(|scope| thread.spawn_scoped(scope, trace).map(|thread| thread.join())) {
                Ok(Ok(trace)) if trace.is_too_deep => depth_max = depth_max.saturating_mul(4),
                Ok(Ok(trace)) if trace.is_decoded => return Ok(trace),
                Ok(_) => return Err("it does not decode on another thread".into()),
                Err(cause) => return Err(format!("cannot start a thread for it: {cause}")),
            }
        }
    }
}
