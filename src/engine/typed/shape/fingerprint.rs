//! [`Fingerprints`]: hashes of the layouts that values have used.
//!
//! If a handwritten visitor may choose its layout by the data, only decoding shows which parts a value has. A
//! [trace](super::trace) of every value would be slow, so the guard first hashes what the type asks for, and traces only
//! a value with a hash that it has not seen.
//!
//! The whole value has a hash, and so does each element of an option, list, map or enum. An element's hash also covers
//! the requests that lead to it, but not the elements of other fields.
//!
//! **Invariant:** unless two 64-bit hashes collide, a value has no other parts than the values that have its
//! fingerprints. **Checked by** `values_with_known_fingerprints_have_no_new_parts`.

use smallvec::SmallVec;

/// A type with more layouts than this, such as one that reads a list as a tuple, has its values traced.
const HASHES_MAX: usize = 1024;

/// A sorted set.
#[derive(Default)]
pub(super) struct Fingerprints(SmallVec<[u64; 8]>);

impl Fingerprints {
    pub(super) fn includes(&self, other: &Fingerprints) -> bool {
        other.0.iter().all(|hash| self.0.binary_search(hash).is_ok())
    }

    /// Adds as many of `other` as fit.
    pub(super) fn extend(&mut self, other: &Fingerprints) {
        for hash in &other.0 {
            self.insert(*hash);
        }
    }

    /// Returns false if the set has no room for `hash`.
    fn insert(&mut self, hash: u64) -> bool {
        match self.0.binary_search(&hash) {
            Ok(_) => {}
            Err(_) if self.0.len() == HASHES_MAX => return false,
            Err(position) => self.0.insert(position, hash),
        }
        true
    }
}

#[cfg(feature = "postcard")]
pub(super) mod reader {
    use super::Fingerprints;
    use crate::base::coding::Decoder;
    use crate::typed::shape::DEPTH_MAX;
    use crate::typed::trace::postcard::Input;
    use crate::typed::trace::{NodeKind, ReadObserver, Request, Role, Tracer, ValuePart, hash_bits};
    use smallvec::SmallVec;

    /// Decodes a value, and returns whether that succeeds.
    type Decode = for<'a> fn(&'a Input<'a>, &'a Tracer<dyn ReadObserver + 'a>) -> bool;

    /// Returns `None` if `value` does not decode without any error, is too deep or has too many layouts.
    pub(in crate::typed::shape) fn fingerprints(value: &[u8], decode: Decode) -> Option<Fingerprints> {
        let input = Input::new(value);
        let new =
            || Hasher { input: &input, hash: 0, open: SmallVec::new(), found: Fingerprints::default(), is_ok: true };
        let (is_decoded, mut hasher) = input.observe(|| Tracer::new(new()), decode);
        (is_decoded && hasher.is_ok && hasher.found.insert(hasher.hash)).then_some(hasher.found)
    }

    struct Hasher<'a> {
        input: &'a Input<'a>,
        /// Covers the current element so far.
        hash: u64,
        open: SmallVec<[OpenPart; 16]>,
        found: Fingerprints,
        is_ok: bool,
    }

    #[derive(Clone, Copy)]
    struct OpenPart {
        is_key: bool,
        /// If the part has elements, the hash with which each one starts, and the part's offset.
        start: Option<(u64, usize)>,
    }

    impl Hasher<'_> {
        fn add(&mut self, bits: u64) {
            self.hash = (self.hash.rotate_left(26) ^ bits).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }

        fn end_element(&mut self, start: u64) {
            self.is_ok &= self.found.insert(self.hash);
            self.hash = start;
        }
    }

    impl ReadObserver for Hasher<'_> {
        fn enter(&mut self, part: &ValuePart) -> bool {
            match (&part.value_type, part.role, self.open.last()) {
                (Some((id, ..)), ..) => self.add(hash_bits(id)),
                (None, Role::Variant(_), Some(&OpenPart { start: Some((_, offset)), .. })) => {
                    self.add(Decoder::new(&self.input.bytes[offset..]).varint().unwrap_or(u64::MAX) ^ (1 << 32));
                }
                _ => self.add(1),
            }
            self.open.push(OpenPart { is_key: part.role == Role::Key, start: None });
            true
        }

        fn request(&mut self, request: &Request) -> bool {
            self.add(2 + request.kind as u64);
            let Some(visitor) = request.visitor else { return true };
            self.add(hash_bits(visitor.id));
            self.add(request.names.as_ptr().addr() as u64 ^ request.len as u64 ^ request.names.len() as u64);

            let has_elements =
                matches!(request.kind, NodeKind::Some | NodeKind::Sequence | NodeKind::Map | NodeKind::Enum);
            if has_elements && let Some(part) = self.open.last_mut() {
                part.start = Some((self.hash, self.input.offset.get()));
            }
            self.is_ok &= self.open.len() <= DEPTH_MAX;
            self.is_ok
        }

        fn leave(&mut self, is_ok: bool) {
            let Some(part) = self.open.pop() else { return };
            // A map whose last value was never read has an unfinished element.
            self.is_ok &= is_ok && part.start.is_none_or(|(start, _)| start == self.hash);
            self.add(u64::MAX);
            if !part.is_key
                && let Some(&OpenPart { start: Some((start, _)), .. }) = self.open.last()
            {
                self.end_element(start);
            }
        }
    }
}
