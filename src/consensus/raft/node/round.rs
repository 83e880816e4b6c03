//! [`Node::round`]: one iteration of the worker loop, from draining the inbox to answering requests.
//!
//! **Invariants:**
//! - All groups of the worker share one frame and one sync (D3).
//! - A message that depends on the frame is sent only after that sync (D1).
//! - While a frame waits for space, the worker does nothing else.
//!
//! **Tripped by** `raft_ack_before_sync`. **Checked by** `full_disks_cost_writes_and_nothing_else` and
//! `sim/workloads/src/check/promise.rs`.

use super::large_entries::ticks_to_write;
use super::worker::{PendingFrame, WorkerState};
use super::{Node, TICK};
use crate::raft::format::ENTRY_HEAD_BYTES;
use crate::raft::group::GroupDriver;
use crate::raft::knobs;
use crate::raft::outbox::Outbox;
use crate::raft::types::{GroupId, ReplicaId};
use crate::raft::wire::format::{Message, MessageKind};
use aidb_engine::base::Result;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::Mono;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Delay before another attempt to write to a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A round's parameters, read once when it starts.
#[derive(Clone, Copy)]
struct Round {
    now: Mono,
    /// The round advances the clocks of its groups.
    is_tick: bool,
    is_stopping: bool,
}

impl Round {
    /// Returns whether the round includes idle groups and skips the batching delay.
    fn includes_idle_groups(self) -> bool {
        self.is_tick || self.is_stopping
    }
}

impl Node {
    /// Runs one worker round. Returns the time at which the next round is due, unless input arrives sooner.
    ///
    /// # Errors
    /// The device failed, or data was lost: the node must stop.
    pub fn round(&self, worker: usize) -> Result<Mono> {
        let state = &mut *self.workers[worker].state.lock();
        if !self.write_pending_frame(state)? {
            return Ok(self.env.now().after(DISK_FULL_RETRY_DELAY));
        }

        let is_stopping = self.is_stopping.load(Ordering::Acquire);
        let now = self.env.now();
        let round = Round { now, is_tick: now >= state.tick_at, is_stopping };
        let input = self.workers[worker].inbox.lock().take(round.is_tick);

        // Queue the requests before any step can fail, so that they are answered if the worker stops.
        for (group, lead, answer) in input.confirms {
            state.driver(group).confirms.queue(lead, answer);
        }

        // Repair before handling messages, because it may restart raft-rs, which requires all state to be durable.
        if round.is_tick {
            for driver in &mut state.drivers {
                driver.repair()?;
            }
        }

        // Pass the input to the groups.
        self.step_messages(state, input.messages, round)?;
        for node in input.ended {
            for driver in &mut state.drivers {
                driver.node_ended(node);
            }
        }
        for (group, number, target) in input.targets {
            state.driver(group).set_target(number, target);
        }
        for group in input.begins {
            self.begin_group(worker, state.driver(group))?;
        }

        // The tick follows the messages, so that a heartbeat in the inbox prevents a timeout.
        if round.is_tick {
            self.tick(state, round)?;
            self.truncate_log(worker, state)?;
        }

        // Propose the staged writes.
        let is_batching = !round.includes_idle_groups() && state.is_batching(now);
        let mut active = active_drivers(&mut state.drivers, round);
        let entry_bytes_max = self.propose(&mut active, round, is_batching)?;
        if knobs::LARGE_BYTES.is_reached(entry_bytes_max) {
            // The other nodes send nothing in any group until they have written the entry.
            active = state.drivers.iter_mut().collect();
            for driver in &mut active {
                driver.core.suspend_timeouts(ticks_to_write(entry_bytes_max));
            }
        }

        // Write, send, apply and answer, until no group has work left.
        while self.persist_and_apply(&mut active, &mut state.pending_frame)? {}
        if knobs::LARGE_BYTES.is_reached(entry_bytes_max) {
            self.note_slow_receivers(state, entry_bytes_max);
        }
        self.renew_replicas(state, input.renewals)?;

        if is_batching {
            return Ok(state.batch_deadline(now));
        }
        state.proposed_at = now;
        if state.drivers.iter().any(GroupDriver::is_draining_on_request) {
            return Ok(state.tick_at.min(now.after(super::PIN_POLL_INTERVAL)));
        }
        Ok(state.tick_at)
    }

    /// Delivers messages to their groups. When disk space or memory is short, messages that carry entries are dropped,
    /// and the sender retransmits them.
    fn step_messages(&self, state: &mut WorkerState, messages: Vec<(GroupId, Message)>, round: Round) -> Result<()> {
        let entries = messages.iter().flat_map(|(_, message)| &message.entries);
        let bytes: usize = entries.map(|entry| ENTRY_HEAD_BYTES + entry.data.len()).sum();
        self.announce_if_large(bytes);

        // A tick checks the space even without entries, so that the groups notice when the disk fills up or is freed.
        let accepts_entries = if round.is_tick || bytes > 0 { self.admit_entries(state, bytes)? } else { true };

        for (group, message) in messages {
            if accepts_entries || message.entries.is_empty() {
                state.driver(group).step(message, &*self.net)?;
            }
        }
        Ok(())
    }

    /// Reserves space for `bytes` bytes of received entries, and reports to the groups whether the disk is full.
    /// Returns whether the worker takes the entries.
    fn admit_entries(&self, state: &mut WorkerState, bytes: usize) -> Result<bool> {
        // Committed entries that cannot be applied block new entries too.
        let apply_error = state.drivers.iter().find_map(|driver| driver.apply_error().cloned());
        let (has_space, shortage) = match apply_error {
            Some(error) => (false, Some(error)),
            None => {
                let room = self.log.make_room(bytes)?;
                (room.has_space(), room.into_shortage())
            }
        };

        for driver in &mut state.drivers {
            driver.report_space(shortage.as_ref());
        }

        let unapplied_bytes: usize = state.drivers.iter().map(GroupDriver::unapplied_bytes).sum();
        Ok(has_space && !knobs::UNAPPLIED_BYTES_MAX.is_reached(unapplied_bytes))
    }

    /// Starts a deferred group. Does nothing on a full disk, because the caller retries.
    fn begin_group(&self, worker: usize, driver: &mut GroupDriver) -> Result<()> {
        if driver.core.has_begun() {
            return Ok(());
        }

        match self.log.begin(worker, driver.core.log()) {
            Ok(()) => driver.group.has_begun.store(true, Ordering::Release),
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Advances each of the worker's groups by one tick.
    fn tick(&self, state: &mut WorkerState, round: Round) -> Result<()> {
        // Time in which the process was suspended does not count, since it received no messages.
        state.tick_at = round.now.after(TICK);
        self.renew_suspension(state);

        // The large entries of another worker hold up the links and the log, which all workers share.
        if self.workers.len() > 1 && self.large_entries.are_in_flight(round.now) {
            for driver in &mut state.drivers {
                driver.core.skip_timeout();
            }
        }

        let keeps_lead = self.keeps_leads.load(Ordering::Relaxed);
        for driver in &mut state.drivers {
            driver.tick(round.is_stopping, keeps_lead)?;
        }

        state.ticks = state.ticks.wrapping_add(1);
        for driver in &mut state.drivers {
            driver.core.align_heartbeats(state.ticks);
        }
        Ok(())
    }

    /// Deletes the log segments that use an old encryption key, unless a peer needs them. A running node does that by
    /// itself, so this is for one whose threads have stopped without an error, perhaps just before they would have.
    pub(crate) fn drop_old_keys(&self) -> Result<()> {
        if self.log.old_keys_end() == 0 {
            return Ok(());
        }

        for group in &self.groups {
            group.machine.flush()?;
        }
        for (number, worker) in self.workers.iter().enumerate() {
            self.truncate_log(number, &mut worker.state.lock())?;
        }
        self.log.maintain_files()
    }

    /// Truncates the log up to the entries that are still needed.
    fn truncate_log(&self, worker: usize, state: &mut WorkerState) -> Result<()> {
        let log_bytes = self.log.bytes();
        let old_keys_end = self.log.old_keys_end();
        let mut indexes = Vec::new();
        for driver in &mut state.drivers {
            driver.repeat_snapshot_offers();
            let truncation = driver.plan_truncation(log_bytes, self.config.log_bytes, old_keys_end);
            if truncation.wants_flush {
                self.background.request_flush(driver.group.id);
            }
            indexes.push(truncation.index);
        }

        let logs = state.drivers.iter_mut().map(|driver| driver.core.log());
        self.log.compact(worker, logs.zip(indexes).collect())
    }

    /// Updates the groups and proposes their staged writes, unless the worker is still batching. Returns the size of
    /// the largest entry.
    fn propose(&self, drivers: &mut [&mut GroupDriver], round: Round, is_batching: bool) -> Result<usize> {
        let mut entry_bytes_max = 0;
        let mut shortage = None;
        let mut reserve = |bytes: usize| -> Result<bool> {
            entry_bytes_max = bytes.max(entry_bytes_max);
            self.announce_if_large(bytes);

            let room = self.log.make_room(bytes)?;
            let has_space = room.has_space();
            if shortage.is_none() {
                shortage = room.into_shortage();
            }
            Ok(has_space)
        };

        for driver in drivers.iter_mut() {
            driver.install_snapshot()?;
            driver.publish_state();
            if round.is_stopping {
                driver.consider_transfer(round.is_stopping, false);
            }
            if !is_batching {
                driver.propose(round.is_tick, &mut reserve)?;
            }
        }

        if let Some(shortage) = &shortage {
            for driver in drivers.iter_mut() {
                driver.report_space(Some(shortage));
            }
        }
        Ok(entry_bytes_max)
    }

    /// Writes the new state of the groups in one frame, and applies committed entries. Returns false if there was
    /// nothing to do, or the disk is full.
    fn persist_and_apply(&self, drivers: &mut [&mut GroupDriver], pending: &mut Option<PendingFrame>) -> Result<bool> {
        debug_assert!(pending.is_none(), "the previous frame must be written first");

        let mut outbox = Outbox::new(&*self.net);
        let mut bytes = Vec::new();
        let mut readies = Vec::new();
        let mut has_heartbeats = false;
        for driver in drivers.iter_mut() {
            driver.complete_transfer_if_idle();
            driver.core.check_log()?;
            if driver.core.has_work() {
                let ready = driver.begin_round(&mut bytes, &mut |group, message| {
                    has_heartbeats |= message.kind == MessageKind::Heartbeat;
                    outbox.send(group, message);
                });
                readies.push((driver.group.id, ready));
            }
        }
        if readies.is_empty() {
            return Ok(false);
        }

        // Leaders send entries before the sync, so that followers write in parallel.
        outbox.flush();

        // Only a heartbeat cancels an announcement. If a round that merely answers one repeated this node's own, two
        // nodes that lead different groups would keep triggering each other.
        if has_heartbeats {
            self.repeat_announcement();
        }

        *pending = Some(PendingFrame { bytes, readies, renewed: Vec::new() });
        self.write_frame(pending, drivers)
    }

    /// Replaces replicas with empty ones. Does nothing while a frame is waiting for space, because the caller retries.
    fn renew_replicas(&self, state: &mut WorkerState, renewals: SortedMap<GroupId, ReplicaId>) -> Result<()> {
        if state.pending_frame.is_some() {
            return Ok(());
        }

        let mut bytes = Vec::new();
        let mut renewed = Vec::new();
        for (group, replica) in renewals {
            let driver = state.driver(group);
            if replica > driver.core.own() {
                driver.renew(replica, &mut bytes)?;
                renewed.push(group);
            }
        }

        if !renewed.is_empty() {
            state.pending_frame = Some(PendingFrame { bytes, readies: Vec::new(), renewed });
            self.write_pending_frame(state)?;
        }
        Ok(())
    }

    /// Writes the pending frame, if any. Returns false if the disk is full.
    fn write_pending_frame(&self, state: &mut WorkerState) -> Result<bool> {
        if state.pending_frame.is_none() {
            return Ok(true);
        }
        let mut drivers: Vec<_> = state.drivers.iter_mut().collect();
        self.write_frame(&mut state.pending_frame, &mut drivers)
    }

    /// Syncs the `pending` frame, if there is one, and sends the messages that depend on it. Returns false if the disk
    /// is full; frame and messages then wait until it has space.
    fn write_frame(&self, pending: &mut Option<PendingFrame>, drivers: &mut [&mut GroupDriver]) -> Result<bool> {
        let Some(frame) = pending else { return Ok(true) };
        let has_tombstones = !frame.renewed.is_empty();
        let written =
            if has_tombstones { self.log.write_tombstones(&frame.bytes) } else { self.log.write(&frame.bytes) };
        let lsn = match written {
            Ok(lsn) => lsn,
            Err(error) if error.is_transient() => return Ok(false),
            Err(error) => return Err(error),
        };
        let PendingFrame { readies, renewed, .. } = pending.take().expect("the pending frame was just written");

        let mut outbox = Outbox::new(&*self.net);
        for (group, ready) in readies {
            find_driver(drivers, group).end_round(ready, lsn, &mut |group, message| outbox.send(group, message))?;
        }
        outbox.flush();

        // The tombstones are durable, so no crash brings back a log whose data is deleted (D7).
        for group in renewed {
            find_driver(drivers, group).drop_previous_data()?;
            // The space is only reclaimed once the deletion has been flushed to a table.
            self.background.request_flush(group);
        }
        Ok(true)
    }
}

/// Returns the groups that take part in the rest of a round, in order. The others are unchanged.
fn active_drivers(drivers: &mut [GroupDriver], round: Round) -> Vec<&mut GroupDriver> {
    let mut active = Vec::new();
    for driver in drivers {
        let has_input = driver.take_has_input();
        if has_input || round.includes_idle_groups() {
            active.push(driver);
        }
    }
    active
}

/// Finds a group's driver in `drivers`, which must be sorted by group ID.
fn find_driver<'a>(drivers: &'a mut [&mut GroupDriver], group: GroupId) -> &'a mut GroupDriver {
    let at = drivers.binary_search_by_key(&group, |driver| driver.group.id).expect("the group is part of this round");
    &mut *drivers[at]
}
