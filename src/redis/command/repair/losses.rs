//! [`Losses`]: the ranges of store keys and sequence numbers in which an engine repair has dropped entries.

use crate::command::db::format::{LAYOUT_KEY, NAME_KEYS};
use crate::command::model::format::{ELEMENT_PREFIX_BYTES, RECORD_PREFIX_BYTES, Zone};
use aidb_engine::base::key::SeqNum;
use aidb_engine::base::sort::SharedSort;
use aidb_engine::lsm::{Lost, RepairReport};

/// The start of a store key, padded with zeros. It identifies a record or a collection without any user data.
pub(super) type Prefix = [u8; ELEMENT_PREFIX_BYTES];

fn prefix_of(raw: &[u8]) -> Prefix {
    let len = match raw.first() {
        Some(&zone) if zone == Zone::System as u8 => LAYOUT_KEY.len(),
        Some(&zone) if zone == Zone::Record as u8 => RECORD_PREFIX_BYTES,
        Some(&zone) if zone == Zone::Element as u8 => ELEMENT_PREFIX_BYTES,
        _ => 1,
    };
    let len = len.min(raw.len());
    let mut prefix = Prefix::default();
    prefix[..len].copy_from_slice(&raw[..len]);
    prefix
}

/// Inclusive bounds on some lost entries. Both sequence numbers are 0 if they are unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Loss {
    pub(super) first: Prefix,
    pub(super) last: Prefix,
    pub(super) oldest: SeqNum,
    pub(super) newest: SeqNum,
}

impl Loss {
    pub(super) const UNKNOWN: Loss = Loss { first: [0; _], last: [0xff; _], oldest: SeqNum(0), newest: SeqNum(0) };

    pub(super) fn all_in(report: &RepairReport) -> Vec<Loss> {
        let in_files = report.lost.iter().filter(|lost| lost.loses_entries).map(Loss::of);
        let in_log = report.lost_seqs.iter().map(|&(oldest, newest)| Loss { oldest, newest, ..Loss::UNKNOWN });
        in_files.chain(in_log).collect()
    }

    pub(super) fn of(lost: &Lost) -> Loss {
        let first = lost.keys.0.as_deref().map_or(Loss::UNKNOWN.first, prefix_of);
        let last = lost.keys.1.as_deref().map_or(Loss::UNKNOWN.last, prefix_of);
        let (oldest, newest) = lost.seqs.unwrap_or_default();
        Loss { first, last, oldest, newest }
    }

    pub(super) fn is_within_name_index(&self) -> bool {
        self.first.starts_with(NAME_KEYS.0) && self.last.starts_with(NAME_KEYS.0)
    }

    /// Returns whether a lost entry may have replaced one that was written at `seq`.
    pub(super) fn may_follow(&self, seq: SeqNum) -> bool {
        self.newest == SeqNum(0) || seq <= self.newest
    }
}

/// Finds losses by store key.
pub(super) struct Losses {
    /// The losses within one prefix, in order. A lost blob file has one for each of its values.
    points: Vec<Loss>,
    ranges: Vec<Loss>,
}

impl Losses {
    pub(super) fn new(mut losses: Vec<Loss>) -> Losses {
        losses.order_by_key(|loss| loss.first);
        losses.dedup();
        let (points, ranges) = losses.into_iter().partition(|loss| loss.first == loss.last);
        Losses { points, ranges }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.points.is_empty() && self.ranges.is_empty()
    }

    /// Lists the losses that may include a store key with the same prefix as `raw`.
    pub(super) fn at(&self, raw: &[u8]) -> Vec<Loss> {
        let prefix = prefix_of(raw);
        let start = self.points.partition_point(|loss| loss.first < prefix);
        let points = self.points[start..].iter().take_while(|loss| loss.first == prefix);
        let ranges = self.ranges.iter().filter(|loss| (loss.first..=loss.last).contains(&prefix));
        points.chain(ranges).copied().collect()
    }
}
