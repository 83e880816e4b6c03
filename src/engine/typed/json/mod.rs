//! The [`Json`] codec.
//!
//! JSON holds all of serde's data model except for a few [hazards](Hazard). A type may still restore one, for example
//! by reading `null` as NaN, so a write is refused only if its decoded copy has fewer of them.
//!
//! **Invariant:** a value that has been accepted decodes, and no read drops a field that is not declared as removed.
//! **Checked by** `values_round_trip_or_are_refused` and `a_field_that_the_type_ignores_fails_the_read`.

mod fields;
mod loss;
mod reader;
#[cfg(test)]
mod tests;

use super::serializer::{Hazard, Watched};
use super::{Codec, CodecError, Unchecked};
use crate::base::sorted_map::SortedMap;
use loss::RoundTrip;
use reader::read;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::ser::{CompactFormatter, Formatter};
use std::cell::RefCell;
use std::io;

const WRITE_ADVICE: &str = "change the value or its type, or use `Unchecked<Json>` to store it anyway";

/// Stores serde values as JSON. Needs the `serde-json` feature.
///
/// Choose it if the value type will change: you can reorder fields, add `#[serde(default)]` ones, and rename them with
/// an `alias`.
///
/// # Reads
/// A stored field that the type would ignore is a [`Decode`](crate::ErrorKind::Decode) error that names it, because
/// writing the value back would erase it. If you have removed the field on purpose, say so with
/// [`removed_fields`](super::MapDef::removed_fields).
///
/// # Writes
/// Each write decodes its value again, and fails with [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if that
/// fails or if the copy has lost something:
///
/// - a field, as when an `untagged` enum reads back as an earlier variant;
/// - NaN, infinity, `Some(None)` or `Some(())`, unless the type restores them;
/// - an integer of more than 64 bits under `tag`, `untagged` or `flatten`.
///
/// Only names are compared, so the type may round its values. [`Verified`](super::Verified) refuses that too. The check
/// runs `Deserialize`, `Serialize` and `Drop` on a copy. If those have side effects, use [`Unchecked`].
///
/// Finite floats are stored exactly. For that, the feature turns on `float_roundtrip` in `serde_json`, which affects
/// your whole application. Values can be nested 127 levels deep.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Json;

impl<V: Serialize + DeserializeOwned> Codec<V> for Json {
    fn format_id() -> String {
        <Unchecked<Json> as Codec<V>>::format_id()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = out.len();
        let hazards = write(value, out)?;
        let json = &out[start..];
        let (copy, omissions) = read::<V>(json).map_err(|cause| unreadable(&cause, &hazards))?;

        let mut rewritten = Vec::with_capacity(json.len());
        check_hazards_kept(&hazards, &write(&copy, &mut rewritten)?)?;
        if rewritten != json
            && let Some(field) = RoundTrip::new(json, &rewritten, &omissions.ignored).lost_field(&[], None)
        {
            return Err(format!("it would read back without the field `{field}`; {WRITE_ADVICE}").into());
        }
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Self::decode_without(bytes, &[])
    }

    fn decode_without(bytes: &[u8], removed_fields: &[&str]) -> Result<V, CodecError> {
        let (value, omissions) = read::<V>(bytes)?;
        if !omissions.are_possible {
            return Ok(value);
        }

        let rewritten = rewrite(&value, bytes.len());
        let recode = |json: &[u8]| read::<V>(json).ok().map(|(value, _)| rewrite(&value, json.len()));
        if rewritten != bytes
            && let Some(field) =
                RoundTrip::new(bytes, &rewritten, &omissions.ignored).lost_field(removed_fields, Some(&recode))
        {
            let remedy = "if you have removed it on purpose, list it in `MapDef::removed_fields`";
            return Err(format!("the type would drop the stored field `{field}` ({remedy})").into());
        }
        Ok(value)
    }
}

impl<V: Serialize + DeserializeOwned> Codec<V> for Unchecked<Json> {
    fn format_id() -> String {
        "json".into()
    }

    fn encode(value: &V, out: &mut Vec<u8>) -> Result<(), CodecError> {
        write(value, out).map(drop)
    }

    fn decode(bytes: &[u8]) -> Result<V, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// How often each hazard occurs, by the name of the innermost field around it.
type Hazards = SortedMap<(&'static str, Hazard), u64>;

fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<Hazards, CodecError> {
    let hazards = RefCell::new(Hazards::new());
    let count = |field, hazard| *hazards.borrow_mut().entry((field, hazard)).or_default() += 1;
    Watched::new(value, &count).serialize(&mut serde_json::Serializer::with_formatter(out, ExactFloats))?;
    Ok(hazards.take())
}

/// Under `tag`, `untagged` and `flatten`, serde reads an `f32` as an `f64` first. Of all shortest representations, rounding
/// twice changes only this one.
const ROUNDS_TWICE: f32 = 7.038531e-26;

struct ExactFloats;

impl Formatter for ExactFloats {
    fn write_f32<W: io::Write + ?Sized>(&mut self, writer: &mut W, value: f32) -> io::Result<()> {
        if value.abs() == ROUNDS_TWICE {
            return CompactFormatter.write_f64(writer, value.into());
        }
        CompactFormatter.write_f32(writer, value)
    }
}

/// Encodes a value that has been read. If that fails, none of its fields count as kept.
fn rewrite(value: &impl Serialize, bytes_expected: usize) -> Vec<u8> {
    let mut json = Vec::with_capacity(bytes_expected);
    if write(value, &mut json).is_err() {
        json.clear();
    }
    json
}

fn check_hazards_kept(written: &Hazards, copy: &Hazards) -> Result<(), CodecError> {
    match written.iter().find(|(key, count)| copy.get(key) < Some(count)) {
        Some(((field, hazard), _)) => {
            Err(format!("{}, which JSON would not restore; {WRITE_ADVICE}", hazard.describe(field)).into())
        }
        None => Ok(()),
    }
}

#[cold]
fn unreadable(cause: &serde_json::Error, hazards: &Hazards) -> CodecError {
    let hint = hazards.first_key_value().map(|((field, hazard), _)| hazard.describe(field) + "; ");
    format!("it could not be read back: {cause}; {}{WRITE_ADVICE}", hint.unwrap_or_default()).into()
}
