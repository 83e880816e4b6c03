//! [`VisitorInfo`]: who wrote a serde visitor, and which of its names are aliases.
//!
//! The author is known only from the visitor's type name. A name that is not recognized counts as application code,
//! which is decoded and checked on every write, so a change in the compiler or in serde cannot hide a bad value.

use super::Names;
use super::known_types::{FIXED_LAYOUT_VISITORS, is_one_of};
use serde::de::value::{Error, StrDeserializer};
use serde::de::{DeserializeSeed, Visitor};
use std::any::{TypeId, type_name};
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::sync::OnceLock;

const BUCKETS: usize = 256;

static VISITORS: TypeTable<VisitorInfo> = TypeTable::new();

pub(in crate::typed) struct VisitorInfo {
    pub(in crate::typed) id: TypeId,
    /// The type that it produces.
    pub(in crate::typed) value_name: &'static str,
    /// True for the output of serde's derive macro, including that for a `remote` type.
    pub(in crate::typed) is_derived: bool,
    /// True if it is derived as part of an `impl Deserialize`, so that no application code runs around it.
    pub(in crate::typed) is_derived_impl: bool,
    /// True if it is derived, or from a crate whose visitors never choose their layout by the data.
    #[cfg_attr(not(feature = "postcard"), expect(dead_code, reason = "only shapes need it"))]
    pub(in crate::typed) has_fixed_layout: bool,
    members: OnceLock<Vec<Member>>,
}

/// A field or variant of a derived type.
pub(in crate::typed) struct Member {
    /// Its name and aliases.
    pub(in crate::typed) names: Names,
    id: Option<u64>,
}

impl VisitorInfo {
    pub(super) fn of<'de, V: Visitor<'de>>() -> &'static VisitorInfo {
        let id = typeid::of::<V>();
        VISITORS.get_or_insert(id, &|| VisitorInfo::new(id, type_name::<V>(), type_name::<V::Value>()))
    }

    fn new(id: TypeId, name: &str, value_name: &'static str) -> VisitorInfo {
        // A visitor that wraps a derived one has that name among its arguments.
        let path = without_arguments(name);
        let is_derived = path.contains("::_::<impl ") && path.ends_with("::__Visitor");
        let is_derived_impl = is_derived && path.contains("::_::<impl serde") && path.contains("::Deserialize");
        let has_fixed_layout = is_derived || is_one_of(path.trim_start_matches('<'), FIXED_LAYOUT_VISITORS);
        VisitorInfo { id, value_name, is_derived, is_derived_impl, has_fixed_layout, members: OnceLock::new() }
    }

    /// Returns `None` until a derived visitor has asked for a name.
    pub(in crate::typed) fn members(&self) -> Option<&[Member]> {
        self.members.get().map(Vec::as_slice)
    }

    /// Groups `names` with their aliases, which serde lists next to each other. It has no members if that fails.
    pub(super) fn learn_members(&self, names: Names, identify: fn(&str) -> Option<u64>) {
        self.members.get_or_init(|| {
            let mut members = Vec::<Member>::new();
            for (at, name) in names.iter().enumerate() {
                let id = identify(name);
                match members.last_mut() {
                    _ if id.is_none() || names[..at].contains(name) => return Vec::new(),
                    Some(last) if last.id == id => last.names = &names[at - last.names.len()..=at],
                    _ => members.push(Member { names: &names[at..=at], id }),
                }
            }
            members
        });
    }

    /// Returns the position of the member that a derived `identifier` stands for.
    pub(super) fn position_of<T>(&self, identifier: &T) -> Option<usize> {
        let id = Some(hash_bits(std::mem::discriminant(identifier)));
        self.members()?.iter().position(|member| member.id == id)
    }
}

/// Returns another `S` if it is the seed that serde uses for a plain `Deserialize` type.
pub(super) fn stateless_seed<'de, S: DeserializeSeed<'de>>() -> Option<S> {
    #[expect(unsafe_code, reason = "serde passes a seed by value, and does not promise that it is `'static`")]
    // SAFETY: `S` is a `PhantomData`, which has no bytes and no invariant.
    (typeid::of::<S>() == typeid::of::<PhantomData<S::Value>>()).then(|| unsafe { std::mem::zeroed() })
}

/// Looks up a name in the identifier enum that serde derives, which runs no application code.
pub(super) fn identify<'de, S: DeserializeSeed<'de>>(name: &str) -> Option<u64> {
    let identifier = stateless_seed::<S>()?.deserialize(StrDeserializer::<Error>::new(name)).ok()?;
    Some(hash_bits(std::mem::discriminant(&identifier)))
}

pub(in crate::typed) fn without_arguments(type_name: &str) -> &str {
    let mut depth = 0;
    let start = type_name.rfind(|character| {
        depth += i32::from(character == '>') - i32::from(character == '<');
        depth == 0
    });
    start.filter(|at| type_name[*at..].starts_with('<')).map_or(type_name, |at| &type_name[..at])
}

/// An insert-only hash table, which readers search without a lock.
pub(in crate::typed) struct TypeTable<T>([OnceLock<Box<TypeEntry<T>>>; BUCKETS]);

struct TypeEntry<T> {
    id: TypeId,
    value: T,
    next: OnceLock<Box<TypeEntry<T>>>,
}

impl<T> TypeTable<T> {
    pub(in crate::typed) const fn new() -> Self {
        TypeTable([const { OnceLock::new() }; BUCKETS])
    }

    #[inline]
    pub(in crate::typed) fn get_or_insert(&self, id: TypeId, create: &dyn Fn() -> T) -> &T {
        let mut slot = &self.0[hash_bits(id) as usize % BUCKETS];
        loop {
            let entry = slot.get_or_init(|| Box::new(TypeEntry { id, value: create(), next: OnceLock::new() }));
            if entry.id == id {
                return &entry.value;
            }
            slot = &entry.next;
        }
    }
}

/// Returns the bits of a value that hashes as a single integer.
#[inline]
pub(in crate::typed) fn hash_bits(value: impl Hash) -> u64 {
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

        #[inline]
        fn finish(&self) -> u64 {
            self.0
        }
    }
    let mut bits = Bits(0);
    value.hash(&mut bits);
    bits.finish()
}

#[cfg(all(test, feature = "postcard"))]
mod tests {
    use super::*;

    #[test]
    fn only_visitors_of_known_crates_have_a_fixed_layout() {
        let is_fixed = |name| VisitorInfo::new(TypeId::of::<()>(), name, "").has_fixed_layout;
        assert!(is_fixed("time::serde::visitor::Visitor<time::date::Date>"));
        assert!(is_fixed("serde_with::de::impls::<impl DeserializeAs<'_, [_; N]> for [_; N]>::ArrayVisitor<u8>"));
        assert!(!is_fixed("app::time::serde::Visitor<time::serde::visitor::Visitor<time::date::Date>>"));
    }
}
