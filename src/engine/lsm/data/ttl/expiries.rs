//! [`Expiries`] summarizes when a table's values expire, so that compaction can be scheduled without reading it.
//!
//! The summary is deterministic, so verifying a table produces the same one as writing it.
//!
//! The count and the latest expiry time are exact. The median is estimated from a sample, which starts with every value
//! and drops every other one whenever it fills up.

use super::format;
use crate::base::sort::SharedSort;
use crate::lsm::config::knobs;

/// Summarizes when a table's values expire. Times are in microseconds since 1970-01-01 UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiries {
    /// Number of values that expire.
    pub count: u64,
    /// Time by which about half of them have expired.
    pub half: u64,
    /// Time by which all of them have expired.
    pub last: u64,
}

impl Expiries {
    /// Conservatively estimates how many values have expired by `time`.
    pub(in crate::lsm) fn expired(&self, time: u64) -> u64 {
        match time {
            _ if time >= self.last => self.count,
            _ if time >= self.half => self.count / 2,
            _ => 0,
        }
    }

    /// Returns the next time after `time` at which the estimate grows.
    pub(in crate::lsm) fn next(&self, time: u64) -> Option<u64> {
        [self.half, self.last].into_iter().find(|next| *next > time)
    }
}

/// The expiries recorded for a table so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::lsm) struct Sample {
    count: u64,
    last: u64,
    /// One in every `1 << stride_log2` values is sampled.
    stride_log2: u32,
    times: Vec<u64>,
}

impl Sample {
    /// Records a value that begins with its expiry time.
    pub(in crate::lsm) fn note(&mut self, value: &[u8]) {
        let Some((time, _)) = format::decode(value) else { return };
        if self.count.is_multiple_of(1 << self.stride_log2) {
            if knobs::EXPIRY_SAMPLES_MAX.is_reached(self.times.len()) {
                let mut at = 0..;
                self.times.retain(|_| at.next().is_some_and(|at: u32| at.is_multiple_of(2)));
                self.stride_log2 += 1;
            }
            if self.count.is_multiple_of(1 << self.stride_log2) {
                self.times.push(time);
            }
        }
        self.count += 1;
        self.last = self.last.max(time);
    }

    /// Returns the summary, or `None` if no values expire.
    pub(in crate::lsm) fn finish(mut self) -> Option<Expiries> {
        let Sample { count, last, .. } = self;
        self.times.order();
        self.times.get(self.times.len() / 2).map(|half| Expiries { count, half: *half, last })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(times: impl Iterator<Item = u64>) -> Option<Expiries> {
        let mut sample = Sample::default();
        for time in times {
            sample.note(&time.to_le_bytes());
        }
        assert!(sample.times.len() <= knobs::EXPIRY_SAMPLES_MAX.get());
        sample.finish()
    }

    #[test]
    fn small_samples_are_exact() {
        assert_eq!(summarize([].into_iter()), None);
        assert_eq!(summarize([7].into_iter()), Some(Expiries { count: 1, half: 7, last: 7 }));
        let three = summarize([9, 1, 5].into_iter()).unwrap();
        assert_eq!(three, Expiries { count: 3, half: 5, last: 9 });
        assert_eq!([0, 4, 5, 8, 9].map(|time| three.expired(time)), [0, 0, 1, 1, 3]);
        assert_eq!([0, 5, 9].map(|time| three.next(time)), [Some(5), Some(9), None]);
    }

    #[test]
    fn sampled_median_is_close() {
        let many = summarize((0..100_000).map(|at| at * 7919 % 100_000)).unwrap();
        assert_eq!((many.count, many.last), (100_000, 99_999));
        assert!((45_000..55_000).contains(&many.half), "{many:?}");
    }
}
