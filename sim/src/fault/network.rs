//! Network faults: lost, duplicated and delayed frames, and partitions that last several seconds.
//!
//! Frames are numbered per sender-receiver pair and partitions start on a whole simulated second, so removing one fault
//! does not retarget the others.

use super::{At, Fault, FaultConfig, Faults, Rate};
use crate::base::chooser::{Salted, roll_at};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Maximum disk stall: longer than an election but shorter than the client timeout.
const STALL_NS_MAX: u64 = 3_000_000_000;

/// The shape of a network partition. Clients can still reach every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cut {
    /// This node is disconnected in both directions.
    Alone(u8),
    /// This node receives frames, but its own frames are lost.
    Mute(u8),
    /// This node's frames arrive, but it receives none.
    Deaf(u8),
    /// The nodes up to this one are separated from the rest.
    Halves(u8),
    /// The other nodes can reach this node, but not each other.
    Bridge(u8),
    /// The nodes form a ring in which each can reach only its two neighbours.
    Ring,
}

impl Cut {
    /// Returns whether frames from `from` to `to` are blocked, in a cluster of `nodes` nodes.
    fn blocks(self, from: u8, to: u8, nodes: u8) -> bool {
        match self {
            Cut::Alone(node) => from == node || to == node,
            Cut::Mute(node) => from == node,
            Cut::Deaf(node) => to == node,
            Cut::Halves(last) => (from <= last) != (to <= last),
            Cut::Bridge(node) => from != node && to != node,
            Cut::Ring => !matches!(from.abs_diff(to), 1) && from.abs_diff(to) != nodes - 1,
        }
    }

    fn random(bits: u64, nodes: u8) -> Cut {
        let node = 1 + (bits >> 8) as u8 % nodes;
        let cuts = [
            (Cut::Alone(node), 3),
            (Cut::Mute(node), 1),
            (Cut::Deaf(node), 1),
            (Cut::Halves(node), 1),
            (Cut::Bridge(node), 1),
            (Cut::Ring, 1),
        ];
        crate::base::chooser::choose_by(&cuts, |total| bits % total)
    }
}

// These strings are part of a run's hash and must not change. Reports use the ones in `describe.rs`.
impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cut::Alone(node) => write!(f, "node {node} is cut off"),
            Cut::Mute(node) => write!(f, "node {node} reaches nobody"),
            Cut::Deaf(node) => write!(f, "nobody reaches node {node}"),
            Cut::Halves(last) => write!(f, "the nodes up to {last} are apart from the others"),
            Cut::Bridge(node) => write!(f, "all reach node {node} alone"),
            Cut::Ring => write!(f, "each node reaches its neighbours alone"),
        }
    }
}

impl FaultConfig {
    /// Extends [`survivable`](Self::survivable) with a random subset of multi-node faults: lost, duplicated and delayed
    /// messages, partitions, slow links, pauses, clock skew and cluster-wide power losses.
    pub fn survivable_by_nodes(seed: u64) -> FaultConfig {
        let mut random = Salted::new(seed ^ 0x006e_6574_776f_726b);
        let mut faults = FaultConfig::survivable(seed);
        faults.stall_ns_max = faults.stall_ns_max.min(STALL_NS_MAX);
        faults.frame_latency_ns_max = [100_000, 2_000_000, 20_000_000][random.below(3) as usize];
        let is_fault_free = faults.crash == Rate(0) && random.below(2) == 0;
        if !is_fault_free {
            let mut pick_rate = |rates: [u32; 4]| Rate::one_in(rates[random.below(4) as usize]);
            faults.crash = pick_rate([0, 100, 400, 1500]);
            faults.frame_lost = pick_rate([0, 0, 20, 100]);
            faults.frame_twice = pick_rate([0, 0, 10, 100]);
            faults.frame_late = pick_rate([0, 0, 10, 100]);
            faults.cut = pick_rate([0, 2, 4, 10]);
            faults.slow = pick_rate([0, 0, 4, 10]);
            faults.frame_late_ns_max = [5_000_000, 300_000_000, 2_000_000_000][random.below(3) as usize];
            faults.cut_seconds_max = 1 + random.below(8);
            faults.outage_percent = [0, 10, 100][random.below(3) as usize];
            faults.crashes_max = 1 + random.below(20);
            faults.pause = Rate::one_in([0, 3, 6, 15][random.below(4) as usize]);
            faults.pause_ns_max = [100_000_000, 3_000_000_000, 8_000_000_000][random.below(3) as usize];
            faults.left = Rate::one_in(2);
            faults.clock = Rate::one_in([0, 1, 3, 10][random.below(4) as usize]);
        }
        faults
    }
}

/// The state of the network.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The number of frames sent so far, keyed by sender and receiver.
    sent: BTreeMap<(u8, u8), u64>,
    /// The first simulated second whose faults have not been started yet.
    next_second: u64,
    /// The most recent partition, as (end second, shape).
    cut: Option<(u64, Cut)>,
    /// The most recent slowdown, as (end second, node, added delay in nanoseconds).
    slow: Option<(u64, u8, u64)>,
    /// A bitmask of the nodes that stay unreachable after the fault phase, with bit `n` for node `n`.
    isolated_nodes: u8,
}

impl Faults {
    /// Counts a frame sent at `now_ns`, and returns one delay per delivery: none if the frame is lost, and two if it is
    /// duplicated.
    ///
    /// Frames between cluster nodes are subject to every fault. Addresses above `nodes` use stream connections, which
    /// can break but never deliver a frame twice.
    pub(crate) fn frame(&mut self, link: (u8, u8), now_ns: u64, nodes: u8) -> Vec<u64> {
        self.send(link, now_ns, nodes, |_| None)
    }

    /// Returns the number of frames sent on `link` so far, which is the index of the next one.
    pub(crate) fn frames_sent(&self, link: (u8, u8)) -> u64 {
        self.links.sent.get(&link).copied().unwrap_or(0)
    }

    /// Returns the sender crash, if any, that is scheduled for the next frame on `link`. The caller must fire it.
    pub(crate) fn sender_crash(&self, link @ (from, to): (u8, u8)) -> Option<(At, Fault)> {
        let n = self.frames_sent(link);
        let at = At::Frame { from, to, n };
        Some((at, self.crash_at(at, self.sites.crash ^ (u64::from(from) << 8 | u64::from(to)) << 40, n)?))
    }

    /// Like [`frame`](Self::frame), but for a TCP segment. Returns the delay, or `None` if the segment is lost. A
    /// partition delays the segment until it heals.
    pub(crate) fn segment(&mut self, link: (u8, u8), now_ns: u64, nodes: u8) -> Option<u64> {
        self.send(link, now_ns, nodes, Some).first().copied()
    }

    /// Returns one delay per delivery. If a partition blocks the link, `on_partition` is given the time until it heals,
    /// and returns either the frame's delay or `None` to drop the frame.
    fn send(&mut self, (from, to): (u8, u8), now_ns: u64, nodes: u8, on_partition: fn(u64) -> Option<u64>) -> Vec<u64> {
        let second = now_ns / 1_000_000_000;
        let sent = self.links.sent.entry((from, to)).or_default();
        let n = *sent;
        *sent += 1;
        self.start_due_faults(second, now_ns, nodes);
        let between_nodes = from <= nodes && to <= nodes;
        let site = self.sites.frame ^ (u64::from(from) << 8 | u64::from(to)) << 40;
        let mut ns = roll_at(site, n) % self.config.frame_latency_ns_max.max(1);
        if !self.faults_on {
            let is_isolated = between_nodes
                && self.links.isolated_nodes != 0
                && self.links.isolated_nodes & (1 << from | 1 << to) != 0;
            return if is_isolated { Vec::new() } else { vec![ns] };
        }

        if let Some((_, _, extra_ns)) =
            self.links.slow.filter(|(end, node, _)| second < *end && [from, to].contains(node))
        {
            ns += extra_ns;
        }

        if let Some((end, _)) =
            self.links.cut.filter(|(end, cut)| between_nodes && second < *end && cut.blocks(from, to, nodes))
        {
            return on_partition(end * 1_000_000_000 - now_ns + ns).into_iter().collect();
        }

        let at = At::Frame { from, to, n };
        let is_applicable = |fault: &Fault| match fault {
            Fault::FrameLost | Fault::FrameLate { .. } => true,
            Fault::FrameTwice { .. } => between_nodes,
            _ => false,
        };
        let late_ns = 1 + roll_at(site ^ 1, n) % self.config.frame_late_ns_max.max(1);
        let seeded = [
            (self.config.frame_lost, Fault::FrameLost),
            (self.config.frame_twice, Fault::FrameTwice { ns: late_ns }),
            (self.config.frame_late, Fault::FrameLate { ns: late_ns }),
        ];
        let fault = self.listed(at, is_applicable).or_else(|| {
            let hit = |(index, (rate, fault)): (u64, &(_, Fault))| {
                (is_applicable(fault) && self.hits(*rate, site ^ (2 + index), n)).then_some(*fault)
            };
            (0..).zip(&seeded).find_map(hit)
        });

        match fault.map(|fault| self.fire(at, fault)) {
            Some(Fault::FrameLost) => Vec::new(),
            Some(Fault::FrameTwice { ns: extra_ns }) => vec![ns, ns + extra_ns],
            Some(Fault::FrameLate { ns: extra_ns }) => vec![ns + extra_ns],
            _ => vec![ns],
        }
    }

    /// Ends the fault phase. A minority of the nodes may stay isolated until [`reconnect_all`](Self::reconnect_all) is
    /// called. Returns the isolated nodes that the caller must kill.
    pub(crate) fn end(&mut self, nodes: u8) -> Vec<u8> {
        let isolated_max = u32::from(nodes - 1) / 2;
        let is_applicable =
            |fault: &Fault| matches!(fault, Fault::Left { nodes, .. } if nodes.count_ones() <= isolated_max);
        let fault = self.listed(At::End, is_applicable).or_else(|| {
            let mut random = Salted::new(self.sites.left);
            let dead = random.below(2) == 0;
            let mut isolated: u8 = 0;
            while isolated.count_ones() < isolated_max {
                isolated |= 2 << random.below(nodes.into());
            }
            (isolated != 0 && self.hits(self.config.left, self.sites.left, 0))
                .then_some(Fault::Left { nodes: isolated, dead })
        });

        self.faults_on = false;
        self.crashes_on = false;
        let Some(Fault::Left { nodes: isolated, dead }) = fault.map(|fault| self.fire(At::End, fault)) else {
            return Vec::new();
        };
        self.links.isolated_nodes = isolated;
        (1..=nodes).filter(|node| dead && isolated >> node & 1 == 1).collect()
    }

    /// Cuts `node` off from the others until the simulated time `until_second`, in place of any current partition.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
    pub fn isolate(&mut self, node: u8, until_second: u64) {
        self.links.cut = Some((until_second, Cut::Alone(node)));
    }

    /// Reconnects all nodes.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
    pub(crate) fn reconnect_all(&mut self) {
        self.links.isolated_nodes = 0;
    }

    /// Starts every partition, slowdown, pause and clock change that is due by `second`.
    fn start_due_faults(&mut self, second: u64, now_ns: u64, nodes: u8) {
        while self.links.next_second <= second {
            let index = self.links.next_second;
            self.links.next_second += 1;
            let at = At::Second(index);
            let bits = roll_at(self.sites.second ^ 1, index);
            let seconds = 1 + (bits >> 32) % self.config.cut_seconds_max.max(1);
            let cut = Cut::random(bits, nodes);
            // A service can be silent for hours, and faults that no message met would only bloat its plan.
            let is_over = self.is_service && index + seconds <= second;
            let hits = !is_over && self.hits(self.config.cut, self.sites.second, index);
            if let Some(Fault::Cut { cut, seconds }) = self.inject(at, Fault::Cut { cut, seconds }, hits) {
                self.links.cut = Some((index + seconds, cut));
            }

            let node = 1 + (bits >> 16) as u8 % nodes;
            let ns = 1 + (bits >> 24) % self.config.frame_late_ns_max.max(1);
            let hits = !is_over && self.hits(self.config.slow, self.sites.second ^ 2, index);
            if let Some(Fault::Slow { node, ns, seconds }) = self.inject(at, Fault::Slow { node, ns, seconds }, hits) {
                self.links.slow = Some((index + seconds, node, ns));
            }
            self.maybe_schedule_pause(index, nodes);
            self.maybe_change_clock(index, now_ns, nodes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultPlan;

    #[test]
    fn each_partition_blocks_the_expected_links() {
        let reachable = |cut: Cut, nodes: u8| -> String {
            let pairs =
                (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to))).filter(|(from, to)| from != to);
            let open_links = pairs.filter(|(from, to)| !cut.blocks(*from, *to, nodes));
            open_links.map(|(from, to)| format!("{from}{to}")).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(reachable(Cut::Alone(2), 3), "13 31");
        assert_eq!(reachable(Cut::Mute(2), 3), "12 13 31 32");
        assert_eq!(reachable(Cut::Deaf(2), 3), "13 21 23 31");
        assert_eq!(reachable(Cut::Halves(2), 5), "12 21 34 35 43 45 53 54");
        assert_eq!(reachable(Cut::Halves(3), 3), "12 13 21 23 31 32");
        assert_eq!(reachable(Cut::Bridge(2), 3), "12 21 23 32");
        assert_eq!(reachable(Cut::Ring, 4), "12 14 21 23 32 34 41 43");
    }
    #[test]
    fn minority_stays_isolated_until_reconnected() {
        let nodes = 1..=5;
        let mut runs_by_kind = [0; 2];
        for seed in 0..40 {
            let config = FaultConfig { left: Rate::one_in(1), ..FaultConfig::default() };
            let mut faults = Faults::new(seed, &config, &FaultPlan::Seeded, &[], 5);
            let reachable = |faults: &mut Faults, from| {
                nodes.clone().filter(|to| *to != from && !faults.frame((from, *to), 0, 5).is_empty()).count()
            };
            let dead = faults.end(5);
            let mut peer_counts: Vec<usize> = nodes.clone().map(|from| reachable(&mut faults, from)).collect();
            assert!(dead.iter().all(|node| peer_counts[usize::from(*node) - 1] == 0), "{dead:?}, {peer_counts:?}");
            peer_counts.sort_unstable();
            assert_eq!(peer_counts, [0, 0, 2, 2, 2]);
            assert_eq!(reachable(&mut faults, 100), 5, "clients reach all nodes");
            faults.reconnect_all();
            assert_eq!(nodes.clone().map(|from| reachable(&mut faults, from)).sum::<usize>(), 5 * 4);
            runs_by_kind[usize::from(dead.is_empty())] += 1;
        }
        assert!(runs_by_kind.iter().all(|runs| *runs > 10), "{runs_by_kind:?}");
    }
}
