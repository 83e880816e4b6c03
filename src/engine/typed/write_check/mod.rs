//! The check that the serde codecs apply to every value before it is written, on the caller's thread.
//!
//! The check answers for the codec, and the application for its own conversions. It decodes the new bytes, and looks for
//! the ways in which each format loses information: see [`json`] and [`postcard`]. It never compares the data of the
//! value with that of the copy, so rounding and hash order cannot affect it. [`Verified`](super::Verified) does that.
//!
//! Decoding costs several times as much as encoding, and most types do not need it. The parts of a type with derived
//! or [well-known](super::trace::known_types) `Deserialize` implementations have a [`Schema`], and a value that matches the schema is
//! known to pass. The schema never rejects a value. It starts empty, and [learns](learner) from the first value that
//! uses each part of the type. Of a part that is one [scalar], only that scalar is decoded.
//!
//! **Invariant:** a value is rejected if and only if it would not decode, or the format would change it.
//! **Checked by** `the_data_model_round_trips_or_is_rejected`, `attributes_round_trip_or_are_rejected` and
//! `conversions_are_left_to_the_application`.

#[cfg(feature = "serde-json")]
mod json;
mod learner;
mod matcher;
#[cfg(feature = "postcard")]
mod postcard;
mod scalar;
mod schema;
#[cfg(all(test, feature = "serde-json", feature = "postcard"))]
mod tests;

use super::CodecError;
use super::fingerprint::Fingerprint;
use super::trace::{Observed, ReadObserver, Tracer};
use learner::Learner;
use matcher::Verdict;
use scalar::{ScalarTypes, Scalars};
use schema::Schema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;
use std::marker::PhantomData;

/// The `Json` or `Postcard` codec without its [write check](super#checked-writes).
///
/// Write `MapDef<u64, User, Unchecked<Json>>` if the check is too slow for your type, or if dropping a value has side
/// effects. A write can then replace a good value with one that reads back differently or not at all. The stored format
/// is the same, so an existing map can be opened either way.
#[derive(Clone, Copy, Debug)]
pub struct Unchecked<C>(PhantomData<C>);

/// The outcome of the check, with the layouts that the value was read by if those have been hashed.
type Checked = Result<Option<Fingerprint>, CodecError>;

/// What the check needs to know about a serde format.
pub(super) trait SerdeFormat {
    /// The answer of the format's [`Serializer::is_human_readable`](serde::Serializer::is_human_readable). If it
    /// is true, the schema applies the rules of JSON.
    const IS_HUMAN_READABLE: bool;

    /// Appends the encoding of `value` to `out`.
    fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Appends the encoding of `value` to `out`, and decodes it to find out whether it passes.
    fn encode_and_decode<V: Serialize + DeserializeOwned>(value: &V, out: &mut Vec<u8>) -> Checked;

    /// Decodes `bytes` through `tracer`, and discards the result.
    fn trace<'a, V: DeserializeOwned>(bytes: &'a [u8], tracer: &'a Tracer<dyn ReadObserver + 'a>);
}

/// Appends the encoding of `value` to `out`, and fails if it would not decode or the format would change it.
#[inline]
pub(super) fn encode_checked<V, F>(value: &V, out: &mut Vec<u8>) -> Checked
where
    V: Serialize + DeserializeOwned,
    F: SerdeFormat,
{
    let schema = Schema::of(typeid::of::<V>(), F::IS_HUMAN_READABLE);
    let types = RefCell::default();
    let mut verdict = schema.check::<F>(value, &types);
    let start = out.len();
    if verdict == Verdict::Matches {
        let types = types.borrow();
        if types.is_empty() {
            return F::write(value, out).map(|()| None);
        }
        if encode_and_decode_scalars::<F>(value, &types, out)? {
            return Ok(None);
        }
        out.truncate(start);
        if types.iter().any(|(_, scalar)| scalar.content.get().is_none()) {
            verdict = Verdict::UsesNewPart;
        }
    }

    let fingerprint = F::encode_and_decode(value, out)?;
    if verdict == Verdict::UsesNewPart {
        F::trace::<V>(&out[start..], &Tracer::new(Learner::new(schema, F::IS_HUMAN_READABLE)));
    }
    if verdict == Verdict::OmitsNewField {
        schema.allow_omissions::<F>(value);
    }
    Ok(fingerprint)
}

/// Appends the encoding of `value` to `out`. Returns true if its parts of the given `types` are certain to decode.
#[inline(never)]
fn encode_and_decode_scalars<F: SerdeFormat>(
    value: &impl Serialize,
    types: &ScalarTypes,
    out: &mut Vec<u8>,
) -> Result<bool, CodecError> {
    let scalars = RefCell::new(Scalars::<F>::new(types));
    F::write(&Observed::new(value, &scalars), out)?;
    Ok(scalars.borrow().decode())
}

#[cold]
fn unreadable(cause: &CodecError, advice: &str) -> CodecError {
    format!("it could not be read back: {cause}; {advice}").into()
}
