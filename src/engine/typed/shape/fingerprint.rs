//! [`fingerprint`]: a hash of the layouts that a value uses.
//!
//! If a handwritten visitor may choose its layout by the data, only decoding shows which parts a value has. A
//! [trace](super::trace) of every value would be slow, so the guard first hashes what the type asks for, and traces only
//! a value with a fingerprint that it has not seen.
//!
//! The whole value has a hash, and so does each element of an option, list, map or enum. The fingerprint covers the set
//! of these, so it does not depend on the number or order of the elements.
//!
//! **Invariant:** unless two 64-bit hashes collide, values with the same fingerprint have the same parts.
//! **Checked by** `values_with_the_same_fingerprint_have_the_same_parts`.

use super::DEPTH_MAX;
use crate::base::coding::Decoder;
use crate::typed::trace::postcard::Input;
use crate::typed::trace::{NodeKind, ReadObserver, Request, Role, Tracer, ValuePart, hash_bits};
use smallvec::SmallVec;

/// A value with more layouts than this, such as one that reads its lists as tuples, is traced.
const LAYOUTS_MAX: usize = 1024;

/// Decodes a value, and returns whether that succeeds.
type Decode = for<'a> fn(&'a Input<'a>, &'a Tracer<dyn ReadObserver + 'a>) -> bool;

/// Returns `None` if `value` does not decode without any error, is too deep or has too many layouts.
pub(super) fn fingerprint(value: &[u8], decode: Decode) -> Option<u64> {
    let input = Input::new(value);
    let new = || Hasher { input: &input, hash: 0, open: SmallVec::new(), layouts: SmallVec::new(), is_ok: true };
    let (is_decoded, hasher) = input.observe(|| Tracer::new(new()), decode);
    (is_decoded && hasher.is_ok).then(|| hasher.layouts.iter().copied().fold(hasher.hash, mix))
}

fn mix(hash: u64, bits: u64) -> u64 {
    let product = u128::from(hash.rotate_left(26) ^ bits ^ 0x243f_6a88_85a3_08d3) * 0x9e37_79b9_7f4a_7c15;
    product as u64 ^ (product >> 64) as u64
}

struct Hasher<'a> {
    input: &'a Input<'a>,
    /// Covers the current element so far.
    hash: u64,
    open: SmallVec<[OpenPart; 16]>,
    /// The distinct hashes of the finished elements, sorted.
    layouts: SmallVec<[u64; 8]>,
    is_ok: bool,
}

struct OpenPart {
    is_key: bool,
    elements: Option<Elements>,
}

/// The content of an option, list, map or enum.
#[derive(Clone, Copy)]
struct Elements {
    /// The hash with which each element starts.
    start: u64,
    /// The hash to continue with after the last one.
    outer: u64,
    offset: usize,
}

impl Hasher<'_> {
    fn add(&mut self, bits: u64) {
        self.hash = mix(self.hash, bits);
    }

    fn elements(&self) -> Option<Elements> {
        self.open.last()?.elements
    }

    fn end_element(&mut self, start: u64) {
        match self.layouts.binary_search(&self.hash) {
            Ok(_) => {}
            Err(_) if self.layouts.len() == LAYOUTS_MAX => self.is_ok = false,
            Err(position) => self.layouts.insert(position, self.hash),
        }
        self.hash = start;
    }
}

impl ReadObserver for Hasher<'_> {
    fn enter(&mut self, part: &ValuePart) -> bool {
        if let Some((id, ..)) = part.value_type {
            self.add(hash_bits(id));
        } else if let (Role::Variant(_), Some(elements)) = (part.role, self.elements()) {
            self.add(Decoder::new(&self.input.bytes[elements.offset..]).varint().unwrap_or(u64::MAX));
        }
        self.open.push(OpenPart { is_key: part.role == Role::Key, elements: None });
        true
    }

    fn request(&mut self, request: &Request) -> bool {
        self.add(request.kind as u64);
        let Some(visitor) = request.visitor else { return true };
        let names = mix(request.names.as_ptr().addr() as u64, request.names.len().max(request.len) as u64);
        let start = mix(hash_bits(visitor.id) ^ request.kind as u64, names);
        self.add(start);

        let has_elements = matches!(request.kind, NodeKind::Some | NodeKind::Sequence | NodeKind::Map | NodeKind::Enum);
        if has_elements && let Some(part) = self.open.last_mut() {
            part.elements = Some(Elements { start, outer: self.hash, offset: self.input.offset.get() });
            self.hash = start;
        }
        self.is_ok &= self.open.len() <= DEPTH_MAX;
        self.is_ok
    }

    fn leave(&mut self, is_ok: bool) {
        let Some(part) = self.open.pop() else { return };
        self.is_ok &= is_ok;
        if let Some(elements) = part.elements {
            // A map whose last value was never read has an unfinished element.
            self.is_ok &= self.hash == elements.start;
            self.hash = elements.outer;
        }

        self.add(u64::MAX);
        if let (false, Some(elements)) = (part.is_key, self.elements()) {
            self.end_element(elements.start);
        }
    }
}
