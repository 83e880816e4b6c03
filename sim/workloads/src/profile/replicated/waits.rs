//! Waits for futures with a time limit.
//!
//! A paused node may legitimately be late, so the check of a deadline counts the waiting thread's sleeps instead of
//! reading a clock. A pause lengthens only one sleep.

use aidb::env::Env;
use aidb_sim::{SimNode, Simulated};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How long to sleep between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How far a wait may overrun its deadline.
const OVERRUN_MAX: Duration = Duration::from_secs(2);

/// Returns the output of `future`, or fails the run with `message` if it does not complete within `timeout`.
pub(super) fn await_within<F: Future>(env: &Env, timeout: Duration, message: &str, future: F) -> F::Output {
    let mut future = pin!(future);
    let polls = (timeout + OVERRUN_MAX).as_millis() / POLL_INTERVAL.as_millis();
    for _ in 0..=polls {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
        env.sleep(POLL_INTERVAL);
    }
    env.violation("endless-wait", format!("{message} by more than {OVERRUN_MAX:?}"))
}

/// Returns the output of `future`, or drops it once `time` has elapsed.
pub(super) fn within<F: Future>(node: &SimNode, time: Duration, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut timer = pin!(node.sleep(time));
    node.block_on(poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| None),
    }))
}
