//! Finds the parts of a value that JSON would change.
//!
//! JSON holds all of serde's data model except for a few [hazards](Hazard). A type may still restore one, for example
//! by reading `null` as NaN, so a value is rejected only if its decoded copy has fewer of them.

use super::{Checked, SerdeFormat, Unchecked, unreadable};
use crate::base::sorted_map::SortedMap;
use crate::typed::trace::{NodeData, NodeKind, Observed, ReadObserver, Tracer, WriteObserver};
use crate::typed::{Codec, CodecError, Json};
use serde::Serialize;
use serde::de::{DeserializeOwned, DeserializeSeed};
use smallvec::SmallVec;
use std::cell::RefCell;

const ADVICE: &str = "change the value or its type, or use `Unchecked<Json>` to store it anyway";

impl SerdeFormat for Json {
    const IS_HUMAN_READABLE: bool = true;

    fn write(value: &impl Serialize, out: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(serde_json::to_writer(out, value)?)
    }

    fn encode_and_decode<V: Serialize + DeserializeOwned>(value: &V, out: &mut Vec<u8>) -> Checked {
        let start = out.len();
        let written = Hazards::of(value, out)?;
        let copy: V = Unchecked::<Json>::decode(&out[start..]).map_err(|cause| written.explain(&cause))?;
        if written.counts.is_empty() {
            return Ok(None);
        }
        written.check_kept_by(&Hazards::of(&copy, &mut Vec::new())?).map(|()| None)
    }

    fn trace<'a, V: DeserializeOwned>(bytes: &'a [u8], tracer: &'a Tracer<dyn ReadObserver + 'a>) {
        drop(tracer.root::<V>().deserialize(&mut serde_json::Deserializer::from_slice(bytes)));
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Hazard {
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

#[derive(Default)]
struct Hazards {
    /// By the name of the innermost field around them.
    counts: SortedMap<(&'static str, Hazard), u64>,
    fields: SmallVec<&'static str, 8>,
    /// The number of `Some`s directly around the next node.
    options: u32,
    /// True if the next node is the text of a `RawValue`.
    is_raw: bool,
}

impl Hazards {
    fn of(value: &impl Serialize, out: &mut Vec<u8>) -> Result<Hazards, CodecError> {
        let hazards = RefCell::default();
        Json::write(&Observed::new(value, &hazards), out)?;
        Ok(hazards.into_inner())
    }

    #[cold]
    fn count(&mut self, hazard: Hazard) {
        *self.counts.entry((self.fields.last().unwrap_or(&""), hazard)).or_default() += 1;
    }

    fn check_kept_by(&self, copy: &Hazards) -> Result<(), CodecError> {
        match self.counts.iter().find(|(key, count)| copy.counts.get(key).is_none_or(|kept| kept < count)) {
            Some((key, _)) => Err(format!("{}, which JSON would not restore; {ADVICE}", describe(*key)).into()),
            None => Ok(()),
        }
    }

    #[cold]
    fn explain(&self, cause: &CodecError) -> CodecError {
        match self.counts.first_key_value() {
            Some((key, _)) => unreadable(cause, &format!("{}; {ADVICE}", describe(*key))),
            None => unreadable(cause, ADVICE),
        }
    }
}

/// Shows no data, because errors end up in logs.
fn describe((field, hazard): (&str, Hazard)) -> String {
    let place = if field.is_empty() { "the value".into() } else { format!("the field `{field}`") };
    let content = match hazard {
        Hazard::Nan => "NaN",
        Hazard::Infinity | Hazard::NegativeInfinity => "an infinite float",
        Hazard::SomeNull(_) => "a `Some` around `None`, `()` or `null`",
        Hazard::WideInteger => "an integer of more than 64 bits",
        Hazard::ReservedKey => "a key that serde_json reserves",
    };
    format!("{place} holds {content}")
}

impl WriteObserver for Hazards {
    #[inline]
    fn enter<T: ?Sized>(&mut self, field: &'static str) {
        if !field.is_empty() {
            self.fields.push(field);
        }
    }

    #[inline]
    fn node(&mut self, kind: NodeKind, data: NodeData<'_>) {
        let options = std::mem::take(&mut self.options);
        let is_raw = std::mem::take(&mut self.is_raw);
        match (kind, data) {
            (_, NodeData::TypeName("$serde_json::private::RawValue")) => (self.options, self.is_raw) = (options, true),
            (_, NodeData::Text("null")) if is_raw && options > 0 => self.count(Hazard::SomeNull(options)),
            (_, NodeData::Variant { .. }) => {}
            (NodeKind::Some, _) => self.options = options + 1,
            (NodeKind::Newtype, _) => self.options = options,
            (NodeKind::None | NodeKind::Unit, _) if options > 0 => self.count(Hazard::SomeNull(options)),
            (_, NodeData::Float(float)) if float.is_nan() => self.count(Hazard::Nan),
            (_, NodeData::Float(f64::INFINITY)) => self.count(Hazard::Infinity),
            (_, NodeData::Float(f64::NEG_INFINITY)) => self.count(Hazard::NegativeInfinity),
            (_, NodeData::IsWide(true)) => self.count(Hazard::WideInteger),
            (_, NodeData::Text(text)) if text.starts_with("$serde_json::") => self.count(Hazard::ReservedKey),
            _ => {}
        }
    }

    #[inline]
    fn leave(&mut self, field: &'static str) {
        if !field.is_empty() {
            self.fields.pop();
        }
    }
}
