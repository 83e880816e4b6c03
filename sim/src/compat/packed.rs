//! Carries a private operation in a released step, so that a grammar can grow although its released type cannot.
//!
//! In memory, the operation's JSON text fills the list in a released operation, marked by a value that no other case
//! uses. A case file shows the same step with named fields, as `{"Named": {...}}`. The choices that apply to a whole
//! run travel in a step of their own, so the shrinker restores their defaults by removing it.

use crate::profile::steps::{Step, Work};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The key of a carried operation in a case file.
const NAMED: &str = "Named";

/// A released operation with a variant that can hold any text.
pub(super) trait Carrier: Sized {
    fn carrying(text: &str) -> Self;

    /// Returns the text, or `None` if this is an ordinary operation.
    fn carried(&self) -> Option<String>;
}

/// The content of a carrier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Packed<Op, Settings> {
    Op(Op),
    Settings(Settings),
}

impl<Op: Serialize + DeserializeOwned, Settings: Serialize + DeserializeOwned> Packed<Op, Settings> {
    pub(super) fn pack<C: Carrier>(&self) -> C {
        // `Value` orders the keys as it does when a file is read, so a case equals its saved copy.
        C::carrying(&json!(self).to_string())
    }

    /// Returns `None` for an ordinary operation.
    ///
    /// # Panics
    /// An application has edited the carrier. Those in a file are checked when it is read.
    pub(super) fn unpack(carrier: &impl Carrier) -> Option<Self> {
        let text = carrier.carried()?;
        Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("the step {text} is invalid: {error}")))
    }
}

/// Returns the form of `workload` for a case file, or `None` if it carries nothing.
pub(super) fn with_names<W: Work<Op: Carrier> + Serialize>(workload: &W) -> Option<Value> {
    let mut named = None;
    for (at, step) in workload.steps().iter().enumerate() {
        let Some(text) = carried_by(step) else { continue };
        let op = serde_json::from_str(&text).unwrap_or(Value::String(text));
        named.get_or_insert_with(|| json!(workload))["steps"][at]["Client"]["op"] = json!({ NAMED: op });
    }
    named
}

/// Reads a workload whose named steps hold a `Content`.
pub(super) fn read<W, Content>(mut workload: Value) -> serde_json::Result<W>
where
    W: Work<Op: Carrier + Serialize> + DeserializeOwned,
    Content: DeserializeOwned,
{
    for step in workload.get_mut("steps").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(op) = step.pointer_mut("/Client/op") else { continue };
        let Some(named) = op.get(NAMED) else { continue };
        Content::deserialize(named)?;
        *op = json!(W::Op::carrying(&named.to_string()));
    }
    serde_json::from_value(workload)
}

/// Returns a line for each step.
pub(super) fn lines<W: Work<Op: Carrier>>(workload: &W) -> Vec<String> {
    let line = |step: &Step<W::Op, W::End>| match (step, carried_by(step)) {
        (Step::Client { id, client, .. }, Some(text)) => format!("step {id}, client {client}: {text}"),
        _ => step.to_string(),
    };
    workload.steps().iter().map(line).collect()
}

fn carried_by<End>(step: &Step<impl Carrier, End>) -> Option<String> {
    if let Step::Client { op, .. } = step { op.carried() } else { None }
}
