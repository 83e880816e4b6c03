//! The check that the serde codecs apply to every value before it is written, on the caller's thread.
//!
//! The general method is to decode the new bytes and compare the result with the value. Values need not implement
//! `PartialEq`, so the comparison uses a [`Fingerprint`] of what each of them passes to a serializer.
//!
//! Decoding costs several times as much as encoding, and most types do not need it. The parts of a type with derived
//! or [well-known](known_types) `Deserialize` implementations have a [`Schema`], and a value that matches the schema is
//! known to read back. The schema never rejects a value: whatever does not match is decoded and compared. It starts
//! empty, and grows by [tracing](mod@trace) the first value that uses each part of the type.
//!
//! **Invariant:** a value is accepted if and only if it reads back equal, as far as its `Serialize` implementation
//! reveals. **Checked by** `the_data_model_round_trips_or_is_rejected` and `attributes_round_trip_or_are_rejected`.

mod erased;
mod fingerprint;
mod inspect;
pub(super) mod known_types;
mod matcher;
mod scalar;
mod schema;
mod stable_fields;
#[cfg(all(test, feature = "serde-json", feature = "postcard"))]
mod tests;
mod trace;

#[cfg(feature = "postcard")]
pub(super) use erased::variant_id;

use super::{Codec, CodecError};
use fingerprint::{Fingerprint, Outline};
use schema::Schema;
use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed};
use stable_fields::Fields;
use std::fmt::Display;
use std::marker::PhantomData;

/// The `Json` or `Postcard` codec without the check that each value reads back unchanged.
///
/// Write `MapDef<u64, User, Unchecked<Json>>` if the check is too slow for your type, or if the type changes its values
/// on purpose. A write can then replace a good value with one that reads back differently or not at all. The stored
/// format is the same, so an existing map can be opened either way.
#[derive(Clone, Copy, Debug)]
pub struct Unchecked<C>(PhantomData<C>);

/// What the check needs to know about a serde format.
pub(super) trait SerdeFormat {
    /// The answer of the format's [`Serializer::is_human_readable`](serde::Serializer::is_human_readable). If it
    /// is true, the schema applies the rules of JSON.
    const IS_HUMAN_READABLE: bool;
    /// The usual causes of a rejection, and the remedy.
    const ADVICE: &str;

    /// Runs `seed` on the format's deserializer, and discards the result.
    fn feed<'de>(bytes: &'de [u8], seed: impl DeserializeSeed<'de>);
}

/// Appends the encoding of `value` to `out`, and fails unless it reads back unchanged.
#[inline]
pub(super) fn encode_checked<V, F>(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError>
where
    V: Serialize + DeserializeOwned,
    F: SerdeFormat,
    Unchecked<F>: Codec<V>,
{
    let start = out.len();
    Unchecked::<F>::encode(value, out)?;
    let schema = Schema::of(typeid::of::<V>(), F::IS_HUMAN_READABLE);
    if schema.matches::<F>(value) {
        return Ok(());
    }

    let fingerprint = |value: &V| Fingerprint::of(value, Some(schema), F::IS_HUMAN_READABLE);
    let mut written = fingerprint(value)?;
    if written.needs_trace {
        trace::trace::<V, F>(schema, &out[start..]);
        if schema.matches::<F>(value) {
            return Ok(());
        }
        written = fingerprint(value)?;
    }

    let copy = Unchecked::<F>::decode(&out[start..]).map_err(|cause| unreadable(&cause, F::ADVICE))?;
    if written == fingerprint(&copy).map_err(|cause| unreadable(&cause, F::ADVICE))? {
        schema.learn_from::<F>(value);
        return Ok(());
    }
    examine_mismatch::<V, F>(schema, value, &out[start..], &copy)
}

/// Explains why `value` and `copy` have different fingerprints, unless the reason is harmless.
#[cold]
fn examine_mismatch<V: Serialize, F: SerdeFormat>(
    schema: &'static Schema,
    value: &V,
    encoded: &[u8],
    copy: &V,
) -> Result<(), CodecError>
where
    Unchecked<F>: Codec<V>,
{
    let encode = || {
        let mut bytes = Vec::new();
        Unchecked::<F>::encode(value, &mut bytes).map(|()| bytes)
    };

    // A value with a random nonce or a shared counter differs even from itself.
    let difference = if encode()? == encoded {
        let outline = |value: &V| Outline::of(value, Some(schema), F::IS_HUMAN_READABLE);
        outline(value)?.difference(&outline(copy)?)
    } else {
        let fields = |value: &V| Fields::of(value, F::IS_HUMAN_READABLE);
        stable_fields::difference(fields(copy)?, &|| fields(value), &|| fields(&Unchecked::<F>::decode(&encode()?)?))?
    };
    match difference {
        Some(difference) => Err(format!("{difference}; {}", F::ADVICE).into()),
        None => Ok(()),
    }
}

#[cold]
fn unreadable(cause: &dyn Display, advice: &str) -> CodecError {
    format!("it could not be read back: {cause}; {advice}").into()
}
