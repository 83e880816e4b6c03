//! [`L0Pacer`] picks the write rate at which the remaining room in level 0 lasts until a compaction frees more.
//!
//! A fixed rate cannot do that. With small memtables or a slow disk, writers would use up the room long before the
//! compaction ends and then stop altogether. The pacer instead expects each wait for a compaction to take a little
//! longer than the previous one, and lowers the rate further if it is overdue.

use aidb_env::Mono;
use std::time::Duration;

/// The expected wait before any has been measured.
const WAIT_INITIAL: Duration = Duration::from_secs(1);
/// Bounds on the expected wait. A longer one had some other cause, such as a manual compaction.
const WAIT_MIN: Duration = Duration::from_millis(10);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Tracks how long level 0 stays crowded.
#[derive(Debug)]
pub(in crate::lsm) struct L0Pacer {
    expected_wait: Duration,
    /// While level 0 is crowded: when the current wait began, and the room at the last update.
    waiting: Option<(Mono, u64)>,
}

impl Default for L0Pacer {
    fn default() -> L0Pacer {
        L0Pacer { expected_wait: WAIT_INITIAL, waiting: None }
    }
}

impl L0Pacer {
    pub(in crate::lsm) fn is_pacing(&self) -> bool {
        self.waiting.is_some()
    }

    /// Returns the rate limit in bytes per second. `room_bytes` is how much can be written before writes stop, or
    /// `None` if level 0 is not crowded.
    pub(in crate::lsm) fn update(&mut self, room_bytes: Option<u64>, now: Mono) -> Option<u64> {
        let has_more_room = |(_, before): &mut (Mono, u64)| room_bytes.is_none_or(|bytes| bytes > *before);
        if let Some((began, _)) = self.waiting.take_if(has_more_room) {
            // Short and long compactions alternate, so forget a long one gradually.
            self.expected_wait = (now.since(began) / 4 * 5).max(self.expected_wait / 2).clamp(WAIT_MIN, WAIT_MAX);
        }

        let room_bytes = room_bytes?;
        let began = self.waiting.map_or(now, |(began, _)| began);
        self.waiting = Some((began, room_bytes));

        let waited = now.since(began);
        let remaining = self.expected_wait.saturating_sub(waited).max(waited / 2).min(WAIT_MAX);
        Some((room_bytes as f64 / remaining.as_secs_f64()) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN_BYTES: u64 = 4 << 20;

    /// Writes as fast as allowed while a compaction takes `duration`, starting with room for eight runs. Returns the
    /// rate for each run, or `None` if writes had to stop.
    fn rates_during(pacer: &mut L0Pacer, duration: Duration) -> Option<Vec<u64>> {
        let end = Mono(0).after(duration);
        let mut now = Mono(0);
        let mut rates = Vec::new();
        while now < end && rates.len() < 8 {
            let rate = pacer.update(Some((8 - rates.len() as u64) * RUN_BYTES), now).unwrap();
            now = now.after(Duration::from_secs_f64(RUN_BYTES as f64 / rate as f64));
            rates.push(rate);
        }
        assert_eq!(pacer.update(None, end), None);
        (now >= end).then_some(rates)
    }

    #[test]
    fn writes_continue_at_an_even_rate_on_any_disk() {
        for duration in [50, 1000, 30_000].map(Duration::from_millis) {
            let mut pacer = L0Pacer::default();
            for _ in 0..5 {
                rates_during(&mut pacer, duration);
            }

            let rates = rates_during(&mut pacer, duration).expect("writes must not stop");
            assert!(rates.len() >= 6, "most of the room must be used: {rates:?}");
            assert!(rates.iter().all(|rate| *rate >= rates[0] / 2), "{rates:?}");
            assert!(rates_during(&mut pacer, duration / 2 * 3).is_some(), "a slower compaction must not stop writes");
        }
    }
}
