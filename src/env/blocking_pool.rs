//! The thread pool behind the operating system's [`spawn_blocking`](crate::Env::spawn_blocking).
//!
//! A job goes to an idle thread or gets a new one, so it never waits for another job. Callers limit their own
//! concurrency.

use crate::os::Os;
use crate::{Condvar, Host, Job, Mutex};
use std::collections::VecDeque;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;

/// A thread exits when it has been idle for this long.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

static FIRST_POOL: OnceLock<Box<BlockingPool>> = OnceLock::new();

#[derive(Default)]
struct BlockingPool {
    /// The value of [`forks`](crate::forks) in the process that owns the threads.
    forks: u64,
    /// A fresh pool for a forked child, which inherits no threads and may inherit a held lock.
    child: OnceLock<Box<BlockingPool>>,
    idle: Mutex<IdleThreads>,
    job_added: Condvar,
}

#[derive(Default)]
struct IdleThreads {
    count: usize,
    /// Jobs waiting to be picked up. There are never more of them than idle threads.
    jobs: VecDeque<Job>,
}

pub(super) fn spawn(job: Job) -> io::Result<()> {
    let pool = BlockingPool::current();
    let mut idle = pool.idle.lock();
    if idle.jobs.len() < idle.count {
        idle.jobs.push_back(job);
        drop(idle);
        pool.job_added.notify_one();
        return Ok(());
    }

    drop(idle);
    let work = move || {
        job();
        while let Some(job) = pool.next_job() {
            job();
        }
    };
    Os.spawn("aidb-blocking", Box::new(work)).map(drop)
}

impl BlockingPool {
    fn current() -> &'static BlockingPool {
        let forks = crate::forks();
        let new = || Box::new(BlockingPool { forks, ..BlockingPool::default() });
        let mut pool = FIRST_POOL.get_or_init(new);
        while pool.forks != forks {
            pool = pool.child.get_or_init(new);
        }
        pool
    }

    fn next_job(&self) -> Option<Job> {
        let mut idle = self.idle.lock();
        idle.count += 1;
        let mut timed_out = false;
        while idle.jobs.is_empty() && !timed_out {
            timed_out = self.job_added.wait_for(&mut idle, KEEP_ALIVE);
        }
        idle.count -= 1;
        idle.jobs.pop_front()
    }
}
