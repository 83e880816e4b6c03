//! A queue of jobs on the log, and a test that crashes it at any point.
//!
//! `cargo run -p aidb-sim --example job_queue` uses the real disk, `cargo test -p aidb-sim --example job_queue` simulated ones.

use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::{Env, StdEnv};
use std::collections::BTreeMap;

/// Records of jobs, and records of completed jobs.
const JOB: u32 = 1;
const DONE: u32 = 2;

/// Jobs in order. Each runs at least once, and never again after its completion was recorded.
pub struct JobQueue<E: Env> {
    env: E,
    log: Aof<E>,
    waiting: BTreeMap<u64, Vec<u8>>,
}

impl<E: Env> JobQueue<E> {
    /// Opens a queue, and reads the jobs that are not done.
    pub fn open(env: E, dir: &str) -> aidb::Result<JobQueue<E>> {
        let (log, _) = Aof::open(env.clone(), dir, AofConfig::default())?;
        let mut waiting = BTreeMap::new();
        for record in log.cursor(CursorStart::First)? {
            let record = record?;
            if record.tag == JOB {
                waiting.insert(record.id, record.bytes.to_vec());
            } else {
                waiting.remove(&number(&record.bytes));
            }
        }
        Ok(JobQueue { env, log, waiting })
    }

    /// Adds a job; it is durable when this returns.
    pub fn add(&mut self, job: &[u8]) -> aidb::Result<()> {
        let ticket = self.log.append_tagged(JOB, job)?;
        ticket.wait()?;
        self.waiting.insert(ticket.ids().start, job.to_vec());
        Ok(())
    }

    /// Runs the first waiting job; returns whether there was one.
    pub fn work(&mut self, work: impl FnOnce(&[u8])) -> aidb::Result<bool> {
        let Some((id, job)) = self.waiting.pop_first() else { return Ok(false) };
        let noted_too_early = self.env.planted("done_before_work");
        if noted_too_early {
            self.log.append_tagged(DONE, &id.to_le_bytes())?.wait()?;
        }
        work(&job);
        if !noted_too_early {
            self.log.append_tagged(DONE, &id.to_le_bytes())?.wait()?;
        }
        Ok(true)
    }
}

fn number(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_le_bytes)
}

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-job-queue");
    let mut queue = JobQueue::open(StdEnv, &dir.to_string_lossy())?;
    queue.add(b"send the newsletter")?;
    while queue.work(|job| println!("{}", String::from_utf8_lossy(job)))? {}
    queue.log.close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_sim::{SimEnv, Test};
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeSet;
    use std::time::Duration;

    /// The queue's promises, and the jobs that were run.
    #[derive(Default)]
    struct Known {
        added: Cell<u8>,
        worked: RefCell<BTreeSet<u8>>,
    }

    fn serve(env: &SimEnv, known: &Known) -> aidb::Result<()> {
        let mut queue = JobQueue::open(env.clone(), "/jobs")?;
        while known.added.get() < 20 {
            queue.add(&[known.added.get()])?;
            known.added.set(known.added.get() + 1);
            if env.below(2) == 0 {
                work(env, &mut queue, known)?;
            }
        }
        while work(env, &mut queue, known)? {}
        queue.log.close()
    }

    fn work(env: &SimEnv, queue: &mut JobQueue<SimEnv>, known: &Known) -> aidb::Result<bool> {
        queue.work(|job| {
            env.sleep(Duration::from_millis(3));
            env.tell(|| format!("worked on job {}", job[0]));
            known.worked.borrow_mut().insert(job[0]);
        })
    }

    fn all_is_done(env: &SimEnv, known: &Known) -> aidb::Result<()> {
        let queue = JobQueue::open(env.clone(), "/jobs")?;
        assert!(queue.waiting.is_empty(), "{} jobs wait again", queue.waiting.len());
        let forgotten: Vec<u8> = (0..known.added.get()).filter(|job| !known.worked.borrow().contains(job)).collect();
        assert!(forgotten.is_empty(), "nobody worked on jobs {forgotten:?}");
        queue.log.close()
    }

    fn test() -> Test {
        aidb_sim::test(0..100)
    }

    #[test]
    fn every_job_is_worked_on() {
        test().run(serve, all_is_done);
    }

    #[test]
    #[should_panic(expected = "nobody worked on jobs")]
    fn a_job_noted_as_done_before_its_work_is_found() {
        test().plant("done_before_work").run(serve, all_is_done);
    }
}
