//! [`Shape`]: the structure of a `Postcard` type, which the catalog records because the values do not describe it.
//!
//! A shape is a list of groups, of which the first is the whole value. A group lists fields in wire order. Structs,
//! tuples and newtypes add no bytes, so they are flattened into their parent and only contribute to the field labels.
//! An option, list or variant points to the group of its content, and an enum to a group of variants.
//!
//! Each group is stored in the key encoding, as a `u32` count and then (label, kind, `u32` content) for each field.
//! The kind is the name of a Rust primitive, or `string`, `option`, `list`, `enum`, `variant` or `unknown`. Strings and
//! characters point to a group of one `u8`, and a map is a list of pairs.
//!
//! The catalog keeps every recent shape that may have written values, because each can know names or variants that the
//! others do not.
//!
//! **Invariant:** a type that would silently misread a stored value does not open the map, and one that reads all values
//! correctly opens an unversioned map. **Checked by** `misreading_types_are_refused` and `harmless_changes_open`.

mod compare;
#[cfg(feature = "postcard")]
mod probe;
mod reading;
#[cfg(all(test, feature = "postcard"))]
mod tests;
#[cfg(feature = "postcard")]
mod trace;

use super::Key;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::DbIterator;
use compare::ShapeDiff;
use reading::ValueReading;

const RECORDED_SHAPES_MAX: usize = 16;

/// The structure of a value type. Applications cannot name it.
#[derive(Debug)]
pub struct Shape {
    groups: Vec<Vec<ShapeField>>,
    pub(super) encoded: Vec<u8>,
}

#[derive(Clone, Debug)]
struct ShapeField {
    /// Each enclosing field name within the group, after a `.`, with any aliases after a `|`.
    label: String,
    kind: String,
    /// The group of the content, or 0 if there is none.
    content: usize,
}

impl Shape {
    fn decode(encoded: &[u8]) -> Option<Shape> {
        let mut input = encoded;
        let mut groups = Vec::new();
        while !input.is_empty() {
            let mut fields = Vec::new();
            for _ in 0..u32::decode_key(&mut input)? {
                let (label, kind, content) = <(String, String, u32)>::decode_key(&mut input)?;
                fields.push(ShapeField { label, kind, content: content as usize });
            }
            groups.push(fields);
        }
        let is_valid = !groups.is_empty() && groups.iter().flatten().all(|field| field.content < groups.len());
        is_valid.then(|| Shape { groups, encoded: encoded.to_vec() })
    }
}

/// Decides whether a type with a new shape may open a map.
pub(super) struct ShapeCheck<'a> {
    pub(super) shape: &'a Shape,
    /// Whether to refuse an incompatible type even if it misreads no stored value. Programs without versions are
    /// exempt, because they may convert a map themselves, through one handle for each type.
    pub(super) is_strict: bool,
    pub(super) decodes: fn(&[u8]) -> bool,
    pub(super) rows: &'a dyn Fn() -> DbIterator,
}

/// What an incompatible type makes of the values that were written with a recorded shape.
enum Impact {
    ReadsAll,
    /// It rejects some values, completes them with defaults, or cannot be checked against them.
    NeedsOldShape,
    Misreads,
}

impl ShapeCheck<'_> {
    /// Updates `recorded` to include the shape, or returns the difference that rules the type out.
    pub(super) fn admit(&self, recorded: &mut Vec<Vec<u8>>) -> Result<Option<String>> {
        // A map from before shapes were recorded must not adopt a type that evidently did not write it.
        if recorded.is_empty() && matches!((self.rows)().next(), Some(Ok(row)) if !(self.decodes)(&row.value)) {
            return Ok(self.is_strict.then(|| "its first value does not decode".into()));
        }

        for encoded in std::mem::take(recorded) {
            let invalid = || Error::new(ErrorKind::Decode, "the catalog has an invalid shape record".into());
            let old = Shape::decode(&encoded).ok_or_else(invalid)?;
            let diff = ShapeDiff::between(&old, self.shape);
            match diff.first {
                None => recorded.push(old.encoded.clone()),
                Some(_) if self.is_strict => return Ok(diff.first),
                Some(_) => match self.impact(&old, &diff.reordered)? {
                    Impact::ReadsAll => {}
                    Impact::NeedsOldShape => recorded.push(encoded),
                    Impact::Misreads => return Ok(diff.first),
                },
            }
        }
        recorded.push(self.shape.encoded.clone());
        recorded.drain(..recorded.len().saturating_sub(RECORDED_SHAPES_MAX));
        Ok(None)
    }

    fn impact(&self, old: &Shape, reordered: &[usize]) -> Result<Impact> {
        let mut impact = Impact::ReadsAll;
        for row in (self.rows)().without_caching() {
            let value = row?.value;
            match (ValueReading::of(old, reordered, &value), ValueReading::of(self.shape, &[], &value)) {
                (ValueReading::Invalid | ValueReading::EndsEarly(_), _) => {}
                (ValueReading::Digest(old), ValueReading::Digest(new)) if old == new => {}
                (ValueReading::Digest(old), ValueReading::EndsEarly(new)) if old == new => {
                    impact = Impact::NeedsOldShape
                }
                // An unknown part leaves doubt, and the program may have worked before shapes were recorded.
                (ValueReading::Partial(old), ValueReading::Partial(new)) if old == new => {
                    impact = Impact::NeedsOldShape
                }
                (ValueReading::Partial(_), ValueReading::Digest(_) | ValueReading::EndsEarly(_))
                | (ValueReading::Digest(_), ValueReading::Partial(_)) => impact = Impact::NeedsOldShape,
                _ if (self.decodes)(&value) => return Ok(Impact::Misreads),
                _ => impact = Impact::NeedsOldShape,
            }
        }
        Ok(impact)
    }
}
