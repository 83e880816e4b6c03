//! Converts between the steps of a private grammar and those of a released type.
//!
//! An operation that the released type can express is stored as such. Any other is [packed](super::packed), as are the
//! settings.

use super::packed::{Carrier, Packed};
use crate::profile::grammar::Simplify;
use crate::profile::steps::{Step, StepId};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The ID of the step that carries the settings, which no generated step has.
const SETTINGS_ID: StepId = 999_999;

pub(super) type Content<R> = Packed<<R as Released>::Op, <R as Released>::Settings>;

/// A released type of operation.
pub(super) trait Released: Carrier + Clone {
    type Op: Simplify + Serialize + DeserializeOwned;
    type Settings: Simplify + Serialize + DeserializeOwned + Default;

    /// Returns the meaning of an operation that is not a carrier.
    fn decode(&self, id: StepId) -> Self::Op;

    /// Returns the nearest released operation, which need not mean the same.
    fn nearest(op: &Self::Op) -> Option<Self>;
}

pub(super) fn encode<R: Released, End: Copy>(settings: R::Settings, steps: &[Step<R::Op, End>]) -> Vec<Step<R, End>> {
    let step = |step: &Step<R::Op, End>| match *step {
        Step::Client { id, client, ref op } => Step::Client { id, client, op: encode_op(id, op) },
        Step::Reopen(end) => Step::Reopen(end),
    };
    let is_default = settings == R::Settings::default();
    let carrier = Step::Client { id: SETTINGS_ID, client: 0, op: Content::<R>::Settings(settings).pack() };
    (!is_default).then_some(carrier).into_iter().chain(steps.iter().map(step)).collect()
}

fn encode_op<R: Released>(id: StepId, op: &R::Op) -> R {
    let is_exact = |released: &R| released.carried().is_none() && released.decode(id) == *op;
    R::nearest(op).filter(is_exact).unwrap_or_else(|| Content::<R>::Op(op.clone()).pack())
}

fn content<R: Released>(id: StepId, op: &R) -> Content<R> {
    Packed::unpack(op).unwrap_or_else(|| Packed::Op(op.decode(id)))
}

pub(super) fn decode<R: Released, End: Copy>(stored: &[Step<R, End>]) -> (R::Settings, Vec<Step<R::Op, End>>) {
    let mut settings = R::Settings::default();
    let mut steps = Vec::new();
    for step in stored {
        match *step {
            Step::Client { id, client, ref op } => match content(id, op) {
                Packed::Op(op) => steps.push(Step::Client { id, client, op }),
                Packed::Settings(carried) => settings = carried,
            },
            Step::Reopen(end) => steps.push(Step::Reopen(end)),
        }
    }
    (settings, steps)
}

/// Returns copies of `steps` in which step `at` is simpler.
pub(super) fn smaller<R: Released, End: Copy>(steps: &[Step<R, End>], at: usize) -> Vec<Vec<Step<R, End>>> {
    let Step::Client { id, client, ref op } = steps[at] else { return Vec::new() };
    let candidates: Vec<R> = match content(id, op) {
        Packed::Op(op) => op.simpler().iter().filter(|it| **it != op).map(|it| encode_op(id, it)).collect(),
        Packed::Settings(settings) => {
            let simpler = settings.simpler().into_iter().filter(|it| *it != settings);
            simpler.map(|it| Content::<R>::Settings(it).pack()).collect()
        }
    };

    let with_op = |op| {
        let mut steps = steps.to_vec();
        steps[at] = Step::Client { id, client, op };
        steps
    };
    candidates.into_iter().map(with_op).collect()
}

/// Returns `steps` with `change` applied to every operation.
pub(super) fn with_each<R: Released, End: Copy>(steps: &[Step<R, End>], change: fn(&mut R::Op)) -> Vec<Step<R, End>> {
    let mut steps = steps.to_vec();
    for step in &mut steps {
        if let Step::Client { id, op: stored, .. } = step
            && let Packed::Op(mut op) = content(*id, stored)
        {
            change(&mut op);
            *stored = encode_op(*id, &op);
        }
    }
    steps
}
