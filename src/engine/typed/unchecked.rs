//! The [`Unchecked`] codecs.

use std::marker::PhantomData;

/// The `Json` or `Postcard` codec without its checks. The stored bytes are the same.
///
/// `Unchecked<Json>` does not decode what it writes, and ignores the stored fields that the type lacks. Use it if the
/// check is too slow, or if decoding or dropping a value has side effects. A write can then replace a good value with
/// one that reads back differently or not at all.
///
/// `Unchecked<Postcard>` takes types that have no `Schema`, such as recursive ones. Nothing but the map's
/// [version](super::MapDef::version) then identifies the type, so you have to declare one, and raise it with every
/// change. It does not open a map that has a recorded schema.
#[derive(Clone, Copy, Debug)]
pub struct Unchecked<C>(PhantomData<C>);
