//! Finds the parts of a value that postcard would change.
//!
//! Postcard stores neither names nor types, so it changes a value exactly if `Deserialize` divides up the bytes in
//! another way than `Serialize` did. Both sides note that in a [`ByteMap`], and the two maps are compared.

use super::{SerdeFormat, unreadable};
use crate::base::sorted_map::SortedMap;
use crate::typed::postcard_codec::{self, push_bytes};
use crate::typed::shape::{Encoding, FieldKind, positions_conflict};
use crate::typed::trace::postcard::{Input, decode};
use crate::typed::trace::{Member, NodeData, NodeKind, Observed, ReadObserver, Request, Role, ValuePart};
use crate::typed::trace::{Tracer, VisitorInfo, WriteObserver};
use crate::typed::{CodecError, Postcard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;
use std::cell::RefCell;

const ADVICE: &str = "postcard does not support `tag`, `untagged`, `flatten`, `skip_serializing_if` or skipped \
    variants; change the type, use `Json`, or use `Unchecked<Postcard>` to store the value anyway";

impl SerdeFormat for Postcard {
    const IS_HUMAN_READABLE: bool = false;

    fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(postcard::serialize_with_flavor(value, postcard_codec::Append(out))?)
    }

    fn encode_and_decode<V: Serialize + DeserializeOwned>(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        let written = ByteMap::of(value, out)?;
        let input = Input::new(&out[start..]);
        let (copy, reader) = input.observe(|| Tracer::new(Reader::new(&input, &written)), decode::<V>);
        let copy = copy.map_err(|cause| unreadable(&cause, ADVICE))?;
        written.compare(&reader.map, input.bytes, &|out| ByteMap::of(&copy, out))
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

type EncodeCopy<'a> = &'a dyn Fn(&mut Vec<u8>) -> Result<ByteMap, CodecError>;

impl ByteMap {
    fn of(value: &impl Serialize, out: &mut Vec<u8>) -> Result<ByteMap, CodecError> {
        let start = out.len();
        let writer = RefCell::new(Writer { out, start, map: ByteMap::default(), open: SmallVec::new() });
        postcard::serialize_with_flavor(&Observed::new(value, &writer), Append(&writer))?;

        let Writer { out, mut map, .. } = writer.into_inner();
        map.encodings.resize(out.len() - start, Encoding::Byte);
        Ok(map)
    }

    fn compare(&self, read: &ByteMap, bytes: &[u8], encode_copy: EncodeCopy<'_>) -> Result<(), CodecError> {
        let moved = self.moved_name(read);
        let has_same_numbers = Encoding::agree(bytes, &self.encodings, &read.encodings, false);
        let renamed = self.renamed_variants(read);
        if moved.is_none() && has_same_numbers && renamed.is_empty() {
            return Ok(());
        }

        // A type may use other names for reading, or put a number together from its bytes. Its copy shows that.
        let mut copy_bytes = Vec::new();
        let copy = encode_copy(&mut copy_bytes)?;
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
            None => Ok(()),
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

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// Where the value starts in `out`.
    start: usize,
    map: ByteMap,
    /// The name of the struct or variant in each value that has been entered, if it has one.
    open: SmallVec<[&'static str; 16]>,
}

impl WriteObserver for Writer<'_> {
    #[inline]
    fn enter<T: ?Sized>(&mut self, _: &'static str) {
        self.open.push("");
    }

    #[inline]
    fn node(&mut self, mut kind: NodeKind, data: NodeData<'_>) {
        let offset = self.out.len() - self.start;
        if let NodeData::Variant { name, .. } = data {
            self.map.variants.push((offset, name));
            kind = NodeKind::Enum;
        }
        if let (NodeData::TypeName(name) | NodeData::Variant { name, .. }, Some(open)) = (data, self.open.last_mut()) {
            *open = name;
        }
        if let Some(kind) = FieldKind::of(kind) {
            if self.map.encodings.len() <= offset {
                self.map.encodings.resize(2 * offset + 64, Encoding::Byte);
            }
            self.map.encodings[offset] = kind.encoding();
        }
    }

    #[inline]
    fn leave(&mut self, field: &'static str) {
        for name in [self.open.pop().unwrap_or(""), field] {
            if !name.is_empty() {
                self.map.ends.push((self.out.len() - self.start, name));
            }
        }
    }
}

struct Append<'a, 'b>(&'a RefCell<Writer<'b>>);

impl postcard::ser_flavors::Flavor for Append<'_, '_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        push_bytes(self.0.borrow_mut().out, bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

struct Reader<'a> {
    input: &'a Input<'a>,
    map: ByteMap,
    open: SmallVec<[OpenPart; 16]>,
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

impl<'a> Reader<'a> {
    fn new(input: &'a Input<'a>, written: &ByteMap) -> Self {
        let map = ByteMap {
            encodings: vec![Encoding::Byte; input.bytes.len()],
            ends: Vec::with_capacity(written.ends.len()),
            variants: Vec::with_capacity(written.variants.len()),
        };
        Reader { input, map, open: SmallVec::new() }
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
