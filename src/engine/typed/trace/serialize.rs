//! [`Observed`]: reports the nodes of a value while a real serializer writes them.
//!
//! Both happen in one pass, so the report describes the very bytes, even if the value serializes differently each time.

use super::{NodeData, NodeKind, child_methods, serializer_methods};
use serde::ser::{self, Serialize, Serializer};
use std::cell::RefCell;

pub(in crate::typed) trait WriteObserver {
    /// Starts a value of type `T`. `field` is empty unless it belongs to a struct.
    fn enter<T: ?Sized>(&mut self, field: &'static str);

    /// Comes before the serializer sees the node.
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>);

    #[inline]
    fn leave(&mut self, _field: &'static str) {}

    /// Returns true if the next node needs its text even if that has to be formatted first.
    fn needs_text(&self) -> bool {
        false
    }
}

pub(in crate::typed) struct Observed<'a, T: ?Sized, O> {
    value: &'a T,
    field: &'static str,
    observer: &'a RefCell<O>,
}

impl<'a, T: ?Sized, O> Observed<'a, T, O> {
    pub(in crate::typed) fn new(value: &'a T, observer: &'a RefCell<O>) -> Self {
        Observed { value, field: "", observer }
    }
}

impl<T: Serialize + ?Sized, O: WriteObserver> Serialize for Observed<'_, T, O> {
    #[inline]
    fn serialize<S: Serializer>(&self, real: S) -> Result<S::Ok, S::Error> {
        self.observer.borrow_mut().enter::<T>(self.field);
        let written = if typeid::of::<T>() == typeid::of::<Vec<u8>>() {
            self.observer.borrow_mut().node(NodeKind::Bytes, NodeData::Empty);
            self.value.serialize(real)
        } else {
            self.value.serialize(Tee(real, self.observer))
        };
        self.observer.borrow_mut().leave(self.field);
        written
    }
}

/// A real serializer, or its state for the children of a node.
struct Tee<'a, S, O>(S, &'a RefCell<O>);

macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.1.borrow_mut().node(NodeKind::$kind, $data);
            self.0.$method($($argument),*)
        }
    )*};
}

macro_rules! wrappers {
    ($($method:ident($($argument:ident: $type:ty),*) => $kind:ident, $data:expr;)*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($argument: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            self.1.borrow_mut().node(NodeKind::$kind, $data);
            self.0.$method($($argument,)* &Observed::new(value, self.1))
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) -> $state:ident => $kind:ident, $data:expr;)*) => {$(
        type $state = Tee<'a, S::$state, O>;

        #[cfg_attr(not(debug_assertions), inline(always))]
        fn $method(self, $($argument: $type),*) -> Result<Self::$state, S::Error> {
            self.1.borrow_mut().node(NodeKind::$kind, $data);
            Ok(Tee(self.0.$method($($argument),*)?, self.1))
        }
    )*};
}

impl<'a, S: Serializer, O: WriteObserver> Serializer for Tee<'a, S, O> {
    type Ok = S::Ok;
    type Error = S::Error;

    serializer_methods!(leaves, wrappers, containers);

    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        if self.1.borrow().needs_text() {
            return self.serialize_str(&value.to_string());
        }
        self.1.borrow_mut().node(NodeKind::String, NodeData::Empty);
        self.0.collect_str(value)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! children {
    ($($trait:ident $(with $skip:ident)?: $($method:ident($($argument:ident)?) => $field:expr),+;)*) => {$(
        impl<S: ser::$trait, O: WriteObserver> ser::$trait for Tee<'_, S, O> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T>(&mut self, $($argument: &'static str,)? value: &T) -> Result<(), S::Error>
                where
                    T: Serialize + ?Sized,
                {
                    self.0.$method($($argument,)? &Observed { value, field: $field, observer: self.1 })
                }
            )+

            $(
                fn $skip(&mut self, field: &'static str) -> Result<(), S::Error> {
                    self.0.$skip(field)
                }
            )?

            fn end(self) -> Result<S::Ok, S::Error> {
                self.0.end()
            }
        }
    )*};
}

child_methods!(children);
