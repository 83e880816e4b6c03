//! [`BaseExpiryLookup`] looks up the expiry time of the base value under a run of merge operands.
//!
//! Flushes and compactions can only combine operands that expire together, but the base value is usually not among
//! their inputs. Without this lookup, a counter would keep every operand until a compaction reached its base.

use crate::base::Result;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::config::knobs;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::table::Table;
use crate::lsm::data::ttl::{Expiry, Operand, format};
use crate::lsm::versions::version::Version;
use std::sync::Arc;

/// Looks up base value expiry times in a version's tables.
pub(in crate::lsm) struct BaseExpiryLookup<'a> {
    version: &'a Version,
    /// The latest expiry time in any table.
    latest_expiry: u64,
}

impl<'a> BaseExpiryLookup<'a> {
    pub(in crate::lsm) fn new(version: &'a Version) -> BaseExpiryLookup<'a> {
        let latest_expiry = version.tables().map(|(_, table)| table.last_expiry()).max().unwrap_or(0);
        BaseExpiryLookup { version, latest_expiry }
    }

    /// Returns when the base value under `run` may expire. `run` holds the operands for `key`, newest first.
    pub(in crate::lsm) fn expiry(&self, key: &[u8], run: &[Operand]) -> Expiry {
        match run {
            [.., oldest]
                if oldest.expires_with_base(self.latest_expiry)
                    && knobs::EXPIRY_LOOKUP_OPERANDS_MIN.is_reached(run.len()) =>
            {
                // On error, leave the operands unmerged, which is always safe.
                self.find(key, oldest.seq).unwrap_or(Expiry::until(self.latest_expiry))
            }
            _ => Expiry::until(self.latest_expiry),
        }
    }

    /// Returns the expiry of the newest value or tombstone for `key` that is older than `seq`.
    fn find(&self, key: &[u8], seq: SeqNum) -> Result<Expiry> {
        let mut newest = (SeqNum(0), Expiry::NEVER);
        for (_, table) in self.version.tables() {
            if table.info().reaches(key) && table.may_contain(key) {
                let found = base_in(table, key, seq)?;
                newest = found.filter(|(seq, _)| *seq >= newest.0).unwrap_or(newest);
            }
        }
        Ok(newest.1)
    }
}

/// Returns the sequence number and expiry of the newest entry for `key` in `table` that is older than `seq` and is not
/// a merge operand.
fn base_in(table: &Arc<Table>, key: &[u8], seq: SeqNum) -> Result<Option<(SeqNum, Expiry)>> {
    let mut iter = table.iter(true);
    iter.seek(key, Tag::seek(SeqNum(seq.0.saturating_sub(1))))?;
    while iter.valid() && iter.key() == key && iter.tag().kind().is_merge() {
        iter.next()?;
    }

    if !iter.valid() || iter.key() != key {
        return Ok(None);
    }
    let expiry = match iter.tag().kind() {
        ValueKind::PutTtl | ValueKind::PutTtlRef | ValueKind::Expired => {
            format::decode(iter.value()).map_or(Expiry::until(u64::MAX), |(expiry, _)| Expiry::at(expiry))
        }
        _ => Expiry::NEVER,
    };
    Ok(Some((iter.tag().seq(), expiry)))
}
