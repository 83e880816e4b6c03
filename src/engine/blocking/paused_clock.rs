//! [`PausedClock`]: keeps tokio's paused test clock from advancing while a job is unfinished.
//!
//! A runtime with a paused clock jumps to its next timer whenever it is idle, unless one of its own blocking tasks is
//! running. It cannot see our workers, so every timeout around a job would expire at once. The jobs of a queue therefore
//! share one blocking task that only waits for them. They do not run on tokio's pool, which may be full or shut down.
//!
//! **Invariant:** the clock stands still from the submission of a job until its task is woken, whether or not its future
//! is polled. **Checked by** `a_paused_clock_waits_for_jobs_but_not_for_their_futures`.

use std::sync::{Arc, Weak};
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct PausedClock(parking_lot::Mutex<Weak<ClockHold>>);

/// Dropping this lets the clock advance again.
pub(super) struct ClockHold {
    runtime: Id,
    _release: oneshot::Sender<()>,
}

impl PausedClock {
    /// Returns `None` unless the caller is in a tokio runtime whose clock is paused.
    pub(super) fn hold(&self) -> Option<Arc<ClockHold>> {
        let runtime = Handle::try_current().ok()?;
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread || !is_paused() {
            return None;
        }

        let mut latest = self.0.lock();
        if let Some(hold) = latest.upgrade().filter(|hold| hold.runtime == runtime.id()) {
            return Some(hold);
        }
        let (release, released) = oneshot::channel();
        runtime.spawn_blocking(move || released.blocking_recv());
        let hold = Arc::new(ClockHold { runtime: runtime.id(), _release: release });
        *latest = Arc::downgrade(&hold);
        Some(hold)
    }
}

/// tokio has no call for this. A running clock can also return the same time twice, but then it is the real time.
#[expect(clippy::disallowed_methods, reason = "compares tokio's clock with the one that it is based on")]
fn is_paused() -> bool {
    let before = tokio::time::Instant::now();
    let real = std::time::Instant::now();
    before == tokio::time::Instant::now() && before.into_std() != real
}
