//! Checks the disk state after a crash, before a restart can repair it.
//!
//! A test's check normally runs after the program finishes. By then the program may have repaired an inconsistency
//! using test state that a real crash would have destroyed. Each crash in a successful run is therefore checked again,
//! on a snapshot of the disk taken at that crash.
//!
//! An intermediate state may be legal, so it is reported only if all of the following hold:
//! 1. the check fails on it with empty test state, which rules out an interrupted operation as the cause;
//! 2. the same check passes on both an empty disk and the final disk, so it depends neither on the program having
//!    finished nor on what was acknowledged;
//! 3. the check still fails after the program is restarted on the snapshot with no work left, so the program does not
//!    recover by itself.

use super::{Phase, run_phase};
use crate::runtime::disk::DiskState;
use crate::{Exit, Harness};
use std::rc::Rc;

/// Maximum number of crashes checked per run.
const CRASHES_MAX: usize = 8;

/// A disk snapshot for each crash in a run, as (process number, disk, trace length at the crash).
#[derive(Default)]
pub(super) struct CrashSnapshots(Vec<(u64, DiskState, usize)>);

impl CrashSnapshots {
    /// Snapshots the disk as the last process left it.
    pub(super) fn snapshot(&mut self, harness: &Harness) {
        if self.0.len() < CRASHES_MAX {
            self.0.push((harness.incarnations(), harness.copy_disk(), harness.traced()));
        }
    }

    /// Reports a violation if any snapshot is inconsistent. `state` is the test's state at the end.
    pub(super) fn verify<K>(self, harness: &mut Harness, program: &Phase<K>, check: &Phase<K>, state: &Rc<K>)
    where
        K: Default + 'static,
    {
        harness.bound_steps();
        let final_disk = harness.copy_disk();
        let empty = DiskState::new(final_disk.grows_in_order);
        let passes = |harness: &mut Harness, disk: &DiskState| {
            let trace_len = harness.traced();
            harness.replace_disk(disk.clone());
            let passes = succeeded(&run_phase(harness, check, &Rc::default()));
            harness.forget(trace_len);
            passes
        };

        for (process, disk, crash_trace_len) in self.0 {
            if passes(harness, &disk) {
                continue;
            }
            if !passes(harness, &final_disk) || !passes(harness, &empty) {
                return;
            }

            let trace_len = harness.traced();
            harness.replace_disk(disk);
            harness.annotate(|| format!("restarting on the disk that process {process} left, with no work pending"));

            // If the program fails because the test's state does not match this disk, the disk is not at fault.
            if succeeded(&run_phase(harness, program, state)) {
                harness.annotate(|| "the check starts with empty test state".into());
                let check_result = run_phase(harness, check, &Rc::default());
                if !succeeded(&check_result) {
                    if let (_, Some(Err(error))) = check_result {
                        harness.violation("check", error);
                    }
                    harness.explain(&format!(
                        "\n  The crash of process {process} left this state. The next start hides it, but only by \
                         using test state that a real crash would lose.\n  If the check applies only to the final \
                         state, use `only_at_the_end()`."
                    ));
                    // Drop the events in between, so that the trace goes straight from the crash to the failed check.
                    return harness.cut_trace(crash_trace_len..trace_len);
                }
            }
            harness.forget(trace_len);
        }
    }
}

fn succeeded((exit, result): &(Exit, Option<Result<(), String>>)) -> bool {
    matches!((exit, result), (Exit::Finished, Some(Ok(()))))
}
