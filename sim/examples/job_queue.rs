//! A job queue built on the record log, with a test that crashes it at random points.
//!
//! `cargo run -p aidb-sim --example job_queue` uses the real disk, and `cargo test -p aidb-sim --example job_queue`
//! uses simulated disks.

use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::{Env, planted};
use std::collections::BTreeMap;

/// Record tags: `JOB` enqueues a job, and `DONE` marks one as completed.
const JOB: u32 = 1;
const DONE: u32 = 2;

/// A durable FIFO queue. Each job runs at least once, and never again once its completion has been recorded.
pub struct JobQueue {
    log: Aof,
    waiting: BTreeMap<u64, Vec<u8>>,
}

impl JobQueue {
    /// Opens the queue and loads the unfinished jobs.
    pub fn open(dir: &str) -> aidb::Result<JobQueue> {
        let (log, _) = Aof::open(Env::current(), dir, AofConfig::default())?;
        let mut waiting = BTreeMap::new();
        for record in log.cursor(CursorStart::First)? {
            let record = record?;
            if record.tag == JOB {
                waiting.insert(record.id, record.bytes.to_vec());
            } else {
                waiting.remove(&decode_id(&record.bytes));
            }
        }
        Ok(JobQueue { log, waiting })
    }

    /// Adds a job; it is durable when this returns.
    pub fn add(&mut self, job: &[u8]) -> aidb::Result<()> {
        let ticket = self.log.append_tagged(JOB, job)?;
        ticket.wait()?;
        self.waiting.insert(ticket.ids().start, job.to_vec());
        Ok(())
    }

    /// Runs the oldest waiting job. Returns `false` if the queue is empty.
    pub fn work(&mut self, work: impl FnOnce(&[u8])) -> aidb::Result<bool> {
        let Some((id, job)) = self.waiting.pop_first() else { return Ok(false) };
        let marks_done_early = planted("done_before_work");
        if marks_done_early {
            self.log.append_tagged(DONE, &id.to_le_bytes())?.wait()?;
        }
        work(&job);
        if !marks_done_early {
            self.log.append_tagged(DONE, &id.to_le_bytes())?.wait()?;
        }
        Ok(true)
    }
}

fn decode_id(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_le_bytes)
}

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-job-queue");
    let mut queue = JobQueue::open(&dir.to_string_lossy())?;
    queue.add(b"send the newsletter")?;
    while queue.work(|job| println!("{}", String::from_utf8_lossy(job)))? {}
    queue.log.close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_sim::{Simulated, Test};
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeSet;
    use std::time::Duration;

    /// Tracks which jobs were acknowledged and which have run.
    #[derive(Default)]
    struct Progress {
        added: Cell<u8>,
        completed: RefCell<BTreeSet<u8>>,
    }

    fn serve(env: &Env, progress: &Progress) -> aidb::Result<()> {
        let mut queue = JobQueue::open("/jobs")?;
        while progress.added.get() < 20 {
            queue.add(&[progress.added.get()])?;
            progress.added.set(progress.added.get() + 1);
            if env.below(2) == 0 {
                work(env, &mut queue, progress)?;
            }
        }
        while work(env, &mut queue, progress)? {}
        queue.log.close()
    }

    fn work(env: &Env, queue: &mut JobQueue, progress: &Progress) -> aidb::Result<bool> {
        queue.work(|job| {
            env.sleep(Duration::from_millis(3));
            env.tell(|| format!("worked on job {}", job[0]));
            progress.completed.borrow_mut().insert(job[0]);
        })
    }

    fn check_all_done(_: &Env, progress: &Progress) -> aidb::Result<()> {
        let queue = JobQueue::open("/jobs")?;
        assert!(queue.waiting.is_empty(), "{} completed jobs are queued again", queue.waiting.len());
        let skipped: Vec<u8> =
            (0..progress.added.get()).filter(|job| !progress.completed.borrow().contains(job)).collect();
        assert!(skipped.is_empty(), "nobody worked on jobs {skipped:?}");
        queue.log.close()
    }

    fn test() -> Test {
        aidb_sim::test(0..100)
    }

    #[test]
    fn every_job_runs() {
        test().run(serve, check_all_done);
    }

    #[test]
    #[should_panic(expected = "nobody worked on jobs")]
    fn detects_job_marked_done_before_running() {
        test().plant("done_before_work").run(serve, check_all_done);
    }
}
