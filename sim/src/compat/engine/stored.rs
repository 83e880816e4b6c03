//! Converts between the engine's steps and either released form of them, that of profile `engine` or of `txn`.
//!
//! An operation that the released type can express is stored as such. Any other is [packed](crate::compat::packed), as
//! are the settings.

use super::case::End;
use crate::check::value::StepId;
use crate::compat::packed::{Carrier, Packed};
use crate::profile::engine::op::EngineOp;
use crate::profile::engine::shrink;
use crate::profile::engine::workload::{self, Settings};
use crate::profile::steps::Step;

/// The ID of the step that carries the settings, which no generated step has.
const SETTINGS_ID: StepId = 999_999;

pub(in crate::compat) type Content = Packed<EngineOp, Settings>;

/// A released type of operation.
pub(in crate::compat) trait Released: Carrier + Clone {
    /// Returns the meaning of an operation that is not a carrier.
    fn decode(&self, id: StepId) -> EngineOp;

    /// Returns the nearest released operation, which need not mean the same.
    fn nearest(op: &EngineOp) -> Option<Self>;
}

pub(in crate::compat) fn encode<R: Released>(settings: Settings, steps: &[workload::Step]) -> Vec<Step<R, End>> {
    let step = |step: &workload::Step| match *step {
        Step::Client { id, client, ref op } => Step::Client { id, client, op: encode_op(id, op) },
        Step::Reopen(end) => Step::Reopen(end),
    };
    let carrier = Step::Client { id: SETTINGS_ID, client: 0, op: Content::Settings(settings).pack() };
    (settings != Settings::default()).then_some(carrier).into_iter().chain(steps.iter().map(step)).collect()
}

fn encode_op<R: Released>(id: StepId, op: &EngineOp) -> R {
    let is_exact = |released: &R| released.carried().is_none() && released.decode(id) == *op;
    R::nearest(op).filter(is_exact).unwrap_or_else(|| Content::Op(op.clone()).pack())
}

fn content<R: Released>(id: StepId, op: &R) -> Content {
    Content::unpack(op).unwrap_or_else(|| Content::Op(op.decode(id)))
}

pub(in crate::compat) fn decode<R: Released>(stored: &[Step<R, End>]) -> (Settings, Vec<workload::Step>) {
    let mut settings = Settings::default();
    let mut steps = Vec::new();
    for step in stored {
        match *step {
            Step::Client { id, client, ref op } => match content(id, op) {
                Content::Op(op) => steps.push(Step::Client { id, client, op }),
                Content::Settings(carried) => settings = carried,
            },
            Step::Reopen(end) => steps.push(Step::Reopen(end)),
        }
    }
    (settings, steps)
}

/// Returns copies of `steps` in which step `at` is simpler.
pub(in crate::compat) fn smaller<R: Released>(steps: &[Step<R, End>], at: usize) -> Vec<Vec<Step<R, End>>> {
    let Step::Client { id, client, ref op } = steps[at] else { return Vec::new() };
    let candidates: Vec<R> = match content(id, op) {
        Content::Op(op) => shrink::smaller(&op)
            .iter()
            .filter(|smaller| **smaller != op)
            .map(|smaller| encode_op(id, smaller))
            .collect(),
        Content::Settings(settings) => {
            let plainer = shrink::plainer(settings).into_iter().filter(|plainer| *plainer != settings);
            plainer.map(|plainer| Content::Settings(plainer).pack()).collect()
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
pub(in crate::compat) fn with_each<R: Released>(
    steps: &[Step<R, End>],
    change: fn(&mut EngineOp),
) -> Vec<Step<R, End>> {
    let mut steps = steps.to_vec();
    for step in &mut steps {
        if let Step::Client { id, op: stored, .. } = step
            && let Content::Op(mut op) = content(*id, stored)
        {
            change(&mut op);
            *stored = encode_op(*id, &op);
        }
    }
    steps
}
