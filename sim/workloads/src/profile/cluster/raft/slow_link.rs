//! Makes a follower catch up over a slow link, once all other faults have stopped.
//!
//! The link behaves like the cluster bus. It is ordered and lossless, and urgent messages overtake its queue between
//! fragments, but not the data that is already in socket buffers. Because the simulated data is tiny, the link takes a
//! fixed time for each *bulk* message, which is one with a snapshot chunk or a large entry.
//!
//! **Invariant:** the follower catches up, and the link carries at most 1.1 times the bulk data. **Tripped by**
//! `raft_chunk_resent_early` and `raft_entries_resent_early`.

use super::client::Client;
use super::process::Request;
use super::recovery::{await_recovery, has_converged, report_stuck};
use super::shared::{DRIVER_ADDRESS, Shared};
use super::transport::CheckedTransport;
use aidb::env::{Env, Net, NodeId};
use aidb_consensus::raft::wire::format::{MessageKind, decode_messages};
use aidb_env::hooks;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::net::SimNet;
use aidb_sim::{Simulated, roll};
use bytes::Bytes;
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const SEEDS_ONE_IN: u64 = 12;
const GROUP: usize = 0;
const TICK: Duration = Duration::from_millis(50);
/// A bulk message has this many fragments, the last of which fit in socket buffers.
const FRAGMENTS: u32 = 8;
const BUFFERED_FRAGMENTS: u32 = 2;
/// The link speeds, at which a bulk message takes from under half a second to more than any timeout.
const TICKS_PER_FRAGMENT: [u32; 6] = [1, 4, 4, 10, 10, 90];
/// The link speeds up after this many bulk messages, to keep runs short.
const SLOW_MESSAGES: usize = 3;
const LARGE_ENTRY_BYTES: u32 = 700;
/// How long the follower may take beyond the slow messages.
const SPARE_TICKS: u32 = 1200;

/// Identifies an entry by its index, or a chunk by its first key.
type BulkId = (u64, Bytes);

/// The link from a leader to a follower. The other direction is ordered too, but fast.
#[derive(Default)]
pub(super) struct SlowLink {
    leader: u8,
    follower: u8,
    ticks_per_fragment: u32,
    queue: VecDeque<Bytes>,
    urgent: Vec<Bytes>,
    /// The ticks until the first queued message arrives, or 0 if it has not started.
    remaining_ticks: u32,
    carried: Vec<(BulkId, usize)>,
    arrived: Vec<(u8, Bytes)>,
}

fn bulk_in(frame: &[u8]) -> Vec<(BulkId, usize)> {
    let mut bulk = Vec::new();
    for (_, message) in decode_messages(frame).into_iter().flatten().filter(|(group, _)| group.index() == GROUP) {
        let large = message.entries.iter().filter(|entry| entry.data.len() >= LARGE_ENTRY_BYTES as usize);
        bulk.extend(large.map(|entry| ((entry.mark.index, Bytes::new()), entry.data.len())));
        if message.kind == MessageKind::SnapshotChunk && !message.data.is_empty() {
            bulk.push(((0, message.context), message.data.len()));
        }
    }
    bulk
}

impl SlowLink {
    fn is_backlogged(&self) -> bool {
        self.remaining_ticks > BUFFERED_FRAGMENTS * self.ticks_per_fragment
    }

    fn tick(&mut self) {
        if self.remaining_ticks == 0
            || self.is_backlogged() && self.remaining_ticks.is_multiple_of(self.ticks_per_fragment)
        {
            self.arrived.extend(self.urgent.drain(..).map(|frame| (self.follower, frame)));
        }

        while let Some(frame) = self.queue.front() {
            if self.remaining_ticks > 0 {
                self.remaining_ticks -= 1;
            } else if let bulk = bulk_in(frame)
                && !bulk.is_empty()
            {
                let is_slow = self.carried.len() < SLOW_MESSAGES;
                self.remaining_ticks = if is_slow { FRAGMENTS * self.ticks_per_fragment } else { 1 };
                self.carried.extend(bulk);
            }
            if self.remaining_ticks > 0 {
                return;
            }
            self.arrived.extend(self.queue.pop_front().map(|frame| (self.follower, frame)));
        }
    }

    /// Takes the frames that have reached `node`.
    pub(super) fn take_arrived(&mut self, node: u8) -> Vec<Bytes> {
        self.arrived.extract_if(.., |(to, _)| *to == node).map(|(_, frame)| frame).collect()
    }

    /// Returns the bulk bytes carried, with and without duplicates.
    fn totals(&self) -> (usize, usize) {
        let mut totals = (0, 0);
        for (at, (id, bytes)) in self.carried.iter().enumerate() {
            totals.0 += bytes;
            totals.1 += if self.carried[..at].iter().any(|(earlier, _)| earlier == id) { 0 } else { *bytes };
        }
        totals
    }

    pub(super) fn handle(&mut self, call: &LinkCall) {
        let is_inward = (call.from, call.to) == (self.leader, self.follower);
        if !is_inward && (call.from, call.to) != (self.follower, self.leader) {
            return;
        }
        call.is_backlogged.set(is_inward && self.is_backlogged());
        match call.frame.take() {
            Some(frame) if !is_inward => self.arrived.push((call.to, frame)),
            Some(frame) if call.is_urgent => self.urgent.push(frame),
            frame => self.queue.extend(frame),
        }
    }
}

/// A use of the network, which reaches the link as an event because a transport must be `Send`.
pub(super) struct LinkCall {
    from: u8,
    to: u8,
    is_urgent: bool,
    /// The link takes the frame if it is responsible for it.
    frame: Cell<Option<Bytes>>,
    is_backlogged: Cell<bool>,
}

/// A transport that uses the slow link where there is one.
pub(super) struct ThrottledTransport {
    pub(super) node: u8,
    pub(super) net: SimNet,
    pub(super) checker: Arc<CheckedTransport>,
}

impl ThrottledTransport {
    /// Sends `frame`, if there is one, and returns whether the link was backlogged.
    fn call(&self, to: NodeId, frame: Option<Bytes>, is_urgent: bool) -> bool {
        if let Some(frame) = &frame {
            self.checker.check(frame);
        }
        let call =
            LinkCall { from: self.node, to: to.0 as u8, is_urgent, frame: frame.into(), is_backlogged: false.into() };
        hooks::observe(&call);
        if let Some(frame) = call.frame.take() {
            self.net.post(call.to, frame);
        }
        call.is_backlogged.get()
    }
}

impl Net for ThrottledTransport {
    fn send(&self, to: NodeId, message: Bytes) {
        self.call(to, Some(message), false);
    }

    fn is_backlogged(&self, to: NodeId) -> bool {
        self.call(to, None, false)
    }

    fn send_urgent(&self, to: NodeId, message: Bytes) {
        self.call(to, Some(message), true);
    }
}

/// In some seeds with a tiny log, makes a follower need entries, a snapshot or a repair, and slows its link down.
pub(super) fn run(env: &Env, shared: &Rc<Shared>) {
    let mut random = Salted::new(roll(shared.seed, "slow link", 0));
    if shared.is_fixed() || !random.one_in(SEEDS_ONE_IN) {
        return;
    }
    let net = shared.net(DRIVER_ADDRESS);
    let (leader, follower) = stabilize(env, shared, net);
    let write = |salt, ballast_bytes| Request::Write { group: GROUP, salt, ballast_bytes }.send(net, leader);
    let generation = || shared.process(follower).map(|process| process.node.store(GROUP).generation());

    let mut corrupt = None;
    match random.below(3) {
        0 => Client::new(env, shared, GROUP).lag(follower),
        1 => {
            shared.with(|state| state.lagging = Some(follower));
            write(random.bits(), LARGE_ENTRY_BYTES);
            env.sleep(10 * TICK);
            shared.with(|state| state.lagging = None);
        }
        _ => {
            corrupt = generation();
            Request::Resync { group: GROUP, is_unreadable: false }.send(net, follower);
        }
    }

    // A transfer rightly starts over if a probe and its answer wait behind the socket buffers for longer than this.
    let idle_ms = hooks::limit("raft.snapshot_idle_ms", 30_000) as u32;
    let ticks_max = idle_ms / TICK.as_millis() as u32 / (2 * (BUFFERED_FRAGMENTS + 1));
    let ticks_per_fragment = random.pick(&TICKS_PER_FRAGMENT).min(ticks_max);
    env.tell(|| format!("from node {leader} to node {follower}, a fragment takes {:?}", TICK * ticks_per_fragment));
    shared.with(|state| state.slow_link = SlowLink { leader, follower, ticks_per_fragment, ..SlowLink::default() });
    let mut ticks = 0;
    let mut ticks_until_write = FRAGMENTS * ticks_per_fragment / 2;
    while generation() == corrupt || !has_converged(shared, GROUP) {
        ticks += 1;
        // Until the transfer starts, the leader may not know of the gap, and would have to send a new entry twice.
        if ticks_until_write > 0 && shared.with(|state| !state.slow_link.carried.is_empty()) {
            ticks_until_write -= 1;
            if ticks_until_write == 0 {
                // A transfer that starts over will now get a different snapshot.
                write(random.bits(), 0);
            }
        }
        if ticks > SLOW_MESSAGES as u32 * FRAGMENTS * ticks_per_fragment + SPARE_TICKS {
            report_stuck(env, shared, GROUP, "catch up over a slow link");
        }
        shared.with(|state| state.slow_link.tick());
        env.sleep(TICK);
    }

    let mut link = shared.with(|state| std::mem::take(&mut state.slow_link));
    while !link.queue.is_empty() {
        link.tick();
    }
    let (carried, distinct) = link.totals();
    if 10 * carried > 11 * distinct {
        env.violation("unbounded", format!("a slow link carries the same data again; {carried} bytes for {distinct}"));
    }
}

/// Removes every reason for leadership to move. Returns the leader and a follower that its quorum does not need.
fn stabilize(env: &Env, shared: &Rc<Shared>, net: SimNet) -> (u8, u8) {
    let nodes = shared.nodes();
    for node in &nodes {
        // A restart clears reported corruption.
        Request::Close.send(net, *node);
    }
    env.sleep(40 * TICK);
    shared.group(GROUP, |group| group.placement.set(&nodes, &[]));
    await_recovery(env, shared);

    for _ in 0..SPARE_TICKS {
        if shared.leaders(GROUP) == [nodes[0]] && has_converged(shared, GROUP) {
            return (nodes[0], nodes[1]);
        }
        Request::TakeLead { group: GROUP }.send(net, nodes[0]);
        env.sleep(TICK);
    }
    report_stuck(env, shared, GROUP, "transfer leadership on request")
}
