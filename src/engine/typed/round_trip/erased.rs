//! Identifies types and enum variants behind the `T: Serialize + ?Sized` bound that a serializer is given.
#![expect(unsafe_code, reason = "`Any` needs `'static` and `discriminant` needs `Sized`, and serde promises neither")]

use super::fingerprint::Fingerprint;
use super::inspect::{InspectError, Inspected, require};
use super::scalar::Scalar;
use serde::Serialize;
use serde::de::DeserializeSeed;
use std::any::TypeId;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;

/// Returns another `S` if it is the seed that serde uses for a plain `Deserialize` type.
pub(super) fn stateless_seed<'de, S: DeserializeSeed<'de>>() -> Option<S> {
    // SAFETY: `S` is a `PhantomData`, which has no bytes and no invariant.
    (typeid::of::<S>() == typeid::of::<PhantomData<S::Value>>()).then(|| unsafe { std::mem::zeroed() })
}

/// Returns a number that differs between the variants of an enum.
pub(in crate::typed) fn variant_id<T>(value: &T) -> u64 {
    hash_bits(std::mem::discriminant(value))
}

/// Returns the bits of a value that hashes as a single integer.
#[inline]
pub(super) fn hash_bits(value: impl Hash) -> u64 {
    struct Bits(u64);
    impl Hasher for Bits {
        #[inline]
        fn write(&mut self, bytes: &[u8]) {
            self.0 = bytes.iter().fold(self.0, |bits, byte| bits.rotate_left(8) ^ u64::from(*byte));
        }

        #[inline]
        fn write_u64(&mut self, bits: u64) {
            self.0 ^= bits;
        }

        fn finish(&self) -> u64 {
            self.0
        }
    }
    let mut bits = Bits(0);
    value.hash(&mut bits);
    bits.finish()
}

/// Lends a serializer what only a deserializer knows about a field's type: that it is `Sized` and `Deserialize`.
pub(super) struct TypeHandle {
    id: TypeId,
    /// The ID of a reference to the type, which is how collections serialize their elements.
    reference_id: TypeId,
    /// Its argument must point to a live value of the type.
    variant_id: unsafe fn(Pointer) -> u64,
    /// Passes a live value of the type to its callback.
    deserialize: fn(&mut Scalar<'_>, Callback<'_>) -> Inspected,
}

type Pointer = *const ();
type Callback<'a> = &'a dyn Fn(Pointer) -> Inspected;

impl TypeHandle {
    /// `S` must be the seed for a `DeserializeOwned` type, or for a field or element of one.
    pub(super) fn new<'de, S: DeserializeSeed<'de>>() -> TypeHandle {
        TypeHandle {
            id: typeid::of::<S::Value>(),
            reference_id: typeid::of::<&S::Value>(),
            // SAFETY: the caller passes an `S::Value`, whose lifetimes do not affect its discriminant.
            variant_id: |value| variant_id(unsafe { &*value.cast::<S::Value>() }),
            deserialize: |scalar, callback| {
                let seed = stateless_seed::<S>().ok_or(InspectError)?;
                // SAFETY: only a lifetime changes. As part of a `DeserializeOwned` type, `S` accepts input of any
                // lifetime, and its value cannot borrow from it. The seed has no state that could keep the input.
                let scalar = unsafe { std::mem::transmute::<&mut Scalar<'_>, &mut Scalar<'de>>(scalar) };
                let value = seed.deserialize(scalar)?;
                callback((&raw const value).cast())
            },
        }
    }

    /// Fails unless `T` is the type or a reference to it.
    #[inline(always)]
    fn is_reference<T: ?Sized>(&self) -> Inspected<bool> {
        let is_reference = self.reference_id == typeid::of::<T>();
        require(is_reference || self.id == typeid::of::<T>()).map(|()| is_reference)
    }

    pub(super) fn variant_id<T: ?Sized>(&self, value: &T) -> Inspected<u64> {
        let is_reference = self.is_reference::<T>()?;
        let value: Pointer = std::ptr::from_ref(value).cast();
        // SAFETY: `value` points to the type, or to a thin reference to it.
        Ok(unsafe { (self.variant_id)(if is_reference { *value.cast() } else { value }) })
    }

    /// Succeeds if `scalar` deserializes to a value with the fingerprint of `original`.
    #[inline]
    pub(super) fn reads_back<T: Serialize + ?Sized>(&self, scalar: &mut Scalar<'_>, original: &T) -> Inspected {
        let is_human_readable = scalar.is_human_readable;
        let fingerprint = |value: &T| Fingerprint::of(value, None, is_human_readable);
        let is_reference = self.is_reference::<T>()?;
        (self.deserialize)(scalar, &|value| {
            let pointer = if is_reference { (&raw const value).cast() } else { value };
            // SAFETY: `pointer` points to a `T`, which is `Sized`, so `&T` is thin. The value borrows nothing, because
            // its type is owned. If `T` is a reference, its `Serialize` only forwards to the value.
            let copy = unsafe { std::mem::transmute_copy::<Pointer, &T>(&pointer) };
            require(fingerprint(copy)? == fingerprint(original)?)
        })
    }
}
