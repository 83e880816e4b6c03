//! Builds and runs the cases of profile `aof`.

pub mod case;

use super::Workload;
use super::packed::Carrier;
use super::stored::{self, Released};
use crate::case::Case;
use crate::profile::Run;
use crate::profile::aof::op::{LogOp, Wait};
use crate::profile::aof::workload::{AofWorkload, Settings};
use crate::profile::aof::{self, generate, run_workload};
use crate::profile::steps::StepId;
use case::Op;
use std::collections::BTreeSet;

/// The tag of a carrier. No generated append has it.
const CARRIER_TAG: u32 = u32::MAX;

/// Builds the case for `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let (world, workload) = generate(seed, planted);
    Case::new(world, Workload::Aof(encode(workload)))
}

/// Builds a case from a fuzzer's input. Any input is valid.
pub fn fuzzed_case(input: &[u8], planted: &BTreeSet<String>) -> Case {
    let (world, workload) = aof::decode(input, planted);
    Case::new(world, Workload::Aof(encode(workload)))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Aof(workload) = &case.workload else { panic!("unexpected workload for profile {}", case.profile) };
    let (settings, steps) = stored::decode(&workload.steps);
    let (options, followers) = (workload.options.clone(), workload.followers.clone());
    run_workload(&case.world, &AofWorkload { options, settings, followers, steps })
}

fn encode(AofWorkload { options, settings, followers, steps }: AofWorkload) -> case::Workload {
    case::Workload { options, followers, steps: stored::encode(settings, &steps) }
}

impl Carrier for Op {
    fn carrying(text: &str) -> Op {
        Op::Append { records: text.chars().map(u32::from).collect(), tag: CARRIER_TAG, wait: Wait::Drop }
    }

    fn carried(&self) -> Option<String> {
        let Op::Append { records, tag: CARRIER_TAG, .. } = self else { return None };
        // An application may have used that tag for records of its own.
        records.iter().copied().map(char::from_u32).collect::<Option<String>>().filter(|text| text.starts_with("{\""))
    }
}

/// Implements [`Released`] for these variants, which both types have with the same fields.
macro_rules! same_variants {
    ($($variant:ident $({ $($field:ident),* })?),*) => {
        impl Released for Op {
            type Op = LogOp;
            type Settings = Settings;

            fn decode(&self, _id: StepId) -> LogOp {
                match self.clone() {
                    $(Op::$variant $({ $($field),* })? => LogOp::$variant $({ $($field),* })?,)*
                }
            }

            fn nearest(op: &LogOp) -> Option<Op> {
                match op.clone() {
                    $(LogOp::$variant $({ $($field),* })? => Some(Op::$variant $({ $($field),* })?),)*
                    _ => None,
                }
            }
        }
    };
}
same_variants!(
    Append { records, tag, wait },
    AppendIf { bytes, fence, behind },
    Read { back },
    Scan { from, until, written, seek, pause_us },
    Truncate { keep },
    Retain { age_us, bytes },
    Pin { name, back },
    Unpin { name },
    Seal,
    Flush,
    Verify,
    SecondOpen,
    ReadOnly,
    WaitDurable { us },
    Metrics,
    Sleep { us }
);
