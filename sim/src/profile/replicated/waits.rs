//! Checks that replicated-map calls return by their deadline, and that every wait ends when its node stops.
//!
//! A paused node may legitimately be late, so the check counts the waiting thread's sleeps instead of reading a clock.
//! A pause lengthens only one sleep.

use super::client::LOCK;
use crate::SimEnv;
use aidb::env::Env;
use aidb::replicated::Replicated;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How long to sleep between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How far a wait may overrun its deadline.
const OVERRUN_MAX: Duration = Duration::from_secs(2);
/// The TTL for locks requested while the node is closing.
const LOCK_TTL: Duration = Duration::from_secs(1);

fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns the output of `future`, or fails the run with `message` if it does not complete within `timeout`.
pub(super) fn await_within<F: Future>(env: &SimEnv, timeout: Duration, message: &str, future: F) -> F::Output {
    let mut future = pin!(future);
    let polls = (timeout + OVERRUN_MAX).as_millis() / POLL_INTERVAL.as_millis();
    for _ in 0..=polls {
        if let Poll::Ready(output) = poll_once(future.as_mut()) {
            return output;
        }
        env.sleep(POLL_INTERVAL);
    }
    env.violation("endless-wait", format!("{message} by more than {OVERRUN_MAX:?}"))
}

/// Starts two lock waits and closes the node after the given number of `polls`, which must end both the waits and their
/// leases.
pub(super) fn close_during_waits(env: &SimEnv, db: Replicated<SimEnv>, polls: u64) {
    let async_db = db.to_async();
    let mut waits = vec![async_db.lock(LOCK, LOCK_TTL), async_db.lock(LOCK, LOCK_TTL)];
    let mut locks = Vec::new();
    for _ in 0..polls {
        for mut wait in std::mem::take(&mut waits) {
            match poll_once(Pin::new(&mut wait)) {
                Poll::Ready(Ok(lock)) => locks.push(lock),
                // The other nodes may already have closed.
                Poll::Ready(Err(_)) => {}
                Poll::Pending => waits.push(wait),
            }
        }
        env.sleep(POLL_INTERVAL);
    }

    // Ignore the result: the waits must end even if closing fails.
    let _ = db.close();
    for wait in waits {
        drop(await_within(env, Duration::ZERO, "a lock wait outlived its node", wait));
    }
    for lock in &locks {
        await_within(env, Duration::ZERO, "a lease handle outlived its node", lock.lease().ended());
    }
}
