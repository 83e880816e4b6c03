//! Ordering, cancellation and thread limits of the job queues.
#![cfg(not(loom))]
#![allow(clippy::disallowed_types, reason = "these tests hold real threads at a barrier")]

use super::*;
use crate::base::ErrorKind;
use std::sync::Barrier;
use std::task::{Context, Waker};

/// Polls `future` once and drops it, as a timeout does.
pub(crate) fn abandon(future: impl Future) {
    let _ = std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()));
}

/// Keeps the write queue busy while `body` runs.
pub(crate) fn with_writes_stalled<T: Clone + Send, R>(offloaded: &Offloaded<T>, body: impl FnOnce() -> R) -> R {
    let barrier = Arc::new(Barrier::new(2));
    drop(offloaded.in_order(wait_twice(&barrier)));
    barrier.wait();
    let result = body();
    barrier.wait();
    result
}

fn wait_twice<T>(barrier: &Arc<Barrier>) -> impl FnOnce(&T) -> Result<()> + use<T> {
    let barrier = Arc::clone(barrier);
    move |_| {
        barrier.wait();
        barrier.wait();
        Ok(())
    }
}

type Steps = Arc<Mutex<Vec<i32>>>;

fn record(steps: &Steps, step: i32) -> Result<()> {
    steps.lock().push(step);
    Ok(())
}

/// Records `number` when the write is applied, and its negative when it is finished.
fn write(steps: &Offloaded<Steps>, number: i32, bytes: usize) -> JobFuture<()> {
    steps.write(bytes, OnCancel::RunIfRoom, move |steps| record(steps, number), move |steps, ()| record(steps, -number))
}

#[test]
fn waiting_writes_are_applied_in_order_and_finished_together() {
    let steps = Offloaded::new(Env::current(), Steps::default());
    with_writes_stalled(&steps, || drop([1, 2, 3].map(|number| write(&steps, number, 0))));
    assert_eq!(*steps.target().lock(), [1, 2, 3, -1, -2, -3]);
}

#[tokio::test]
async fn cancelled_writes_are_skipped_beyond_the_limit() {
    let steps = Offloaded::new(Env::current(), Steps::default());
    for _ in 0..2 {
        let awaited = with_writes_stalled(&steps, || {
            drop([1, 2, 3, 4].map(|number| write(&steps, number, 8 << 20)));
            write(&steps, 5, 64 << 20)
        });
        awaited.await.unwrap();
        assert_eq!(std::mem::take(&mut *steps.target().lock()), [1, -1, 2, -2, 5, -5]);
    }
}

#[tokio::test]
async fn a_write_that_panics_holds_up_no_other() {
    let steps = Offloaded::new(Env::current(), Steps::default());
    assert_eq!(steps.in_order(|_| panic!("a bug")).await.unwrap_err().kind(), &ErrorKind::Panicked);
    steps.in_order(|_| std::panic::resume_unwind(Box::new(7))).await.unwrap_err();
    write(&steps, 1, 0).await.unwrap();
}

#[tokio::test]
async fn calls_beyond_the_limit_wait_without_a_thread() {
    let steps = Offloaded::new(Env::current(), Steps::default());
    let barrier = Arc::new(Barrier::new(knobs::THREADS_MAX.get() + 1));
    let _running: Vec<_> = (0..knobs::THREADS_MAX.get()).map(|_| steps.call(wait_twice(&barrier))).collect();
    barrier.wait();

    let [cancelled, awaited] = [1, 2].map(|step| steps.call(move |steps| record(steps, step)));
    drop(cancelled);
    barrier.wait();
    awaited.await.unwrap();
    assert_eq!(*steps.target().lock(), [2]);
}

#[test]
fn jobs_that_finish_before_their_first_poll_still_yield() {
    let steps = Offloaded::new(Env::current(), Steps::default());
    let mut finished: Vec<_> = (0..16).map(|number| write(&steps, number, 0)).collect();
    with_writes_stalled(&steps, || ());
    // The first stall may have been in the same group as the writes, but the second one follows their replies.
    with_writes_stalled(&steps, || ());

    let mut context = Context::from_waker(Waker::noop());
    finished.retain_mut(|job| std::pin::Pin::new(job).poll(&mut context).is_pending());
    assert_eq!(finished.len(), 2);
}

#[cfg(feature = "async")]
#[test]
fn a_paused_clock_waits_for_jobs_but_not_for_their_futures() {
    // The job cannot finish before the runtime has run out of work.
    let barrier = Arc::new(Barrier::new(2));
    let job = wait_twice(&barrier);
    let release = Mutex::new(Some(wait_twice(&barrier)));
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).max_blocking_threads(1).on_thread_park(move || {
        if let Some(release) = release.lock().take() {
            release(&()).unwrap();
        }
    });

    builder.build().unwrap().block_on(async {
        let steps = Offloaded::new(Env::current(), Steps::default());
        let _stalled = steps.in_order(job);
        let _never_polled: Vec<_> = (0..1000).map(|number| write(&steps, number, 0)).collect();
        tokio::time::sleep(std::time::Duration::from_secs(3600)).await;
        assert_eq!(steps.target_now().lock().len(), 2000);
    });
}
