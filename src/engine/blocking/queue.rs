//! [`JobQueue`]: jobs that async tasks submit and worker threads run.
//!
//! A job has two steps, apply and finish. An ordered queue has one worker, which applies a group of jobs and then
//! finishes them, so that one sync serves the whole group. A parallel queue runs each job on its own. Workers come from
//! [`Env::spawn_blocking`] and return as soon as the queue is empty.
//!
//! The only lock that tasks share with workers is `waiting`, which is never held during an `Env` operation or while a
//! job is dropped.

#[cfg(feature = "async")]
use super::paused_clock::PausedClock;
use super::{Deferred, poll_again};
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::blocking::knobs;
use aidb_env::planted;
use aidb_env::{Env, Mutex, ThreadMark, hooks};
use futures_channel::oneshot;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

/// Approximate memory of a job without its data.
const JOB_OVERHEAD_BYTES: usize = 512;
/// A worker that preempts the task can finish every job before its first poll, so one future in this many always yields.
const JOBS_PER_YIELD: u64 = 8;

/// The fate of a job whose future is dropped before the job has started.
#[derive(Clone, Copy)]
pub(crate) enum OnCancel {
    Skip,
    Run,
    /// Run it, unless too many bytes of cancelled jobs are queued.
    RunIfRoom,
}

/// Tells the simulator, through `hooks::observe`, whose calls a worker is running. An ID is unique among queued jobs.
#[derive(Clone, Copy)]
pub enum JobEvent {
    /// The caller has queued a job.
    Submitted(usize),
    /// The calling thread has started a job.
    Started(usize),
    /// The calling thread has finished all of its jobs.
    Finished,
}

type ApplyStep = Box<dyn FnOnce() -> FinishStep + Send>;
type FinishStep = Box<dyn FnOnce() -> ReplyStep>;
type ReplyStep = Box<dyn FnOnce()>;

struct QueuedJob {
    apply: ApplyStep,
    bytes: usize,
    on_cancel: OnCancel,
    is_cancelled: bool,
}

#[derive(Default)]
struct Waiting {
    jobs: BTreeMap<u64, QueuedJob>,
    next_id: u64,
    cancelled_bytes: usize,
    workers: usize,
}

pub(crate) struct JobQueue {
    pub(crate) env: Env,
    waiting: parking_lot::Mutex<Waiting>,
    workers_max: usize,
    /// In an ordered queue, the lock that is held while a group runs.
    running: Option<Mutex<()>>,
    /// The ID after that of the last cancelled job, or 0 once that job is known to have finished.
    cancelled_end: AtomicU64,
    /// Threads with this mark cannot submit jobs. 0 if all can.
    rejected_mark: AtomicUsize,
    #[cfg(feature = "async")]
    paused_clock: PausedClock,
}

impl JobQueue {
    pub(super) fn parallel(env: Env, workers_max: usize) -> JobQueue {
        JobQueue {
            env,
            waiting: Default::default(),
            workers_max,
            running: None,
            cancelled_end: AtomicU64::new(0),
            rejected_mark: AtomicUsize::new(0),
            #[cfg(feature = "async")]
            paused_clock: PausedClock::default(),
        }
    }

    pub(super) fn ordered(env: Env) -> JobQueue {
        JobQueue { running: Some(Mutex::new(())), ..JobQueue::parallel(env, 1) }
    }

    /// Queues a one-step job that is skipped if it is cancelled.
    pub(crate) fn call<R: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce() -> Result<R> + Send + 'static,
    ) -> JobFuture<R> {
        self.submit(0, OnCancel::Skip, call, Ok)
    }

    /// Queues a job that holds `bytes` of data.
    pub(super) fn submit<A: 'static, R: Send + 'static>(
        self: &Arc<Self>,
        bytes: usize,
        on_cancel: OnCancel,
        apply: impl FnOnce() -> Result<A> + Send + 'static,
        finish: impl FnOnce(A) -> Result<R> + Send + 'static,
    ) -> JobFuture<R> {
        const WHO: &str = "an async call";
        let (sender, receiver) = oneshot::channel();
        if ThreadMark::is_set(self.rejected_mark.load(Ordering::Relaxed)) {
            let _ = sender.send(Deferred::new(&self.env, Err(Error::write_in_closure())));
            return JobFuture { queue: Arc::clone(self), id: None, must_yield: false, receiver };
        }

        // The simulator schedules tasks and workers itself, and owns the clock.
        let is_system = !aidb_env::simulation::is_running();
        #[cfg(feature = "async")]
        let clock_hold = if is_system { self.paused_clock.hold() } else { None };

        let env = self.env.clone();
        let apply: ApplyStep = Box::new(move || {
            let applied = catch_panic(WHO, apply).flatten();
            Box::new(move || {
                let result = catch_panic(WHO, || finish(applied?)).flatten();
                Box::new(move || {
                    drop(sender.send(Deferred::new(&env, result)));
                    #[cfg(feature = "async")]
                    drop(clock_hold);
                })
            })
        });

        let id = self.push(QueuedJob { apply, bytes: bytes + JOB_OVERHEAD_BYTES, on_cancel, is_cancelled: false });
        let must_yield = is_system && id.is_multiple_of(JOBS_PER_YIELD);
        JobFuture { queue: Arc::clone(self), id: Some(id), must_yield, receiver }
    }

    /// Fails the jobs that transaction closures with this mark submit. The queue may even be waiting for the closure.
    pub(crate) fn reject_jobs_from(&self, closure_mark: usize) {
        self.rejected_mark.store(closure_mark, Ordering::Relaxed);
    }

    fn push(self: &Arc<Self>, job: QueuedJob) -> u64 {
        hooks::observe(&JobEvent::Submitted((&raw const *job.apply).addr()));
        let mut waiting = self.waiting.lock();
        let id = waiting.next_id;
        waiting.next_id += 1;
        waiting.jobs.insert(id, job);

        knobs::THREADS_MAX.record(self.running.is_none() && waiting.workers >= self.workers_max);
        if waiting.workers < self.workers_max {
            waiting.workers += 1;
            drop(waiting);
            Worker::spawn(self);
        }
        id
    }

    fn cancel(&self, id: u64) {
        self.cancelled_end.fetch_max(id + 1, Ordering::AcqRel);

        let mut waiting = self.waiting.lock();
        let Waiting { jobs, cancelled_bytes, .. } = &mut *waiting;
        let Some(job) = jobs.get_mut(&id) else { return };

        match job.on_cancel {
            OnCancel::Run => {}
            OnCancel::RunIfRoom if !knobs::CANCELLED_BYTES_MAX.is_reached(*cancelled_bytes) => {
                job.is_cancelled = true;
                *cancelled_bytes += job.bytes;
                planted!("async_cancelled_write_overtaken" => if let Some(job) = jobs.remove(&id) {
                    jobs.insert(id + (1 << 32), job);
                });
            }
            OnCancel::Skip | OnCancel::RunIfRoom => {
                let job = jobs.remove(&id);
                drop(waiting);
                drop(Deferred::new(&self.env, job));
            }
        }
    }

    /// Blocks until all cancelled jobs of this ordered queue have finished or were skipped.
    pub(super) fn finish_cancelled(&self) {
        let end = self.cancelled_end.load(Ordering::Acquire);
        if end > 0 {
            while self.run_group(end) {}
            let _ = self.cancelled_end.compare_exchange(end, 0, Ordering::AcqRel, Ordering::Acquire);
        }
    }

    /// Runs the next group of jobs with IDs below `end`. Returns false if there were none.
    fn run_group(&self, end: u64) -> bool {
        let running = self.running.as_ref().map(|running| running.lock());
        let group = self.take_group(end, if running.is_some() { knobs::GROUP_BYTES_MAX.get() } else { 1 });
        for apply in &group {
            hooks::observe(&JobEvent::Started((&raw const **apply).addr()));
        }
        let applied: Vec<FinishStep> = group.into_iter().map(|apply| apply()).collect();
        let finished: Vec<ReplyStep> = applied.into_iter().map(|finish| finish()).collect();
        hooks::observe(&JobEvent::Finished);

        // An unclaimed result may own the last handle, whose destructor takes this lock.
        drop(running);
        let had_jobs = !finished.is_empty();
        for reply in finished {
            reply();
        }
        had_jobs
    }

    fn take_group(&self, end: u64, bytes_max: usize) -> Vec<ApplyStep> {
        let mut waiting = self.waiting.lock();
        let mut group = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(first) = waiting.jobs.first_entry().filter(|first| *first.key() < end)
        {
            let job = first.remove();
            if job.is_cancelled {
                waiting.cancelled_bytes -= job.bytes;
            }
            bytes += job.bytes;
            group.push(job.apply);
        }
        knobs::GROUP_BYTES_MAX.record(self.running.is_some() && bytes >= bytes_max);
        group
    }
}

/// One of the workers that [`Waiting::workers`] counts. However it ends, no job is left waiting forever.
struct Worker {
    queue: Arc<JobQueue>,
    phase: WorkerPhase,
}

enum WorkerPhase {
    Starting,
    Running,
    Done,
}

impl Worker {
    fn spawn(queue: &Arc<JobQueue>) {
        let worker = Worker { queue: Arc::clone(queue), phase: WorkerPhase::Starting };
        // The worker's destructor handles a failure.
        let _ = queue.env.spawn_blocking(Box::new(move || worker.run()));
    }

    fn run(mut self) {
        self.phase = WorkerPhase::Running;
        loop {
            self.queue.run_group(u64::MAX);
            let mut waiting = self.queue.waiting.lock();
            if waiting.jobs.is_empty() {
                waiting.workers -= 1;
                self.phase = WorkerPhase::Done;
                return;
            }
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        match self.phase {
            WorkerPhase::Done => {}
            // The thread is unwinding, so another one takes its place.
            WorkerPhase::Running => Worker::spawn(&self.queue),
            // There is no thread. If no other worker will run the jobs, fail them.
            WorkerPhase::Starting => {
                let mut waiting = self.queue.waiting.lock();
                waiting.workers -= 1;
                if waiting.workers == 0 {
                    waiting.cancelled_bytes = 0;
                    let jobs = std::mem::take(&mut waiting.jobs);
                    drop(waiting);
                    drop(jobs);
                }
            }
        }
    }
}

/// The result of a job that is already queued. Dropping it cancels the job.
#[must_use]
pub(crate) struct JobFuture<R: Send + 'static> {
    queue: Arc<JobQueue>,
    /// `None` once the result has arrived.
    id: Option<u64>,
    must_yield: bool,
    receiver: oneshot::Receiver<Deferred<Result<R>>>,
}

impl<R: Send + 'static> Future for JobFuture<R> {
    type Output = Result<R>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<R>> {
        if std::mem::take(&mut self.must_yield) {
            return poll_again(context);
        }
        let received = ready!(Pin::new(&mut self.receiver).poll(context));
        self.id = None;
        Poll::Ready(received.map_or_else(|_| Err(no_worker()), Deferred::into_inner))
    }
}

impl<R: Send + 'static> Drop for JobFuture<R> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.queue.cancel(id);
        }
    }
}

#[cold]
fn no_worker() -> Error {
    let message = "the worker thread for an async call died or could not be started; check the process's thread limit";
    Error::new(ErrorKind::Io, message.into())
}
