//! Quiescence checker: the process never hangs and shuts down completely.
//!
//! The simulator runtime checks this, because only it knows every thread, lock and timer.
//!
//! **Invariant.** At each moment some thread can run or a timer is set (else `deadlock`); a run takes a bounded number
//! of steps (else `livelock`); when the main thread has closed the database and returned, every other thread ends on
//! its own (else `leak`); no destructor waits while its process is killed (else `drop-blocks`). This holds under all
//! faults too.
//!
//! **Tripped by** `close_forgets_worker`, `ingests_wake_each_other`.

use aidb_sim::Violation;

/// Returns whether violations of this kind concern quiescence.
pub fn judges(kind: &str) -> bool {
    [Violation::DEADLOCK, Violation::LIVELOCK, Violation::LEAK, Violation::DROP_BLOCKS].contains(&kind)
}
