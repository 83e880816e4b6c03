//! [`inspect`]: shows one node of a value to an [`Inspector`], which decides whether to descend. Nothing is written.

use super::{NodeData, NodeKind, child_methods, serializer_methods};
use serde::ser::{self, Serialize, Serializer};
use std::fmt;

/// Receives one node of a value, and then its children. It cannot fail, because `Serialize` might unwrap the error.
pub(in crate::typed) trait Inspector {
    const IS_HUMAN_READABLE: bool;

    fn node(&mut self, kind: NodeKind, data: NodeData<'_>);

    /// `field` is empty unless the node is a struct.
    fn child<T: Serialize + ?Sized>(&mut self, field: &'static str, value: &T);

    /// Takes the place of `child` for a field that `skip_serializing_if` omits.
    fn omitted(&mut self, field: &'static str);
}

/// Fails if the value's own `Serialize` does.
#[cfg_attr(not(debug_assertions), inline(always))]
pub(in crate::typed) fn inspect<T: Serialize + ?Sized>(value: &T, inspector: &mut impl Inspector) -> fmt::Result {
    value.serialize(Adapter(inspector))
}

struct Adapter<'a, I>(&'a mut I);

macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> fmt::Result {
            self.0.node(NodeKind::$kind, $data);
            Ok(())
        }
    )*};
}

macro_rules! wrappers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method<T: Serialize + ?Sized>(self, $($argument: $type,)* value: &T) -> fmt::Result {
            self.0.node(NodeKind::$kind, $data);
            self.0.child("", value);
            Ok(())
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) -> $state:ident => $kind:ident, $data:expr;)*) => {$(
        type $state = Self;

        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Result<Self, fmt::Error> {
            self.0.node(NodeKind::$kind, $data);
            Ok(self)
        }
    )*};
}

impl<I: Inspector> Serializer for Adapter<'_, I> {
    type Ok = ();
    type Error = fmt::Error;

    serializer_methods!(leaves, wrappers, containers);

    fn is_human_readable(&self) -> bool {
        I::IS_HUMAN_READABLE
    }
}

macro_rules! children {
    ($($trait:ident $(with $skip:ident)?: $($method:ident($($argument:ident)?) => $field:expr),+;)*) => {$(
        impl<I: Inspector> ser::$trait for Adapter<'_, I> {
            type Ok = ();
            type Error = fmt::Error;

            $(
                #[cfg_attr(not(debug_assertions), inline(always))]
                fn $method<T: Serialize + ?Sized>(&mut self, $($argument: &'static str,)? value: &T) -> fmt::Result {
                    self.0.child($field, value);
                    Ok(())
                }
            )+

            $(
                #[inline]
                fn $skip(&mut self, field: &'static str) -> fmt::Result {
                    self.0.omitted(field);
                    Ok(())
                }
            )?

            #[inline]
            fn end(self) -> fmt::Result {
                Ok(())
            }
        }
    )*};
}

child_methods!(children);
