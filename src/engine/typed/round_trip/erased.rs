//! Identifies types and enum variants behind the `T: Serialize + ?Sized` bound that a serializer is given.
#![expect(unsafe_code, reason = "`Any` needs `'static` and `discriminant` needs `Sized`, and serde promises neither")]

use super::fingerprint::Fingerprint;
use super::inspect::{Inspected, require};
use super::scalar::Scalar;
use serde::Serialize;
use serde::de::DeserializeSeed;
use std::any::TypeId;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;

/// Returns the ID that `T` would have if all its lifetimes were `'static`.
#[inline(always)]
pub(super) fn type_id<T: ?Sized>() -> TypeId {
    trait Identify {
        fn id(&self) -> TypeId
        where
            Self: 'static;
    }
    impl<T: ?Sized> Identify for PhantomData<T> {
        #[inline(always)]
        fn id(&self) -> TypeId
        where
            Self: 'static,
        {
            TypeId::of::<T>()
        }
    }
    // SAFETY: only a lifetime changes, on an object that holds no data and whose method returns no reference.
    unsafe { std::mem::transmute::<&dyn Identify, &(dyn Identify + 'static)>(&PhantomData::<T>) }.id()
}

/// Returns a number that differs between the variants of an enum.
pub(super) fn variant_id<T>(value: &T) -> u64 {
    struct Bits(u64);
    impl Hasher for Bits {
        fn write(&mut self, bytes: &[u8]) {
            self.0 = bytes.iter().fold(self.0, |bits, byte| bits.rotate_left(8) ^ u64::from(*byte));
        }

        fn finish(&self) -> u64 {
            self.0
        }
    }
    let mut bits = Bits(0);
    std::mem::discriminant(value).hash(&mut bits);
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
    pub(super) fn new<'de, S: DeserializeSeed<'de>>() -> TypeHandle {
        TypeHandle {
            id: type_id::<S::Value>(),
            reference_id: type_id::<&S::Value>(),
            // SAFETY: the caller passes an `S::Value`, whose lifetimes do not affect its discriminant.
            variant_id: |value| variant_id(unsafe { &*value.cast::<S::Value>() }),
            deserialize: |scalar, callback| {
                require(type_id::<S>() == type_id::<PhantomData<S::Value>>())?;
                // SAFETY: `S` is a `PhantomData`.
                let seed: S = unsafe { std::mem::zeroed() };
                let value = seed.deserialize(scalar)?;
                callback((&raw const value).cast())
            },
        }
    }

    #[inline(always)]
    pub(super) fn is<T: ?Sized>(&self) -> bool {
        self.id == type_id::<T>()
    }

    /// Fails unless `T` is the type or a reference to it.
    #[inline(always)]
    fn is_reference<T: ?Sized>(&self) -> Inspected<bool> {
        let is_reference = self.reference_id == type_id::<T>();
        require(is_reference || self.is::<T>()).map(|()| is_reference)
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
            // `Scalar` lends nothing. If `T` is a reference, its `Serialize` only forwards to the value.
            let copy = unsafe { std::mem::transmute_copy::<Pointer, &T>(&pointer) };
            require(fingerprint(copy)? == fingerprint(original)?)
        })
    }
}
