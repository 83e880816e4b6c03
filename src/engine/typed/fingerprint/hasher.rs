//! [`LayoutHasher`]: the state that the [serializer](super::write) and the [deserializer](super::read) update.

use super::Fingerprint;
use crate::typed::shape::FieldKind;
use crate::typed::trace::{NodeKind, hash_bits};
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};

/// Marks the end of a struct, tuple or element.
pub(super) const END: u64 = u64::MAX;

#[derive(Default)]
pub(in crate::typed) struct LayoutHasher {
    /// Covers the current element so far.
    layout: Cell<u64>,
    /// Covers the encoding of every number so far, and the ends of the elements between them.
    encodings: Cell<u64>,
    /// The layout of each element that has ended.
    elements: RefCell<SmallVec<u64, 32>>,
    /// Filters out most repetitions of a layout.
    recent: [Cell<u64>; 32],
    /// The paths of the lists that have had a `u8`. These are not elements, because the other side may see a string.
    byte_lists: RefCell<SmallVec<u64, 4>>,
    /// Set if the hashes do not describe the whole value.
    is_incomplete: Cell<bool>,
}

/// The whole value, or an option, list, map or enum that is being visited.
pub(super) struct Container<'a> {
    hasher: &'a LayoutHasher,
    parent: Option<&'a Container<'a>>,
    pub(super) depth: usize,
    type_hash: u64,
    /// The hash with which each element starts.
    path: u64,
    /// The hash of the surrounding element, which continues after the container.
    outer: u64,
    pub(super) bytes: Cell<u64>,
}

#[inline(always)]
fn mix(hash: u64, bits: u64) -> u64 {
    let product = u128::from(hash.rotate_left(26) ^ bits ^ 0x243f_6a88_85a3_08d3) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}

#[inline(always)]
pub(super) fn type_hash<T: ?Sized>() -> u64 {
    hash_bits(typeid::of::<T>())
}

/// Identifies a static name, or list of names, by its address and length.
#[inline(always)]
pub(super) fn name_hash<T>(name: &'static [T]) -> u64 {
    name.as_ptr().addr() as u64 ^ (name.len() as u64) << 48
}

impl LayoutHasher {
    #[inline]
    pub(super) fn root(&self) -> Container<'_> {
        Container { hasher: self, parent: None, depth: 0, type_hash: 0, path: 0, outer: 0, bytes: Cell::new(0) }
    }

    pub(in crate::typed) fn fingerprint(&self) -> Option<Fingerprint> {
        (!self.is_incomplete.get()).then(|| self.distinct(self.elements.borrow().iter().copied()))
    }

    /// Returns a fingerprint of the layouts that were read, each paired with the one that `written` has for its bytes.
    /// There is none unless both sides have the same elements, and the same encoding for every number.
    pub(in crate::typed) fn paired_with(&self, written: &LayoutHasher) -> Option<Fingerprint> {
        let (read_elements, written_elements) = (self.elements.borrow(), written.elements.borrow());
        let is_aligned = self.encodings == written.encodings && read_elements.len() == written_elements.len();
        let pairs = read_elements.iter().zip(&*written_elements).map(|(read, written)| mix(*read, *written));
        (is_aligned && !self.is_incomplete.get() && !written.is_incomplete.get()).then(|| self.distinct(pairs))
    }

    fn distinct(&self, layouts: impl Iterator<Item = u64>) -> Fingerprint {
        let mut distinct = SmallVec::from(&self.byte_lists.borrow()[..]);
        for slot in &self.recent {
            slot.set(0);
        }
        distinct.extend(layouts.filter(|layout| self.is_new(*layout)));
        Fingerprint(distinct)
    }

    /// Returns false for most layouts that it has been given before.
    #[inline(always)]
    fn is_new(&self, layout: u64) -> bool {
        self.recent[layout as usize % self.recent.len()].replace(layout) != layout
    }
}

impl<'a> Container<'a> {
    #[inline(always)]
    pub(super) fn add(&self, bits: u64) {
        self.hasher.layout.update(|layout| mix(layout, bits));
    }

    #[inline(always)]
    pub(super) fn add_node(&self, kind: NodeKind) {
        self.add(kind as u64);
        self.add_encoding(kind);
    }

    #[inline(always)]
    pub(super) fn add_encoding(&self, kind: NodeKind) {
        if let Some(field) = FieldKind::of(kind) {
            self.hasher.encodings.update(|encodings| mix(encodings, field.encoding() as u64));
        }
    }

    #[inline(always)]
    pub(super) fn note_failure<T, E>(&self, result: Result<T, E>) -> Result<T, E> {
        result.inspect_err(|_| self.give_up())
    }

    #[inline]
    pub(super) fn give_up(&self) {
        self.hasher.is_incomplete.set(true);
    }

    #[inline]
    pub(super) fn open(&'a self, type_hash: u64) -> Container<'a> {
        let outer = mix(self.hasher.layout.get(), type_hash);
        let mut ancestors = std::iter::successors(Some(self), |container| container.parent);
        let path = ancestors.find(|container| container.type_hash == type_hash).map_or(!outer, |same| same.path);
        self.hasher.layout.set(path);
        let depth = self.depth + 1;
        Container { hasher: self.hasher, parent: Some(self), depth, type_hash, path, outer, bytes: Cell::new(0) }
    }

    #[inline(always)]
    pub(super) fn end_element(&self) {
        let hasher = self.hasher;
        hasher.elements.borrow_mut().push(hasher.layout.replace(self.path));
        hasher.encodings.update(|encodings| mix(encodings, END - self.bytes.get()));
    }

    /// Like [`end_element`](Self::end_element), but cheaper, for hashes that will not be paired.
    #[inline(always)]
    pub(super) fn end_unpaired_element(&self) {
        let layout = self.hasher.layout.replace(self.path);
        if self.hasher.is_new(layout) {
            self.hasher.elements.borrow_mut().push(layout);
        }
    }

    #[inline]
    pub(super) fn close(&self) {
        // A map whose last value was never visited has an unfinished element.
        if self.hasher.layout.replace(self.outer) != self.path {
            self.give_up();
        }
        if self.bytes.get() > 0 {
            let mut lists = self.hasher.byte_lists.borrow_mut();
            if !lists.iter().rev().take(4).any(|list| *list == !self.path) {
                lists.push(!self.path);
            }
        }
    }
}
