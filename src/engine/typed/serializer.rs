//! [`Watched`]: passes a value to a real serializer, and reports what the format would silently change.
//!
//! Both happen in one pass, so the report describes the very bytes, even if the value serializes differently each time.

use crate::base::hash::scatter;
use serde::ser::{self, Error as _, Serialize, Serializer};
use std::fmt::{Display, Write};

/// `serde_json` writes the text in this struct verbatim.
const RAW_VALUE: &str = "$serde_json::private::RawValue";

/// A part of a value that does not survive encoding. All but the first concern only JSON.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hazard {
    /// Postcard would store the text so far, and `serde_json` would panic. This one also fails the serializer.
    FailedDisplay,
    Nan,
    Infinity,
    NegativeInfinity,
    /// This many `Some`s around something that is written as `null`.
    SomeNull(u32),
    /// It becomes a float if the type leaves the choice to the format.
    WideInteger,
    /// Some features of `serde_json` give these keys a meaning.
    ReservedKey,
}

impl Hazard {
    /// Shows no data, because errors end up in logs.
    pub(super) fn describe(self, field: &str) -> String {
        let place = if field.is_empty() { "the value".into() } else { format!("the field `{field}`") };
        let content = match self {
            Hazard::FailedDisplay => "a value whose `Display` has failed",
            Hazard::Nan => "NaN",
            Hazard::Infinity | Hazard::NegativeInfinity => "an infinite float",
            Hazard::SomeNull(_) => "a `Some` around `None`, `()` or `null`",
            Hazard::WideInteger => "an integer of more than 64 bits",
            Hazard::ReservedKey => "a key that serde_json reserves",
        };
        format!("{place} holds {content}")
    }
}

/// Receives what [`Watched`] finds.
pub(super) trait Observer {
    /// Receives a hazard with the name of the innermost field around it.
    fn hazard(&self, field: &'static str, hazard: Hazard);

    /// Receives the hash of the path to each part that other values of the type may lack: a variant with data, the content
    /// of a `Some`, or the elements of a collection. Not called for JSON.
    fn branch(&self, _path: u64) {}
}

impl<F: Fn(&'static str, Hazard)> Observer for F {
    fn hazard(&self, field: &'static str, hazard: Hazard) {
        self(field, hazard);
    }
}

/// A value, a serializer, or its state for the children of a value, with their place in the whole value.
pub(super) struct Watched<'a, T> {
    inner: T,
    place: Place<'a>,
}

#[derive(Clone, Copy)]
struct Place<'a> {
    observer: &'a dyn Observer,
    field: &'static str,
    /// The hash of the field positions and branches that lead here.
    path: u64,
    /// The number of `Some`s directly around it.
    options: u32,
}

impl<'a, T> Watched<'a, T> {
    pub(super) fn new(value: T, observer: &'a dyn Observer) -> Self {
        Watched { inner: value, place: Place { observer, field: "", path: 0, options: 0 } }
    }
}

impl<'a> Place<'a> {
    fn watch<T>(self, inner: T) -> Watched<'a, T> {
        Watched { inner, place: self }
    }

    fn of_children(self) -> Place<'a> {
        Place { options: 0, ..self }
    }

    /// Returns the place after this one among the fields of a struct or tuple.
    #[inline]
    fn next(self) -> Place<'a> {
        Place { path: self.path.wrapping_add(1), ..self }
    }

    #[inline]
    fn previous(self) -> Place<'a> {
        Place { path: self.path.wrapping_sub(1), ..self }
    }

    /// Returns the place inside this one. A `branch` is reported.
    #[inline]
    fn inside(self, serializer: &impl Serializer, branch: Option<u32>) -> Place<'a> {
        if serializer.is_human_readable() {
            return self;
        }
        let path = scatter(self.path ^ branch.map_or(0, |branch| (u64::from(branch) + 1) << 32));
        if branch.is_some() {
            self.observer.branch(path);
        }
        Place { path, ..self }
    }

    fn null(self) -> Option<Hazard> {
        (self.options > 0).then_some(Hazard::SomeNull(self.options))
    }

    #[inline]
    fn text(self, text: &str) -> Option<Hazard> {
        match text {
            "null" if self.field == RAW_VALUE => self.null(),
            _ => text.starts_with("$serde_json::").then_some(Hazard::ReservedKey),
        }
    }
}

#[inline]
fn float(value: f64) -> Option<Hazard> {
    match value {
        f64::INFINITY => Some(Hazard::Infinity),
        f64::NEG_INFINITY => Some(Hazard::NegativeInfinity),
        _ => value.is_nan().then_some(Hazard::Nan),
    }
}

fn wide(fits_64_bits: bool) -> Option<Hazard> {
    (!fits_64_bits).then_some(Hazard::WideInteger)
}

impl<T: Serialize + ?Sized> Serialize for Watched<'_, &T> {
    #[inline]
    fn serialize<S: Serializer>(&self, real: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.place.watch(real))
    }
}

// Each method can have an expression that finds a hazard, given the place.
macro_rules! leaves {
    ($($method:ident($($argument:ident: $type:ty),*) $(=> |$place:pat_param| $hazard:expr)?;)*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            $(
                let $place = self.place;
                if self.inner.is_human_readable() && let Some(hazard) = $hazard {
                    self.place.observer.hazard(self.place.field, hazard);
                }
            )?
            self.inner.$method($($argument),*)
        }
    )*};
}

macro_rules! containers {
    ($($method:ident($($argument:ident: $type:ty),*) -> $state:ident, $branch:expr;)*) => {$(
        type $state = Watched<'a, S::$state>;

        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self::$state, S::Error> {
            let place = self.place.of_children().inside(&self.inner, $branch);
            Ok(place.watch(self.inner.$method($($argument),*)?))
        }
    )*};
}

type Name = &'static str;

impl<'a, S: Serializer> Serializer for Watched<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeStruct = Watched<'a, S::SerializeStruct>;

    leaves! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128) => |_| wide((i64::MIN.into()..=u64::MAX.into()).contains(&value));
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128) => |_| wide(value <= u64::MAX.into());
        serialize_f32(value: f32) => |_| float(value.into());
        serialize_f64(value: f64) => |_| float(value);
        serialize_char(value: char);
        serialize_str(value: &str) => |place| place.text(value);
        serialize_bytes(value: &[u8]);
        serialize_none() => |place| place.null();
        serialize_unit() => |place| place.null();
        serialize_unit_struct(name: Name) => |place| place.null();
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    containers! {
        serialize_seq(len: Option<usize>) -> SerializeSeq, (len != Some(0)).then_some(0);
        serialize_map(len: Option<usize>) -> SerializeMap, (len != Some(0)).then_some(0);
        serialize_tuple(len: usize) -> SerializeTuple, None;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct, None;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeTupleVariant, Some(index);
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize) -> SerializeStructVariant, Some(index);
    }

    #[inline]
    fn serialize_struct(self, name: Name, len: usize) -> Result<Self::SerializeStruct, S::Error> {
        let place = if name == RAW_VALUE { self.place } else { self.place.of_children() };
        Ok(place.inside(&self.inner, None).watch(self.inner.serialize_struct(name, len)?))
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let place = Place { options: self.place.options + 1, ..self.place }.inside(&self.inner, Some(0));
        self.inner.serialize_some(&place.watch(value))
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, &self.place.watch(value))
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let place = self.place.of_children().inside(&self.inner, Some(index));
        self.inner.serialize_newtype_variant(name, index, variant, &place.watch(value))
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let mut text = String::new();
        if write!(text, "{value}").is_err() {
            self.place.observer.hazard(self.place.field, Hazard::FailedDisplay);
            return Err(S::Error::custom(Hazard::FailedDisplay.describe(self.place.field)));
        }
        self.serialize_str(&text)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! children {
    ($($trait:ident $(with $skip:ident)?: $($method:ident($($field:ident)?) $($step:ident)?),+;)*) => {$(
        impl<S: ser::$trait> ser::$trait for Watched<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(&mut self, $($field: Name,)? value: &T) -> Result<(), S::Error> {
                    let place = Place { $(field: $field,)? ..self.place };
                    $(self.place = self.place.$step();)?
                    self.inner.$method($($field,)? &place.watch(value))
                }
            )+

            $(
                fn $skip(&mut self, field: Name) -> Result<(), S::Error> {
                    self.inner.$skip(field)
                }
            )?

            #[inline]
            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

children! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element() next;
    SerializeTupleStruct: serialize_field() next;
    SerializeTupleVariant: serialize_field() next;
    SerializeMap: serialize_key() next, serialize_value() previous;
    SerializeStruct with skip_field: serialize_field(field) next;
    SerializeStructVariant with skip_field: serialize_field(field) next;
}
