//! Encodes a postcard value, and hashes what its type emits.
//!
//! Both happen in one pass, so the hashes describe the very bytes, even if the value serializes differently each time.

use super::hasher::{Container, LayoutHasher, name_hash, type_hash};
use crate::typed::CodecError;
use crate::typed::postcard_codec::push_bytes;
use crate::typed::postcard_error::encode_error;
use crate::typed::shape::{Encoding, FieldKind};
use crate::typed::trace::{NodeData, NodeKind, child_methods, serializer_methods};
use serde::ser::{self, Serialize, Serializer};
use std::convert::Infallible;

/// Is told where the fields of a value start and end.
pub(in crate::typed) trait FieldLog {
    /// Whether the hashes will be [paired](LayoutHasher::paired_with) with those of a read.
    const IS_PAIRED: bool = true;

    fn advance(&self, _bytes: usize) {}

    /// A number, length or tag starts here.
    fn number(&self, _encoding: Encoding) {}

    fn variant_starts(&self, _name: &'static str) {}

    /// A named field, struct or variant ends here.
    fn name_ends(&self, _name: &'static str) {}
}

impl FieldLog for () {
    const IS_PAIRED: bool = false;
}

/// Appends the encoding of `value` to `out`.
#[inline(never)]
pub(in crate::typed) fn encode(
    value: &impl Serialize,
    out: &mut Vec<u8>,
    hasher: &LayoutHasher,
    log: &impl FieldLog,
) -> Result<(), CodecError> {
    let root = hasher.root();
    postcard::serialize_with_flavor(&Hashed { value, container: &root, log }, Append { out, log })
        .map_err(encode_error)?;
    root.end_element();
    Ok(())
}

struct Append<'a, L> {
    out: &'a mut Vec<u8>,
    log: &'a L,
}

impl<L: FieldLog> postcard::ser_flavors::Flavor for Append<'_, L> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline(always)]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    #[inline(always)]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.log.advance(bytes.len());
        push_bytes(self.out, bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

struct Hashed<'a, T: ?Sized, L> {
    value: &'a T,
    container: &'a Container<'a>,
    log: &'a L,
}

impl<T: Serialize + ?Sized, L: FieldLog> Serialize for Hashed<'_, T, L> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn serialize<S: Serializer>(&self, real: S) -> Result<S::Ok, S::Error> {
        let Hashed { value, container, log } = *self;
        container.note_failure(value.serialize(Hashing { real, container, log, type_hash: type_hash::<T>() }))
    }
}

/// A real serializer.
struct Hashing<'a, S, L> {
    real: S,
    container: &'a Container<'a>,
    log: &'a L,
    type_hash: u64,
}

/// A node whose children are being written.
struct OpenNode<'a, L> {
    outer: &'a Container<'a>,
    /// Present if it is an option, list, map or variant.
    own: Option<Container<'a>>,
    log: &'a L,
    kind: NodeKind,
    /// That of a struct or variant, or empty.
    name: &'static str,
    is_variant: bool,
    has_key: bool,
}

impl<'a, S, L: FieldLog> Hashing<'a, S, L> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn start(&self, kind: NodeKind, data: NodeData<'_>) -> OpenNode<'a, L> {
        let Hashing { container: outer, log, type_hash, .. } = *self;
        let is_variant = matches!(data, NodeData::Variant { .. });
        let stored_kind = if is_variant { NodeKind::Enum } else { kind };
        if let Some(field) = FieldKind::of(stored_kind) {
            log.number(field.encoding());
        }

        // Whether an option has content makes no difference to the element around it.
        let stored_kind = if stored_kind == NodeKind::None { NodeKind::Some } else { stored_kind };
        if !matches!(stored_kind, NodeKind::Tuple | NodeKind::Newtype | NodeKind::Unit) {
            outer.add(stored_kind as u64);
        }
        if L::IS_PAIRED {
            outer.add_encoding(stored_kind);
        }
        let has_elements = matches!(stored_kind, NodeKind::Some | NodeKind::Sequence | NodeKind::Map | NodeKind::Enum);
        let own = has_elements.then(|| outer.open(type_hash ^ stored_kind as u64));

        let name = match data {
            NodeData::Variant { index, name } => {
                log.variant_starts(name);
                outer.add(index.into());
                name
            }
            NodeData::TypeName(name) => name,
            _ => "",
        };
        OpenNode { outer, own, log, kind, name, is_variant, has_key: false }
    }
}

impl<L: FieldLog> OpenNode<'_, L> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child<'c, T: ?Sized>(&'c self, value: &'c T) -> Hashed<'c, T, L> {
        Hashed { value, container: self.own.as_ref().unwrap_or(self.outer), log: self.log }
    }

    /// Returns true if a child of type `T` is a byte of a list, which then has been counted.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn counts_as_byte<T: ?Sized>(&self) -> bool {
        let is_byte = [typeid::of::<u8>(), typeid::of::<&u8>()].contains(&typeid::of::<T>());
        let (true, NodeKind::Sequence, Some(list)) = (is_byte, self.kind, &self.own) else { return false };
        list.bytes.update(|bytes| bytes + 1);
        true
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn end_child(&mut self, field: &'static str) {
        self.end_name(field);
        self.has_key = self.kind == NodeKind::Map && !self.has_key;
        if let (Some(container), false) = (&self.own, self.is_variant || self.has_key) {
            end_element::<L>(container);
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn end_name(&self, name: &'static str) {
        if !name.is_empty() {
            self.outer.add(name_hash(name.as_bytes()));
            self.log.name_ends(name);
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn end(&self) {
        self.end_name(self.name);
        if let Some(container) = &self.own {
            if self.is_variant {
                end_element::<L>(container);
            }
            container.close();
        }
    }
}

#[cfg_attr(not(debug_assertions), inline(always))]
fn end_element<L: FieldLog>(container: &Container<'_>) {
    if L::IS_PAIRED { container.end_element() } else { container.end_unpaired_element() }
}

/// A real serializer's state for the children of a node.
struct Children<'a, S, L>(S, OpenNode<'a, L>);

macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            let node = self.start(NodeKind::$kind, $data);
            self.real.$method($($argument),*).inspect(|_| node.end())
        }
    )*};
}

macro_rules! wrappers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[inline]
        fn $method<T: Serialize + ?Sized>(self, $($argument: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            let mut node = self.start(NodeKind::$kind, $data);
            let written = self.real.$method($($argument,)* &node.child(value));
            node.end_child("");
            node.end();
            written
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) -> $state:ident => $kind:ident, $data:expr;)*) => {$(
        type $state = Children<'a, S::$state, L>;

        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Result<Self::$state, S::Error> {
            let node = self.start(NodeKind::$kind, $data);
            Ok(Children(self.real.$method($($argument),*)?, node))
        }
    )*};
}

impl<'a, S: Serializer, L: FieldLog> Serializer for Hashing<'a, S, L> {
    type Ok = S::Ok;
    type Error = S::Error;

    serializer_methods!(leaves, wrappers, containers);

    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.start(NodeKind::String, NodeData::Empty);
        self.real.collect_str(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! children {
    ($($trait:ident $(with $skip:ident)?: $($method:ident($($argument:ident)?) => $field:expr),+;)*) => {$(
        impl<S: ser::$trait, L: FieldLog> ser::$trait for Children<'_, S, L> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[cfg_attr(not(debug_assertions), inline(always))]
                fn $method<T>(&mut self, $($argument: &'static str,)? value: &T) -> Result<(), S::Error>
                where
                    T: Serialize + ?Sized,
                {
                    if self.1.counts_as_byte::<T>() {
                        return self.0.$method($($argument,)? value);
                    }
                    self.0.$method($($argument,)? &self.1.child(value))?;
                    self.1.end_child($field);
                    Ok(())
                }
            )+

            $(
                fn $skip(&mut self, field: &'static str) -> Result<(), S::Error> {
                    self.1.outer.add(!name_hash(field.as_bytes()));
                    self.0.$skip(field)
                }
            )?

            #[cfg_attr(not(debug_assertions), inline(always))]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.1.end();
                self.0.end()
            }
        }
    )*};
}

child_methods!(children);
