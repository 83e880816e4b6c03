//! Finds the parts of a value that postcard would change.
//!
//! Postcard stores neither names nor types, so it changes a value exactly if `Deserialize` divides up the bytes in
//! another way than `Serialize` did. Both sides note that in a [`ByteMap`], and the two maps are compared. That is slow
//! for the reading side, so it is skipped once the [layouts](crate::typed::fingerprint) of both are known to agree.

use super::{Checked, SerdeFormat, unreadable};
use crate::base::sorted_map::SortedMap;
use crate::env::{RwLock, StdEnv};
use crate::typed::fingerprint::{self, FieldLog, KnownLayouts, LayoutHasher};
use crate::typed::postcard_codec::Append;
use crate::typed::postcard_error::encode_error;
use crate::typed::shape::{Encoding, FieldKind, positions_conflict};
use crate::typed::trace::postcard::{Input, decode};
use crate::typed::trace::{Member, NodeKind, ReadObserver, Request, Role, Tracer, TypeTable, ValuePart, VisitorInfo};
use crate::typed::{CodecError, Postcard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;
use std::cell::{Cell, RefCell};

/// The pairs of written and read layouts that pass whatever their data is, for each type. No application code or I/O
/// runs under these locks.
static AGREEING_LAYOUTS: TypeTable<RwLock<StdEnv, KnownLayouts>> = TypeTable::new();

const ADVICE: &str = "postcard does not support `tag`, `untagged`, `flatten`, `skip_serializing_if` or skipped \
    variants; change the type, use `Json`, or use `Unchecked<Postcard>` to store the value anyway";

impl SerdeFormat for Postcard {
    const IS_HUMAN_READABLE: bool = false;

    fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), CodecError> {
        postcard::serialize_with_flavor(value, Append(out)).map_err(encode_error)
    }

    fn encode_and_decode<V: Serialize + DeserializeOwned>(value: &V, out: &mut Vec<u8>) -> Checked {
        let start = out.len();
        let written = Written::of(value, out)?;
        let bytes = &out[start..];
        let read = LayoutHasher::default();
        let copy = fingerprint::decode::<V>(bytes, &read).map_err(|cause| unreadable(&cause, ADVICE))?;

        let agreeing = AGREEING_LAYOUTS.get_or_insert(typeid::of::<V>(), &RwLock::<StdEnv, _>::default);
        let pairs = read.paired_with(&written.hasher);
        if pairs.as_ref().is_some_and(|pairs| agreeing.read().cover(pairs)) {
            return Ok(pairs);
        }

        // No fingerprint can show that two encodings of a number agree, because that depends on the number.
        let encode_copy: EncodeCopy<'_> = &|out| Written::of(&copy, out);
        if pairs.is_none() && written.is_restored_by(encode_copy, bytes) {
            return Ok(read.fingerprint());
        }
        let read_map = Reader::map_of(bytes, |input, tracer| decode::<V>(input, tracer).map(drop))?;
        if let (Agreement::Layouts, Some(pairs)) = (written.into_map().compare(&read_map, bytes, encode_copy)?, &pairs)
        {
            agreeing.write().add(pairs);
        }
        Ok(pairs.or_else(|| read.fingerprint()))
    }

    fn trace<'a, V: DeserializeOwned>(bytes: &'a [u8], tracer: &'a Tracer<dyn ReadObserver + 'a>) {
        drop(decode::<V>(&Input::new(bytes), tracer));
    }
}

/// How one side divides up the bytes of a value.
#[derive(Default)]
struct ByteMap {
    /// The encoding of the number that starts at each offset.
    encodings: Vec<Encoding>,
    /// The offsets at which fields, structs and variants end, once for each of their names.
    ends: Vec<(usize, &'static str)>,
    /// The offsets at which variants start, once for each of their names.
    variants: Vec<(usize, &'static str)>,
}

type EncodeCopy<'a> = &'a dyn Fn(&mut Vec<u8>) -> Result<Written, CodecError>;

/// Why a value passes.
enum Agreement {
    /// Both sides use each name for the same bytes.
    Layouts,
    /// Its copy shows that this particular value is unchanged.
    Data,
}

impl ByteMap {
    fn compare(&self, read: &ByteMap, bytes: &[u8], encode_copy: EncodeCopy<'_>) -> Result<Agreement, CodecError> {
        let moved = self.moved_name(read);
        let has_same_numbers = Encoding::agree(bytes, &self.encodings, &read.encodings, false);
        let renamed = self.renamed_variants(read);
        if moved.is_none() && has_same_numbers && renamed.is_empty() {
            return Ok(Agreement::Layouts);
        }

        // A type may use other names for reading, or put a number together from its bytes. Its copy shows that.
        let mut copy_bytes = Vec::new();
        let copy = encode_copy(&mut copy_bytes)?.into_map();
        let is_restored = copy_bytes == bytes && copy.ends == self.ends;
        let changed = |problem: String| Err(format!("{problem}; {ADVICE}").into());
        if let (Some(name), false) = (moved, is_restored) {
            return changed(format!("`{name}` would be read from other bytes than it was written to"));
        }
        if !has_same_numbers && !is_restored {
            return changed("a number would be read as another type than it was written as".into());
        }
        let count = |map: &ByteMap, name| map.variants.iter().filter(|variant| variant.1 == name).count();
        match renamed.into_iter().find(|name| count(&copy, *name) < count(self, *name)) {
            Some(name) => changed(format!("the variant `{name}` would read back as another one")),
            None => Ok(Agreement::Data),
        }
    }

    /// Returns a name that both sides use, but for different bytes.
    fn moved_name(&self, read: &ByteMap) -> Option<&'static str> {
        let is_same = |(a, b): (&(usize, &str), &(usize, &str))| a.0 == b.0 && (std::ptr::eq(a.1, b.1) || a.1 == b.1);
        if self.ends.len() == read.ends.len() && self.ends.iter().zip(&read.ends).all(is_same) {
            return None;
        }

        let mut offsets: SortedMap<&str, [Vec<usize>; 2]> = SortedMap::new();
        for (side, map) in [self, read].into_iter().enumerate() {
            for (offset, name) in &map.ends {
                offsets.entry(name).or_default()[side].push(*offset);
            }
        }
        offsets.iter().find(|(_, [written, read])| positions_conflict(written, read)).map(|(name, _)| *name)
    }

    /// Returns the variants whose bytes a derived enum reads as a variant with other names.
    fn renamed_variants(&self, read: &ByteMap) -> Vec<&'static str> {
        let mut renamed = Vec::new();
        let mut rest = &read.variants[..];
        for (offset, name) in &self.variants {
            rest = &rest[rest.iter().take_while(|other| other.0 < *offset).count()..];
            let here = &rest[..rest.iter().take_while(|other| other.0 == *offset).count()];
            if !here.is_empty() && !here.contains(&(*offset, name)) && !renamed.contains(name) {
                renamed.push(*name);
            }
        }
        renamed
    }
}

/// What `Serialize` has emitted, in a form that is cheaper to collect than a [`ByteMap`].
#[derive(Default)]
struct Written {
    hasher: LayoutHasher,
    offset: Cell<usize>,
    numbers: OffsetLog<Encoding>,
    ends: OffsetLog<&'static str>,
    variants: OffsetLog<&'static str>,
}

type OffsetLog<T> = RefCell<SmallVec<(usize, T), 16>>;

impl Written {
    #[inline]
    fn of(value: &impl Serialize, out: &mut Vec<u8>) -> Result<Written, CodecError> {
        let written = Written::default();
        fingerprint::encode(value, out, &written.hasher, &written)?;
        Ok(written)
    }

    /// Returns true if the copy emits the same bytes under the same names.
    fn is_restored_by(&self, encode_copy: EncodeCopy<'_>, bytes: &[u8]) -> bool {
        let mut copy_bytes = Vec::with_capacity(bytes.len());
        let Ok(copy) = encode_copy(&mut copy_bytes) else { return false };
        copy_bytes == bytes && copy.ends == self.ends && copy.variants == self.variants
    }

    fn into_map(self) -> ByteMap {
        let mut encodings = vec![Encoding::Byte; self.offset.get()];
        for (offset, encoding) in self.numbers.into_inner() {
            if let Some(slot) = encodings.get_mut(offset) {
                *slot = encoding;
            }
        }
        ByteMap { encodings, ends: self.ends.into_inner().into_vec(), variants: self.variants.into_inner().into_vec() }
    }
}

impl FieldLog for Written {
    #[inline(always)]
    fn advance(&self, bytes: usize) {
        self.offset.update(|offset| offset + bytes);
    }

    #[inline(always)]
    fn number(&self, encoding: Encoding) {
        if encoding != Encoding::Byte {
            self.numbers.borrow_mut().push((self.offset.get(), encoding));
        }
    }

    #[inline]
    fn variant_starts(&self, name: &'static str) {
        self.variants.borrow_mut().push((self.offset.get(), name));
    }

    #[inline]
    fn name_ends(&self, name: &'static str) {
        self.ends.borrow_mut().push((self.offset.get(), name));
    }
}

struct Reader<'a> {
    input: &'a Input<'a>,
    map: ByteMap,
    open: SmallVec<OpenPart, 16>,
}

#[derive(Default)]
struct OpenPart {
    /// The field or variant that it is.
    member: Option<&'static Member>,
    /// These describe its request.
    visitor: Option<&'static VisitorInfo>,
    type_name: &'static str,
    offset: usize,
}

type TraceDecode = for<'a> fn(&'a Input<'a>, &'a Tracer<dyn ReadObserver + 'a>) -> Result<(), CodecError>;

impl Reader<'_> {
    fn map_of(bytes: &[u8], decode: TraceDecode) -> Result<ByteMap, CodecError> {
        let input = Input::new(bytes);
        let new = || {
            let map = ByteMap { encodings: vec![Encoding::Byte; bytes.len()], ..ByteMap::default() };
            Tracer::new(Reader { input: &input, map, open: SmallVec::new() })
        };
        let (decoded, reader) = input.observe(new, decode);
        decoded.map(|()| reader.map).map_err(|cause| unreadable(&cause, ADVICE))
    }
}

impl ReadObserver for Reader<'_> {
    fn enter(&mut self, part: &ValuePart) -> bool {
        let mut member = None;
        if let (Role::Element(position) | Role::Variant(Some(position)), Some(parent)) = (part.role, self.open.last()) {
            member = parent.visitor.and_then(|visitor| visitor.members()?.get(position));
            if let (Role::Variant(_), Some(variant)) = (part.role, member) {
                self.map.variants.extend(variant.names.iter().map(|name| (parent.offset, *name)));
            }
        }
        self.open.push(OpenPart { member, ..OpenPart::default() });
        true
    }

    fn request(&mut self, request: &Request) -> bool {
        let offset = self.input.offset.get();
        if let (Some(kind), Some(encoding)) = (FieldKind::of(request.kind), self.map.encodings.get_mut(offset)) {
            *encoding = kind.encoding();
        }
        if let (Some(_), Some(part)) = (request.visitor, self.open.last_mut()) {
            let type_name =
                if matches!(request.kind, NodeKind::Struct | NodeKind::Tuple) { request.type_name } else { "" };
            *part = OpenPart { member: part.member, visitor: request.visitor, type_name, offset };
        }
        true
    }

    fn leave(&mut self, _: bool) {
        let Some(OpenPart { member, type_name, .. }) = self.open.pop() else { return };
        let offset = self.input.offset.get();
        if !type_name.is_empty() {
            self.map.ends.push((offset, type_name));
        }
        for name in member.map_or(&[][..], |member| member.names) {
            self.map.ends.push((offset, name));
        }
    }
}
