//! Metadata lease checker for the `node` profile. The metadata is the cluster's users, functions and settings. A node's
//! lease lets it treat its own copy as current for a limited time.
//!
//! **Invariant.** Once a change is acknowledged, every node either has it or holds no lease. A client would notice a
//! violation only by using the right node at the right moment, so the rule is checked directly whenever a change is
//! acknowledged or a lease starts.
//!
//! **Tripped by** `cluster_acknowledged_before_leases`.

use std::collections::BTreeMap;

/// A node's current metadata revision and lease.
#[derive(Clone, Copy, Default)]
struct Holder {
    cluster: u64,
    revision: u64,
    /// When the lease expires, by the node's clock.
    until_ns: u64,
}

/// Checks that no node holds a lease while missing an acknowledged metadata change.
#[derive(Default)]
pub(crate) struct MetadataLeases {
    holders: BTreeMap<u8, Holder>,
    /// The latest acknowledged revision, by cluster ID.
    acknowledged: BTreeMap<u64, u64>,
}

impl MetadataLeases {
    /// Records that `node` has adopted `revision`.
    pub(crate) fn note_adopted(&mut self, node: u8, cluster: u64, revision: u64) {
        let holder = self.holders.entry(node).or_default();
        // A process that reopens its directory starts without a lease.
        let keeps_lease = holder.cluster == cluster && holder.revision < revision;
        *holder = Holder { cluster, revision, until_ns: if keeps_lease { holder.until_ns } else { 0 } };
    }

    pub(crate) fn note_lease(&mut self, node: u8, until_ns: u64) {
        self.holders.entry(node).or_default().until_ns = until_ns;
    }

    pub(crate) fn note_acknowledged(&mut self, cluster: u64, revision: u64) {
        let latest = self.acknowledged.entry(cluster).or_default();
        *latest = revision.max(*latest);
    }

    /// Forgets a node's lease when its process exits.
    pub(crate) fn forget(&mut self, node: u8) {
        self.holders.remove(&node);
    }

    /// Checks all leases. `clock_ns` reads a node's clock.
    pub(crate) fn check(&self, clock_ns: impl Fn(u8) -> u64) -> Result<(), String> {
        for (node, Holder { cluster, revision, until_ns }) in &self.holders {
            let acknowledged = self.acknowledged.get(cluster).copied().unwrap_or(0);
            if *revision < acknowledged && clock_ns(*node) < *until_ns {
                return Err(format!(
                    "a lease holder missed an acknowledged change; node {node} is at {revision}, not {acknowledged}"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_holder_must_have_acknowledged_changes() {
        let mut leases = MetadataLeases::default();
        leases.note_adopted(2, 7, 10);
        leases.note_lease(2, 100);
        leases.note_acknowledged(8, 11);
        assert!(leases.check(|_| 99).is_ok(), "the change belongs to another cluster");

        leases.note_acknowledged(7, 11);
        assert!(leases.check(|_| 99).is_err() && leases.check(|_| 100).is_ok());
        leases.note_adopted(2, 7, 11);
        assert!(leases.check(|_| 99).is_ok());
    }
}
