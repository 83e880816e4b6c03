//! [`Term`]: the locked state of one leader's term. It stages all writes and removes keys whose TTL or lease has
//! expired.
//!
//! The write, read and renewal threads share the lock. It is released while a write call does its reads, and cluster
//! time is frozen meanwhile.
//!
//! **Invariant:** no user key changes between a call's reads and its writes. **Asserted in** `shift_provisional_batch`
//! and `remove_ended_leases`.

use crate::replicated::knobs;
use std::time::Duration;

use super::clock::{ClockReading, LeaderTime};
use super::full_disk::Allowance;
use super::term_store::TermStore;
use crate::cluster::PositionedWrites;
use crate::raft::LeaderTerm;
use crate::replicated::Revision;
use crate::replicated::format::{self, EXPIRY, LEASES, LockOwner, NEVER, REVISION_BYTES, numbered, silence_key};
use crate::replicated::leases::store::{LastHolders, load_leases, remove_lease};
use crate::replicated::leases::table::{EndedLease, LeaseTable};
use crate::replicated::node::MapNode;
use crate::replicated::storage::expiry::{self, ScheduleStart, stored_number};
use crate::replicated::storage::staging::{Staging, StagingRules};
use crate::replicated::storage::versions::recording_of;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use aidb_env::{Env, Mono, MutexGuard};

/// Delay before rechecking keys that are due but not yet allowed to expire.
const GRACE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The leader's per-term state.
#[derive(Default)]
pub(crate) struct TermState {
    lead: LeaderTerm,
    pub(crate) time: LeaderTime,
    schedule: ScheduleStart,
    allowance: Allowance,
    /// A call is between its reads and its writes.
    pub(crate) is_in_call: bool,
    /// The earliest time at which the next command may start.
    pub(crate) commands_from: Mono,
    /// The revision at which revision tracking started.
    pub(crate) recording: Option<Revision>,
    pub(crate) leases: LeaseTable,
    pub(crate) holders: LastHolders,
}

/// A batch's final writes, which are given the batch's log position.
pub(crate) struct LateWrites<'a> {
    pub(crate) bytes_max: usize,
    pub(crate) add: &'a mut dyn FnMut(Revision, &mut WriteBatch),
}

/// A lock guard over the leader's per-term state, through which writes are staged.
pub(crate) struct Term<'a> {
    node: &'a MapNode,
    store: &'a TermStore,
    pub(crate) state: MutexGuard<'a, TermState>,
}

impl<'a> Term<'a> {
    /// Locks the state for the term of `store`, loading it on first use.
    pub(crate) fn lock(node: &'a MapNode, store: &'a TermStore) -> Result<Term<'a>> {
        let mut term = Term { node, store, state: node.term_state.lock() };
        if term.state.lead != store.lead {
            *term.state = term.load()?;
        }
        Ok(term)
    }

    fn load(&self) -> Result<TermState> {
        let env = Env::current();
        let stored_ms = stored_number(self.store, format::TIME)?.unwrap_or(0);
        planted!("replicated_time_not_stored" => let stored_ms = 0);
        let schedule = ScheduleStart::load(self.store)?;
        let has_deadlines = schedule.due_ms() != NEVER;
        let has_provisional = has_deadlines && expiry::has_provisional(self.store)?;

        let recording = recording_of(self.store, self.node.membership.links.cluster())?;
        let leases = if recording.is_some() { load_leases(&env, self.store)? } else { LeaseTable::default() };

        let clocks = self.read_clocks();
        let mut time = LeaderTime::after(stored_ms, has_provisional, clocks.at);
        if has_deadlines && !self.node.is_alone() {
            time.grant_grace(clocks);
        }
        Ok(TermState { lead: self.store.lead, time, schedule, recording, leases, ..TermState::default() })
    }

    fn read_clocks(&self) -> ClockReading {
        let median_ms = self.node.membership.now_ms();
        let mut dispute_ms = self.node.membership.links.clocks.dispute_ms();
        if dispute_ms.is_some() && self.node.is_alone() {
            dispute_ms = None;
        }
        planted!("replicated_clock_dispute_ignored" => let dispute_ms = None);
        ClockReading { median_ms, dispute_ms, at: Env::current().now() }
    }

    /// Advances cluster time, unless a call is in progress.
    pub(crate) fn advance(&mut self) {
        if !self.state.is_in_call {
            let clocks = self.read_clocks();
            self.state.time.advance(clocks);
        }
    }

    /// Returns whether the store may have keys that are due by `time_ms`.
    pub(crate) fn has_due_keys(&self, time_ms: u64) -> bool {
        self.state.schedule.due_ms() <= time_ms
    }

    /// Returns `time_ms` if readers must hide keys that are due by then.
    pub(crate) fn hidden_until(&self, time_ms: u64) -> Option<u64> {
        planted!("replicated_overdue_key_seen" => return None);
        self.has_due_keys(time_ms).then_some(time_ms)
    }

    /// Returns the rules for the next batch.
    pub(crate) fn rules(&self) -> StagingRules {
        let time = &self.state.time;
        StagingRules {
            has_deadlines: self.state.schedule.due_ms() != NEVER,
            expired_ms: time.expiring_ms(),
            is_provisional: time.is_provisional(),
            recording: self.state.recording,
        }
    }

    /// Prepares to write a batch that was staged under `rules` and whose earliest deadline is `deadline_ms`.
    pub(crate) fn admit_deadline(&mut self, deadline_ms: u64, rules: StagingRules) -> Result<()> {
        if deadline_ms != NEVER {
            self.node.membership.node.engine().require(EXPIRY)?;
            self.state.schedule.note(deadline_ms);
            self.state.time.has_provisional |= rules.is_provisional;
        }
        Ok(())
    }

    /// Stages a batch together with the current cluster time.
    pub(crate) fn write(&mut self, mut batch: WriteBatch, late: Option<LateWrites<'_>>) -> Result<()> {
        if self.state.time.is_unstored() {
            batch.put(format::TIME, numbered(self.state.time.now_ms(), &[]));
        }

        let replica = &self.store.replica;
        let room = replica.check_room();
        let is_low_on_space = replica.lacks_space();
        let late_bytes = late.as_ref().map_or(0, |late| late.bytes_max);
        let mut batch =
            self.state.allowance.admit(batch, late_bytes, room, is_low_on_space, self.node.cluster.log_bytes)?;

        match late {
            None => replica.write_under(self.store.lead, &mut batch)?,
            Some(late) => {
                let cluster = self.node.membership.links.cluster();
                let mut add =
                    |index, writes, batch: &mut WriteBatch| (late.add)(Revision { cluster, index, writes }, batch);
                let positioned = PositionedWrites { bytes_max: late_bytes, add: &mut add };
                replica.write_positioned(self.store.lead, &mut batch, Some(positioned))?;
            }
        }

        self.state.time.note_stored();
        Ok(())
    }

    /// Enables revision tracking, unless it is already enabled.
    pub(crate) fn start_recording(&mut self) -> Result<()> {
        if self.state.recording.is_some() {
            return Ok(());
        }
        assert!(!self.state.is_in_call, "revision tracking must not start during a call");
        self.node.membership.node.engine().require(LEASES)?;

        let mut start = None;
        let mut add = |position: Revision, batch: &mut WriteBatch| {
            let mut record = Vec::new();
            format::put_revision(&mut record, position);
            batch.put(format::RECORDING, record);
            start = Some(position);
        };
        self.write(WriteBatch::new(), Some(LateWrites { bytes_max: 2 * REVISION_BYTES, add: &mut add }))?;
        self.state.recording = start;
        Ok(())
    }

    /// Processes one batch of deadlines at the current time. Returns whether it staged a write.
    pub(crate) fn expire_batch(&mut self) -> Result<bool> {
        if self.state.is_in_call {
            return Ok(false);
        }
        if let Some(jump_ms) = self.state.time.held_jump_ms() {
            self.shift_provisional_batch(jump_ms)?;
            return Ok(true);
        }

        let now_ms = self.state.time.now_ms();
        planted!("replicated_expiry_early" => let now_ms = now_ms + 100);
        // Expire nothing without a quorum: renewals cannot arrive, but a logged delete could still commit later.
        if !self.has_due_keys(now_ms) || !self.node.membership.has_majority() {
            return Ok(false);
        }

        if self.state.time.is_in_grace() {
            if self.state.time.has_stored_in_grace() || !self.state.time.is_unstored() {
                return Ok(false);
            }
            // Storing the time shortens the next leader's grace period, so keys expire despite repeated elections.
            self.write(WriteBatch::new(), None)?;
            return Ok(true);
        }

        let mut staging = Staging::new(self.store, self.rules());
        let schedule = self.state.schedule.expire(&mut staging, now_ms, knobs::EXPIRY_BATCH_BYTES.get())?;

        // Store the time if due keys remain, so that readers hide them under any leader.
        let has_write = !staging.batch.is_empty() || schedule.due_ms() <= now_ms;
        if has_write {
            // This write also stops watches from mistaking the next delete for an expiry.
            staging.batch.put(format::TIME, numbered(self.state.time.now_ms(), &[]));
            self.write(staging.batch, None)?;
        }
        self.state.schedule = schedule;
        Ok(has_write)
    }

    /// Shifts one batch of provisional deadlines. The time jumps after the last batch.
    fn shift_provisional_batch(&mut self, jump_ms: u64) -> Result<()> {
        assert!(!self.state.is_in_call, "deadlines must not change during a call");
        let mut staging = Staging::new(self.store, StagingRules { is_provisional: false, ..self.rules() });
        let has_more = expiry::settle_provisional(&mut staging, jump_ms, knobs::EXPIRY_BATCH_BYTES.get())?;
        self.write(staging.batch, None)?;

        self.state.time.has_provisional = has_more;
        self.advance();
        Ok(())
    }

    /// Runs background maintenance. Returns whether it staged a write, and the time until more is due.
    pub(crate) fn maintain(&mut self) -> Result<(bool, Duration)> {
        self.advance();
        let has_ended_leases = !self.state.leases.ended.is_empty();
        if has_ended_leases {
            self.remove_ended_leases()?;
        }

        let mut has_expired = false;
        if !knobs::UNCOMMITTED_BYTES_MAX.is_reached(self.store.replica.undecided_bytes()) {
            has_expired = self.expire_batch()?;
        }

        let time = &self.state.time;
        let due_in = if !self.state.leases.ended.is_empty() || time.held_jump_ms().is_some() {
            Duration::ZERO
        } else if time.is_in_grace() && self.has_due_keys(time.now_ms()) {
            GRACE_POLL_INTERVAL
        } else {
            Duration::from_millis(self.state.schedule.due_ms().saturating_sub(time.now_ms()))
        };
        Ok((has_ended_leases || has_expired, due_in))
    }

    /// Revokes a lease and removes one batch of its keys. Returns whether all are gone.
    pub(crate) fn revoke(&mut self, lease: u64) -> Result<bool> {
        let leases = &mut self.state.leases;
        leases.end(lease, false);
        let Some(at) = leases.ended.iter().rposition(|ended| ended.lease == lease) else { return Ok(true) };

        // Removal starts at the front of the queue, and a lease with remaining keys moves to the back.
        leases.ended.swap(0, at);
        self.remove_ended_leases()?;
        Ok(self.state.leases.ended.back().is_none_or(|ended| ended.lease != lease))
    }

    /// Revokes the locks that earlier incarnations of `owner` left behind, and removes one batch of their keys.
    pub(crate) fn revoke_orphans(&mut self, owner: LockOwner) -> Result<()> {
        planted!("replicated_live_lock_orphaned" => let owner = LockOwner { incarnation: 0, ..owner });
        let orphans = self.state.leases.orphans(owner);
        for lease in &orphans {
            self.state.leases.end(*lease, false);
        }
        if orphans.is_empty() { Ok(()) } else { self.remove_ended_leases() }
    }

    /// Removes one batch of ended leases and their keys. A lease with more keys moves to the back so that it does not
    /// delay the others.
    fn remove_ended_leases(&mut self) -> Result<()> {
        assert!(!self.state.is_in_call, "keys must not change during a call");
        let bytes_max = knobs::EXPIRY_BATCH_BYTES.get();
        let mut batch = WriteBatch::new();
        let mut processed = 0;
        let mut unfinished = None;

        for ended in &self.state.leases.ended {
            processed += 1;
            // Each lease gets the whole limit, so that a small one is never split.
            let end_bytes = batch.bytes() + bytes_max;
            if let Some(resume_at) = remove_lease(self.store, ended, &mut batch, end_bytes)? {
                unfinished = Some(EndedLease { resume_at: Some(resume_at), ..*ended });
            }
            if batch.bytes() >= bytes_max {
                break;
            }
        }

        self.write(batch, None)?;
        self.state.leases.ended.drain(..processed);
        self.state.leases.ended.extend(unfinished);
        Ok(())
    }

    /// Restarts the TTLs of `leases` and returns those that have ended. The renewal counts once a majority has
    /// confirmed it.
    pub(crate) fn renew(&mut self, leases: &[u64]) -> Result<Vec<u64>> {
        let now = Env::current().now();
        let mut ended = Vec::new();
        let mut silent = Vec::new();
        for lease in leases.iter().copied() {
            if !self.state.leases.renew(lease, now) {
                ended.push(lease);
            } else if self.state.leases.has_stored_silence(lease) {
                silent.push(lease);
            }
        }

        if silent.is_empty() {
            return Ok(ended);
        }

        // Delete the stored silence, or the next leader would resume counting from it.
        let mut batch = WriteBatch::new();
        for lease in &silent {
            batch.delete(silence_key(*lease));
        }
        self.write(batch, None)?;

        for lease in silent {
            self.state.leases.note_stored_silence(lease, false);
        }
        Ok(ended)
    }

    /// Handles confirmation of the probe sent at `probed_at`. Returns whether it staged a write.
    pub(crate) fn confirm_probe(&mut self, probed_at: Mono) -> Result<bool> {
        let silences = self.state.leases.confirm(probed_at, Env::current().now());
        if silences.is_empty() {
            return Ok(false);
        }

        let mut batch = WriteBatch::new();
        for (lease, silence) in &silences {
            batch.put(silence_key(*lease), numbered(silence.as_millis() as u64, &[]));
        }
        self.write(batch, None)?;

        for (lease, _) in silences {
            self.state.leases.note_stored_silence(lease, true);
        }
        Ok(true)
    }
}
