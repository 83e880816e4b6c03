//! The released types of the simulator's profiles, and their conversion to and from the workloads in `profile`.
//!
//! Applications build and match [`Profile`], [`Workload`] and the types in the `case` modules exhaustively, and case
//! files store them, so none of them can gain a field or a variant. Whatever they cannot name is [`packed`] into a
//! value that older cases never use. Only this module knows those encodings: it encodes a workload that a seed has
//! generated, and decodes a case once, before it runs. `profile` re-exports these items at their released paths.

pub(crate) mod aof;
pub(crate) mod cluster;
pub(crate) mod engine;
pub(crate) mod node;
mod packed;
mod profile;
pub mod redis;
pub mod replica;
mod stored;
pub(crate) mod txn;
mod workload;

pub use profile::Profile;
pub use workload::Workload;

use crate::profile::steps::Step;

/// Converts the operation of each client step, and keeps the IDs, clients and barriers.
fn convert_ops<Old: Clone, New, End: Clone>(
    steps: &[Step<Old, End>],
    convert: impl Fn(Old) -> New,
) -> Vec<Step<New, End>> {
    let step = |step| match step {
        Step::Client { id, client, op } => Step::Client { id, client, op: convert(op) },
        Step::Reopen(end) => Step::Reopen(end),
    };
    steps.iter().cloned().map(step).collect()
}
