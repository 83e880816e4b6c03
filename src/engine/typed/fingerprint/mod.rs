//! [`Fingerprint`]: hashes of the layouts that a postcard value uses, so that each layout is examined only once.
//!
//! The [write check](super::write_check) and the [shape](super::shape) both depend on how a type divides up its bytes,
//! but not on the data. Examining that takes several times as long as decoding, whereas a hash costs a few instructions
//! for each field. Both therefore remember the layouts that have passed, and examine only a value with another one.
//!
//! The whole value has a layout, and so does each element of an option, list, map or enum. Its hash includes the path to
//! the element, except that all levels of a recursive type share the path of the outermost.
//!
//! **Invariant:** unless 64-bit hashes collide, a value whose layouts are all known has no new parts.
//! **Checked by** `a_value_with_known_layouts_has_no_new_parts`.

#[cfg(feature = "postcard")]
mod hasher;
#[cfg(feature = "postcard")]
mod read;
#[cfg(feature = "postcard")]
mod write;

#[cfg(feature = "postcard")]
pub(super) use {hasher::LayoutHasher, read::decode, write::FieldLog, write::encode};

use crate::base::sorted_map::SortedSet;
use smallvec::SmallVec;

/// A type with more layouts than this, such as one that writes its lists as tuples, has the others examined every time.
const KNOWN_LAYOUTS_MAX: usize = 16 << 10;

/// The hashes of a value's layouts, mostly without repetitions. Applications cannot name it.
#[derive(Debug)]
pub struct Fingerprint(SmallVec<u64, 8>);

/// The layouts of the values that have passed some check.
#[derive(Default)]
pub(super) struct KnownLayouts(SortedSet<u64>);

impl KnownLayouts {
    pub(super) fn cover(&self, fingerprint: &Fingerprint) -> bool {
        fingerprint.0.iter().all(|layout| self.0.contains(layout))
    }

    pub(super) fn add(&mut self, fingerprint: &Fingerprint) {
        if self.0.len() < KNOWN_LAYOUTS_MAX {
            self.0.extend(fingerprint.0.iter().copied());
        }
    }
}
