//! Checks an opaque part that is stored as one integer or string, such as an ID or a URL, without decoding the rest.
//!
//! [`Scalars`] copies each such part while the value is encoded, so its `Serialize` runs only once. After the whole value
//! has been encoded, and has released any locks, each copy goes to its type's `Deserialize` through the visitor method
//! that the format would call. That happens only if the type is known to ask for this very kind of scalar.

use super::SerdeFormat;
use super::matcher::is_lossless_primitive;
use crate::typed::trace::{DecodeScalar, NodeData, NodeKind, Scalar, ScalarInput, WriteObserver};
use smallvec::SmallVec;
use std::any::TypeId;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::OnceLock;

/// What an opaque type, or an option of one, asks its deserializer for.
pub(super) struct ScalarSchema {
    pub(super) decode: DecodeScalar,
    pub(super) is_option: bool,
    /// The request inside any options, and their number. Missing while every value has been `None`.
    pub(super) content: OnceLock<(NodeKind, u8)>,
}

impl ScalarSchema {
    #[inline]
    pub(super) fn may_be_scalar<F: SerdeFormat>(&self) -> bool {
        use NodeKind::*;
        self.content.get().is_none_or(|(kind, _)| match kind {
            I8 | I16 | I32 | I64 | U8 | U16 | U32 | U64 | String => true,
            // JSON stores them as an array.
            Bytes => !F::IS_HUMAN_READABLE,
            _ => false,
        })
    }
}

/// The types that the matcher has left unchecked, by the ID that a serializer sees.
pub(super) type ScalarTypes = SmallVec<(TypeId, &'static ScalarSchema), 4>;

pub(super) struct Scalars<'a, F> {
    types: &'a [(TypeId, &'static ScalarSchema)],
    /// The part that is being encoded, and the number of `Some`s that it has started with.
    open: Option<(&'static ScalarSchema, u8)>,
    copies: SmallVec<(DecodeScalar, ScalarCopy), 8>,
    text: String,
    bytes: Vec<u8>,
    /// Set if a part is not what its type will ask for.
    has_doubt: bool,
    format: PhantomData<F>,
}

enum ScalarCopy {
    None,
    Integer(u64),
    Text(Range<usize>),
    Bytes(Range<usize>),
}

impl<'a, F: SerdeFormat> Scalars<'a, F> {
    pub(super) fn new(types: &'a ScalarTypes) -> Self {
        let (copies, text, bytes) = Default::default();
        Scalars { types, open: None, copies, text, bytes, has_doubt: false, format: PhantomData }
    }

    /// Returns true if every part is certain to decode.
    pub(super) fn decode(&self) -> bool {
        !self.has_doubt
            && self.copies.iter().all(|(decode, copy)| {
                let scalar = match copy {
                    ScalarCopy::None => Scalar::None,
                    ScalarCopy::Integer(bits) => Scalar::Integer(*bits),
                    ScalarCopy::Text(range) => Scalar::Text(&self.text[range.clone()]),
                    ScalarCopy::Bytes(range) => Scalar::Bytes(&self.bytes[range.clone()]),
                };
                decode(&ScalarInput { scalar, is_json: F::IS_HUMAN_READABLE })
            })
    }

    #[inline]
    fn copy(&mut self, schema: &'static ScalarSchema, options: u8, kind: NodeKind, data: NodeData<'_>) {
        self.open = None;
        let is_expected = schema.content.get() == Some(&(kind, options));
        let copy = match (kind, data) {
            (NodeKind::Some, _) => return self.open = Some((schema, options.saturating_add(1))),
            (NodeKind::Newtype, NodeData::Empty) => return self.open = Some((schema, options)),
            (NodeKind::None, _) if schema.is_option && options == 0 => ScalarCopy::None,
            (_, NodeData::Integer(bits)) if is_expected => ScalarCopy::Integer(bits),
            // Some features of `serde_json` reserve these keys.
            (_, NodeData::Text(text)) if is_expected && !text.starts_with("$serde_json::") => {
                self.text.push_str(text);
                ScalarCopy::Text(self.text.len() - text.len()..self.text.len())
            }
            (_, NodeData::Bytes(bytes)) if is_expected && !F::IS_HUMAN_READABLE => {
                self.bytes.extend_from_slice(bytes);
                ScalarCopy::Bytes(self.bytes.len() - bytes.len()..self.bytes.len())
            }
            _ => return self.has_doubt = true,
        };
        self.copies.push((schema.decode, copy));
    }
}

impl<F: SerdeFormat> WriteObserver for Scalars<'_, F> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn enter<T: ?Sized>(&mut self, _: &'static str) {
        if !is_lossless_primitive::<F, T>() && self.open.is_none() {
            self.open = self.types.iter().find(|(id, _)| *id == typeid::of::<T>()).map(|(_, schema)| (*schema, 0));
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) {
        if let Some((schema, options)) = self.open {
            self.copy(schema, options, kind, data);
        }
    }

    #[inline]
    fn needs_text(&self) -> bool {
        self.open.is_some()
    }
}
