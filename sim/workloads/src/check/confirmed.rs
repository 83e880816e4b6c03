//! Quorum checker for the `cluster` profile: every reply must be backed by a majority.
//!
//! **Invariant.** When a node acknowledges a client's commands,
//! - their last write is durable on a majority of nodes, and
//! - if the node is still leader in the same term, a majority (counting the node itself) has acknowledged that term
//!   since the request arrived.
//!
//! A client would notice a premature reply only if the node lost leadership within milliseconds, so this checker tests
//! the condition directly.
//!
//! **Tripped by** `raft_reply_with_earlier_entry`, `raft_old_proof_counts`.

use super::linear::Call;
use super::promise::each_frame;
use super::text::Text;
use aidb::env::NodeId;
use aidb_consensus::cluster::format::{Write, writes};
use aidb_consensus::raft::format::{Record, decode};
use aidb_consensus::raft::wire::format::{Message, MessageKind};
use aidb_consensus::raft::{GroupId, ReplicaId};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// How many terms of acknowledgements are tracked per node.
const TERMS_TRACKED: u64 = 16;
/// Width of the logical timestamp, which is packed below the term.
const TIME_BITS: u32 = 40;

/// When each node last acknowledged a leader, and how many disks it has lost.
#[derive(Debug)]
pub struct Acknowledged {
    groups: usize,
    clock: AtomicU64,
    /// The latest acknowledgement, indexed by node, group and term.
    last: Vec<AtomicU64>,
    disks_lost: Vec<AtomicU64>,
}

impl Acknowledged {
    /// Creates a tracker with no acknowledgements.
    pub fn new(nodes: usize, groups: usize) -> Acknowledged {
        let zeros = |count| (0..count).map(|_| AtomicU64::default()).collect();
        let last = zeros(nodes * groups * TERMS_TRACKED as usize);
        Acknowledged { groups, clock: AtomicU64::default(), last, disks_lost: zeros(nodes) }
    }

    /// Advances the logical clock and returns the new timestamp.
    pub fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns how many disks each node has lost.
    pub fn disks_lost(&self) -> Vec<u64> {
        self.disks_lost.iter().map(|lost| lost.load(Ordering::Relaxed)).collect()
    }

    /// Records that a node has lost its disk.
    pub fn lose_disk(&self, node: u8) {
        self.disks_lost[usize::from(node) - 1].fetch_add(1, Ordering::Relaxed);
    }

    fn at(&self, node: u64, group: usize, term: u64) -> &AtomicU64 {
        let slot = (node as usize - 1) * self.groups + group;
        &self.last[slot * TERMS_TRACKED as usize + (term % TERMS_TRACKED) as usize]
    }

    /// Records an outgoing message if it acknowledges a leader.
    pub fn sends(&self, group: GroupId, message: &Message) {
        if matches!(message.kind, MessageKind::AppendEntriesReply | MessageKind::HeartbeatReply) {
            let last = self.at(ReplicaId(message.from.0).node().0, group.0 as usize - 1, message.term);
            last.store(message.term << TIME_BITS | self.tick(), Ordering::Relaxed);
        }
    }

    /// Checks a reply sent by `leader` in `term` to a request that arrived at `since`, given the group's voters.
    ///
    /// # Errors
    /// No majority has acknowledged the term since then.
    pub fn proves(&self, group: usize, (leader, term): (NodeId, u64), since: u64, voters: &[u8]) -> Result<(), String> {
        let others = voters.iter().map(|node| u64::from(*node)).filter(|node| *node != leader.0);
        let leader_is_voter = voters.iter().any(|node| u64::from(*node) == leader.0);
        let request_stamp = term << TIME_BITS | since;
        let count = others.filter(|node| {
            let last = self.at(*node, group, term).load(Ordering::Relaxed);
            last >> TIME_BITS == term && last > request_stamp
        });
        let count = count.count();
        if count + usize::from(leader_is_voter) > voters.len() / 2 {
            return Ok(());
        }
        let what = format!("{count} other nodes out of {} have acknowledged its leadership", voters.len());
        Err(format!("node {leader} replied in term {term}, but since the request arrived only {what}"))
    }
}

/// Identifies a request's last write in a node's log.
#[derive(Clone, PartialEq, Eq)]
pub struct LastWrite {
    key: Vec<u8>,
    /// The bytes that the written value ends with.
    value_suffix: Vec<u8>,
}

impl fmt::Debug for LastWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LastWrite { key, value_suffix } = self;
        f.debug_struct("LastWrite").field("key", &Text(key)).field("end", &Text(value_suffix)).finish()
    }
}

impl LastWrite {
    /// Returns the last write to `key` in `calls`, or `None` if there is none or its value does not identify it.
    pub fn of(key: &str, calls: &[Call]) -> Option<LastWrite> {
        let value_suffix = match calls.iter().rfind(|call| !matches!(call, Call::Get))? {
            Call::Set(number) => number.to_string(),
            Call::Append(number) => format!(",{number}"),
            Call::Get | Call::Incr | Call::Del => return None,
        };
        Some(LastWrite { key: key.as_bytes().to_vec(), value_suffix: value_suffix.into_bytes() })
    }

    fn is_in(&self, data: &[u8]) -> bool {
        let is_match = |write| matches!(write, Write::Put(key, value) if key.ends_with(&self.key) && value.ends_with(&self.value_suffix));
        writes(data).flatten().any(is_match)
    }

    /// Returns whether `group`'s log in `files` contains the write. The write's index is above `last`, so a log that
    /// has been compacted beyond `last` counts too.
    pub fn is_held<'f>(&self, files: impl Iterator<Item = &'f [u8]>, group: usize, last: u64) -> bool {
        let mut entry_index = None;
        let mut base = 0;
        each_frame(files, |payload| {
            for (record_group, record) in decode(payload).expect("nodes write valid frames") {
                match record {
                    _ if record_group.0 as usize != group + 1 => {}
                    Record::State(state) => base = state.base.index,
                    Record::Entries { before, entries } => {
                        // These entries overwrite everything after `before`.
                        entry_index = entry_index.filter(|index| *index <= before.index);
                        let found = entries.iter().rposition(|(_, at)| self.is_in(&payload[at.clone()]));
                        entry_index = found.map(|at| before.index + 1 + at as u64).or(entry_index);
                    }
                }
            }
        });
        entry_index.is_some() || base > last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_needs_fresh_acks_from_same_term() {
        let acknowledged = Acknowledged::new(5, 2);
        let group = GroupId(2);
        let ack = |from, term| {
            acknowledged.sends(group, &Message::new(MessageKind::HeartbeatReply, NodeId(from), NodeId(1), term));
        };
        let proves = |term, since| acknowledged.proves(1, (NodeId(1), term), since, &[1, 2, 3, 4, 5]).is_ok();
        ack(2, 4);
        let since = acknowledged.tick();
        ack(3, 4);
        assert!(proves(4, 0) && !proves(4, since), "one of the two acknowledgements predates the request");
        ack(4, 5);
        assert!(!proves(4, since));
        ack(2, 4);
        assert!(proves(4, since) && !proves(5, since));
    }

    #[test]
    fn last_write_is_identified_by_value() {
        let write =
            LastWrite::of("key1", &[Call::Set(3), Call::Append(12), Call::Get]).expect("the calls include a write");
        assert_eq!(write, LastWrite { key: b"key1".to_vec(), value_suffix: b",12".to_vec() });
        assert_eq!(
            (LastWrite::of("key1", &[Call::Get]), LastWrite::of("key1", &[Call::Set(3), Call::Del])),
            (None, None)
        );
    }
}
