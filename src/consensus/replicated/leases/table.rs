//! [`LeaseTable`]: one leader's in-memory lease timers, measured on its monotonic clock.
//!
//! Renewals only update this table, so a new leader knows nothing about them and gives every lease its full TTL. So
//! does a leader that temporarily lost its quorum. To detect that, it requests a leadership confirmation, or *probe*,
//! four times a second. A gap between two probes reveals the outage.
//!
//! An abandoned lease must expire even under repeated elections. A leader therefore persists, at increasing intervals,
//! the *silence* of each lease it has not heard from: the time without a renewal. Silence accumulates across leaders,
//! and the lease expires when it reaches twice the TTL. A renewal deletes the stored silence before it is acknowledged.
//!
//! **Invariants:**
//! - A lease expires only after a full TTL without a renewal, as confirmed by a later probe. **Tripped by**
//!   `replicated_lease_not_restarted`.
//! - An unrenewed lease expires once the cluster has had leaders for twice its TTL in total. **Tripped by**
//!   `replicated_silence_forgotten`.

use crate::replicated::knobs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::replicated::format::LockOwner;
use aidb_env::Mono;

/// Maximum and minimum interval between probes.
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(250);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum silence worth storing. Holders renew immediately after a leader change.
const SILENCE_MIN: Duration = Duration::from_millis(50);

struct LeaseTimer {
    ttl: Duration,
    /// When the TTL was last restarted, and the silence accumulated before then.
    since: Mono,
    earlier_silence: Duration,
    /// When its silence is next stored, or `None` once this leader has seen a renewal.
    store_at: Option<Mono>,
    has_stored_silence: bool,
}

impl LeaseTimer {
    /// Returns the total silence, summed across leaders, at which the lease expires.
    fn silence_max(&self) -> Duration {
        2 * self.ttl
    }

    fn deadline(&self) -> Mono {
        let silence_left = self.silence_max().saturating_sub(self.earlier_silence);
        self.since.after(self.ttl.min(silence_left))
    }

    /// Returns when the lease expires or its silence must be stored, whichever comes first.
    fn due(&self) -> Mono {
        match self.store_at {
            Some(store_at) => self.deadline().min(store_at),
            None => self.deadline(),
        }
    }
}

/// An ended lease whose keys may still be in the store.
pub(crate) struct EndedLease {
    pub(crate) lease: u64,
    pub(crate) has_expired: bool,
    /// The attached key's record at which removal resumes, or `None` before the first batch.
    pub(crate) resume_at: Option<Vec<u8>>,
}

/// The current leader's lease deadlines, and the ended leases that await removal.
#[derive(Default)]
pub(crate) struct LeaseTable {
    leases: BTreeMap<u64, LeaseTimer>,
    /// Leases ordered by due time.
    schedule: BTreeSet<(Mono, u64)>,
    pub(crate) ended: VecDeque<EndedLease>,
    /// The owner of each live lease that has one, and the reverse index.
    owners: BTreeMap<u64, LockOwner>,
    by_owner: BTreeSet<(LockOwner, u64)>,
    /// When the last probe was confirmed or the first lease was added.
    confirmed_at: Mono,
}

impl LeaseTable {
    fn insert(&mut self, lease: u64, timer: LeaseTimer) {
        if self.leases.is_empty() {
            self.confirmed_at = timer.since;
        }
        self.schedule.insert((timer.due(), lease));
        let replaced = self.leases.insert(lease, timer);
        assert!(replaced.is_none(), "lease IDs are unique");
    }

    /// Updates a lease's timer and reschedules it. Returns false if the lease has ended.
    fn change(&mut self, lease: u64, change: impl FnOnce(&mut LeaseTimer)) -> bool {
        let Some(timer) = self.leases.get_mut(&lease) else { return false };
        self.schedule.remove(&(timer.due(), lease));
        change(timer);
        self.schedule.insert((timer.due(), lease));
        true
    }

    /// Adds a new lease.
    pub(crate) fn grant(&mut self, lease: u64, ttl: Duration, now: Mono) {
        let timer =
            LeaseTimer { ttl, since: now, earlier_silence: Duration::ZERO, store_at: None, has_stored_silence: false };
        self.insert(lease, timer);
    }

    /// Adds a lease granted by an earlier leader, along with its stored silence.
    pub(crate) fn inherit(&mut self, lease: u64, ttl: Duration, silence: Option<Duration>, now: Mono) {
        let timer = LeaseTimer {
            ttl,
            since: now,
            earlier_silence: silence.unwrap_or_default(),
            store_at: Some(now.after(SILENCE_MIN)),
            has_stored_silence: silence.is_some(),
        };
        self.insert(lease, timer);
    }

    pub(crate) fn set_owner(&mut self, lease: u64, owner: Option<LockOwner>) {
        if let Some(owner) = owner {
            self.owners.insert(lease, owner);
            self.by_owner.insert((owner, lease));
        }
    }

    /// Lists the live leases that belong to other incarnations of the directory that `owner` runs on.
    pub(crate) fn orphans(&self, owner: LockOwner) -> Vec<u64> {
        let first = (LockOwner { incarnation: 0, ..owner }, 0);
        let last = (LockOwner { incarnation: u64::MAX, ..owner }, u64::MAX);
        let others = self.by_owner.range(first..(owner, 0)).chain(self.by_owner.range((owner, u64::MAX)..last));
        others.map(|(_, lease)| *lease).collect()
    }

    /// Restarts a lease's TTL. Returns false if it has ended.
    pub(crate) fn renew(&mut self, lease: u64, now: Mono) -> bool {
        self.change(lease, |timer| {
            timer.since = now;
            timer.earlier_silence = Duration::ZERO;
            timer.store_at = None;
        })
    }

    pub(crate) fn has_stored_silence(&self, lease: u64) -> bool {
        self.leases.get(&lease).is_some_and(|timer| timer.has_stored_silence)
    }

    /// Records whether the store holds a silence record for `lease`.
    pub(crate) fn note_stored_silence(&mut self, lease: u64, is_stored: bool) {
        if let Some(timer) = self.leases.get_mut(&lease) {
            timer.has_stored_silence = is_stored;
        }
    }

    /// Queues a live lease for removal.
    pub(crate) fn end(&mut self, lease: u64, has_expired: bool) {
        if let Some(owner) = self.owners.remove(&lease) {
            self.by_owner.remove(&(owner, lease));
        }
        if let Some(timer) = self.leases.remove(&lease) {
            self.schedule.remove(&(timer.due(), lease));
            self.ended.push_back(EndedLease { lease, has_expired, resume_at: None });
        }
    }

    /// Returns when the next probe is due, or `None` if there are no leases.
    pub(crate) fn probe_at(&self) -> Option<Mono> {
        let (due, _) = self.schedule.first()?;
        let earliest = self.confirmed_at.after(PROBE_INTERVAL_MIN);
        let latest = self.confirmed_at.after(PROBE_INTERVAL_MAX);
        Some((*due).clamp(earliest, latest))
    }

    /// Records that a majority confirmed the probe sent at `probed_at`. Expires the leases due by then, and returns the
    /// silences to store.
    pub(crate) fn confirm(&mut self, probed_at: Mono, now: Mono) -> Vec<(u64, Duration)> {
        if knobs::PROBE_GAP_MAX.is_exceeded(now.since(self.confirmed_at)) {
            self.restart_all(now);
        }
        self.confirmed_at = now;

        let mut silences = Vec::new();
        for handled in 0.. {
            let Some(&(due, lease)) = self.schedule.first() else { break };
            if due > probed_at || knobs::PROBE_LEASES_MAX.is_reached(handled) {
                break;
            }

            if self.leases[&lease].deadline() <= probed_at {
                self.end(lease, true);
                continue;
            }

            self.change(lease, |timer| {
                let silence = probed_at.since(timer.since);
                silences.push((lease, timer.earlier_silence + silence));
                timer.store_at = Some(probed_at.after(SILENCE_MIN.max(silence / 2)));
            });
        }

        debug_assert_eq!(self.schedule.len(), self.leases.len(), "each lease is scheduled exactly once");
        silences
    }

    /// Restarts every TTL after a gap. The start of the gap counts as silence, so that leases expire even with slow
    /// disks.
    fn restart_all(&mut self, now: Mono) {
        let counted_until = self.confirmed_at.after(knobs::PROBE_GAP_MAX.get());
        for timer in self.leases.values_mut() {
            timer.earlier_silence += counted_until.since(timer.since);
            // A lease that has used up its silence keeps its past deadline, and ends with this probe.
            if timer.earlier_silence < timer.silence_max() {
                timer.since = now;
            }
        }
        self.schedule = self.leases.iter().map(|(lease, timer)| (timer.due(), *lease)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(2);

    fn at(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    /// Confirms each probe immediately until lease 1 ends or `until_ms` passes. Returns the last confirmation time and
    /// the last stored silence.
    fn run_leader(table: &mut LeaseTable, until_ms: u64) -> (Mono, Option<Duration>) {
        let mut stored = None;
        while let Some(now) = table.probe_at().filter(|now| *now <= at(until_ms)) {
            stored = table.confirm(now, now).pop().map(|(_, silence)| silence).or(stored);
        }
        (table.confirmed_at, stored)
    }

    #[test]
    fn a_lease_expires_one_ttl_after_the_last_renewal() {
        let mut table = LeaseTable::default();
        table.grant(1, TTL, at(0));
        run_leader(&mut table, 1500);
        assert!(table.renew(1, at(1500)));
        assert_eq!(run_leader(&mut table, 10_000), (at(3500), None));
        assert!(!table.renew(1, at(3500)) && table.ended[0].has_expired);
    }

    #[test]
    fn confirmation_gap_restarts_the_ttl() {
        let mut table = LeaseTable::default();
        table.grant(1, TTL, at(0));
        run_leader(&mut table, 1500);
        table.confirm(at(1750), at(60_000));
        assert_eq!(run_leader(&mut table, 100_000).0, at(61_750), "twice its time, less the silence before");
    }

    #[test]
    fn unrenewed_lease_expires_despite_slow_confirmations() {
        let mut table = LeaseTable::default();
        table.grant(1, TTL, at(0));
        for second in 0..6 {
            assert!(table.ended.is_empty());
            table.confirm(at(second * 1000), at((second + 1) * 1000));
        }
        assert_eq!(table.ended.len(), 1);
    }

    #[test]
    fn unrenewed_lease_expires_despite_frequent_elections() {
        let mut stored = None;
        let terms = (1..100).find(|_| {
            let mut table = LeaseTable::default();
            table.inherit(1, TTL, stored, at(0));
            stored = run_leader(&mut table, 300).1;
            !table.ended.is_empty()
        });
        assert!(terms.is_some_and(|terms| (14..=20).contains(&terms)), "{terms:?}");
    }
}
