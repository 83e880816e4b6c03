//! Checker of profile `node`: no job of a queue is lost or delivered twice.
//!
//! **Invariant.** Each job whose push was acknowledged is delivered once, or is in a list at the end. A job whose push was refused is in
//! neither place. Each pop with an open outcome excuses one missing job.

use std::collections::BTreeSet;

/// The evidence about one queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    pub(crate) acknowledged: BTreeSet<u32>,
    pub(crate) refused: BTreeSet<u32>,
    /// The jobs that pops have returned.
    pub(crate) delivered: Vec<u32>,
    pub(crate) open_pops: usize,
}

impl Queue {
    /// Judges the evidence together with the jobs that are `stored` at the end.
    ///
    /// # Errors
    /// The text names the jobs.
    pub(crate) fn check(&self, stored: &[u32]) -> Result<(), String> {
        let mut found = BTreeSet::new();
        for job in self.delivered.iter().chain(stored) {
            if !found.insert(*job) {
                return Err(format!("job {job} is there twice"));
            }
            if self.refused.contains(job) {
                return Err(format!("job {job} is there, although its push was not carried out for its client"));
            }
        }
        let missing: Vec<&u32> = self.acknowledged.difference(&found).collect();
        if missing.len() > self.open_pops {
            return Err(format!("jobs {missing:?} are gone; {} pops had an open outcome", self.open_pops));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_job_is_in_one_place() {
        let queue = Queue { acknowledged: [1, 2].into(), refused: [3].into(), delivered: vec![1], open_pops: 0 };
        assert_eq!((queue.check(&[2]), queue.check(&[2, 4])), (Ok(()), Ok(())));
        assert_eq!(queue.check(&[1, 2]).unwrap_err(), "job 1 is there twice");
        assert!(queue.check(&[2, 3]).unwrap_err().starts_with("job 3 is there, although"));
        assert!(queue.check(&[]).unwrap_err().starts_with("jobs [2] are gone"));
        assert_eq!(Queue { open_pops: 1, ..queue }.check(&[]), Ok(()));
    }
}
