//! The structure of `Postcard` values, which the catalog records because the values do not describe it.
//!
//! Only real values are [traced](trace), because `Deserialize` is application code, and every way to stop it early can
//! harm it: it may unwrap an error, hold a lock during unwinding, or keep invented data. A [`ShapeGraph`] therefore
//! holds just the parts of a type that values have used, such as an option that was `Some`, and grows with them.
//!
//! A map's [`ShapeGuard`] records each new part before the first row that uses it is written. It compares the type with
//! the record on a sample of rows when the map is opened, and on any other part when a row that uses it is first read.
//!
//! The caller of `open` may hold a lock that application code needs. If the record allows for such code, the sample of
//! a versioned map goes around it, and an unversioned map has none. Recording the rows of an earlier release then waits
//! for the first read or write.
//!
//! **Invariant:** a read never silently takes a stored value for something else, and a type that reads all values
//! correctly opens an unversioned map. **Checked by** `misreading_types_are_refused`, `harmless_changes_open` and
//! `a_part_outside_the_sample_is_checked_when_it_is_used`. **Tripped by** `map_shape_not_extended`.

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

#[cfg(feature = "postcard")]
pub(super) use encoding::{Encoding, FieldKind};
pub(super) use graph::ShapeGraph;
pub(crate) use guard::ShapeGuard;
pub(super) use guard::{RecordedShape, Rows, SAMPLE_ROWS};
#[cfg(feature = "postcard")]
pub(super) use merge::positions_conflict;
pub use stored::StoredShapes;

use std::any::TypeId;

/// Finds the structure of the values of one type. Applications cannot name it.
#[derive(Debug)]
pub struct Shape {
    id: fn() -> TypeId,
    /// True if tracing leaks each copy that it decodes, instead of dropping it.
    keeps_copies: bool,
    /// Decodes a value. Given a guide, it enters only the types that this shows to be derived.
    trace: fn(&[u8], Option<&ShapeGraph>) -> Trace,
}

#[derive(Default)]
struct Trace {
    /// The parts that the value uses.
    parts: ShapeGraph,
    is_decoded: bool,
    /// True if the guide has kept it out of a part.
    is_stopped: bool,
}
