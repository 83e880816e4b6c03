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
use aidb::cluster::format::{Write, writes};
use aidb::env::NodeId;
use aidb::raft::format::{Record, decode};
use aidb::raft::wire::format::{Message, MessageKind};
use aidb::raft::{GroupId, ReplicaId};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of terms for which a node's last acknowledgement is kept.
const TERMS: u64 = 16;
/// Width of the logical timestamp, which is packed below the term.
const TIME_BITS: u32 = 40;

/// When each node last acknowledged a leader, and how many disks it has lost.
#[derive(Debug)]
pub struct Acknowledged {
    groups: usize,
    clock: AtomicU64,
    /// By node, group and term.
    last: Vec<AtomicU64>,
    disks_lost: Vec<AtomicU64>,
}

impl Acknowledged {
    /// Starts with nodes that have acknowledged nothing.
    pub fn new(nodes: usize, groups: usize) -> Acknowledged {
        let zeros = |count| (0..count).map(|_| AtomicU64::default()).collect();
        let last = zeros(nodes * groups * TERMS as usize);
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
        &self.last[slot * TERMS as usize + (term % TERMS) as usize]
    }

    /// Records a message when it is sent.
    pub fn sends(&self, group: GroupId, message: &Message) {
        if matches!(message.kind, MessageKind::Appended | MessageKind::HeartbeatHeard) {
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
        let votes = voters.iter().any(|node| u64::from(*node) == leader.0);
        let later = term << TIME_BITS | since;
        let count = others.filter(|node| {
            let last = self.at(*node, group, term).load(Ordering::Relaxed);
            last >> TIME_BITS == term && last > later
        });
        let count = count.count();
        if count + usize::from(votes) > voters.len() / 2 {
            return Ok(());
        }
        let what = format!("{count} other nodes out of {} have acknowledged its leadership", voters.len());
        Err(format!("node {leader} replied in term {term}, but since the request arrived only {what}"))
    }
}

/// The last write of a client's commands, as the log of a node shows it.
#[derive(Clone, PartialEq, Eq)]
pub struct LastWrite {
    key: Vec<u8>,
    /// The end of the value.
    end: Vec<u8>,
}

impl fmt::Debug for LastWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LastWrite { key, end } = self;
        f.debug_struct("LastWrite").field("key", &Text(key)).field("end", &Text(end)).finish()
    }
}

impl LastWrite {
    /// Returns the last write of `calls` to `key`; `None` if they write nothing, or if no value shows which call has
    /// written it.
    pub fn of(key: &str, calls: &[Call]) -> Option<LastWrite> {
        let end = match calls.iter().rfind(|call| !matches!(call, Call::Get))? {
            Call::Set(number) => number.to_string(),
            Call::Append(number) => format!(",{number}"),
            Call::Get | Call::Incr | Call::Del => return None,
        };
        Some(LastWrite { key: key.as_bytes().to_vec(), end: end.into_bytes() })
    }

    fn is_in(&self, data: &[u8]) -> bool {
        let is_it =
            |write| matches!(write, Write::Put(key, value) if key.ends_with(&self.key) && value.ends_with(&self.end));
        writes(data).flatten().any(is_it)
    }

    /// Returns whether the log in `files` holds the write in an entry of `group`, or has dropped entries after `last`.
    /// The entry of the write comes after `last`.
    pub fn is_held<'f>(&self, files: impl Iterator<Item = &'f [u8]>, group: usize, last: u64) -> bool {
        let mut held = None;
        let mut base = 0;
        each_frame(files, |payload| {
            for (of, record) in decode(payload).expect("nodes write valid frames") {
                match record {
                    _ if of.0 as usize != group + 1 => {}
                    Record::State(state) => base = state.base.index,
                    Record::Entries { before, entries } => {
                        // These entries replace all later ones.
                        held = held.filter(|index| *index <= before.index);
                        let found = entries.iter().rposition(|(_, at)| self.is_in(&payload[at.clone()]));
                        held = found.map(|at| before.index + 1 + at as u64).or(held);
                    }
                }
            }
        });
        held.is_some() || base > last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_is_later_than_the_request_and_of_the_same_term() {
        let acknowledged = Acknowledged::new(5, 2);
        let group = GroupId(2);
        let hears = |from, term| {
            acknowledged.sends(group, &Message::new(MessageKind::HeartbeatHeard, NodeId(from), NodeId(1), term));
        };
        let proves = |term, since| acknowledged.proves(1, (NodeId(1), term), since, &[1, 2, 3, 4, 5]).is_ok();
        hears(2, 4);
        let since = acknowledged.tick();
        hears(3, 4);
        assert!(proves(4, 0) && !proves(4, since), "one of the two acknowledgements predates the request");
        hears(4, 5);
        assert!(!proves(4, since));
        hears(2, 4);
        assert!(proves(4, since) && !proves(5, since));
    }

    #[test]
    fn the_last_write_names_its_value() {
        let write = LastWrite::of("key1", &[Call::Set(3), Call::Append(12), Call::Get]).expect("it writes");
        assert_eq!(write, LastWrite { key: b"key1".to_vec(), end: b",12".to_vec() });
        assert_eq!(
            (LastWrite::of("key1", &[Call::Get]), LastWrite::of("key1", &[Call::Set(3), Call::Del])),
            (None, None)
        );
    }
}
