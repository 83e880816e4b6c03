//! Metadata lease checker for the `node` profile.
//!
//! **Invariant.** Once a change is acknowledged, every node either has it or holds no lease. A client would notice a
//! violation only by using the right node at the right moment, so the rule is checked directly whenever a change is
//! acknowledged or a lease starts.
//!
//! **Tripped by** `cluster_acknowledged_before_leases`.

use std::collections::BTreeMap;

/// The metadata of a node's process, and its lease.
#[derive(Clone, Copy, Default)]
struct Holder {
    cluster: u64,
    revision: u64,
    /// The end of the lease, by the node's own clock.
    until_ns: u64,
}

/// Checks that no node holds a lease while missing an acknowledged metadata change.
#[derive(Default)]
pub(crate) struct MetadataLeases {
    holders: BTreeMap<u8, Holder>,
    /// The latest acknowledged revision, by the number of the cluster.
    acknowledged: BTreeMap<u64, u64>,
}

impl MetadataLeases {
    /// Records that a node acts on a revision from now on.
    pub(crate) fn note_adopted(&mut self, node: u8, cluster: u64, revision: u64) {
        let holder = self.holders.entry(node).or_default();
        // A process that reopens its directory starts without a lease.
        let goes_on = holder.cluster == cluster && holder.revision < revision;
        *holder = Holder { cluster, revision, until_ns: if goes_on { holder.until_ns } else { 0 } };
    }

    pub(crate) fn note_lease(&mut self, node: u8, until_ns: u64) {
        self.holders.entry(node).or_default().until_ns = until_ns;
    }

    pub(crate) fn note_acknowledged(&mut self, cluster: u64, revision: u64) {
        let latest = self.acknowledged.entry(cluster).or_default();
        *latest = revision.max(*latest);
    }

    /// Records the end of a node's process.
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
    fn a_node_has_an_acknowledged_change_or_no_lease() {
        let mut leases = MetadataLeases::default();
        leases.note_adopted(2, 7, 10);
        leases.note_lease(2, 100);
        leases.note_acknowledged(8, 11);
        assert!(leases.check(|_| 99).is_ok(), "that is another cluster");

        leases.note_acknowledged(7, 11);
        assert!(leases.check(|_| 99).is_err() && leases.check(|_| 100).is_ok());
        leases.note_adopted(2, 7, 11);
        assert!(leases.check(|_| 99).is_ok());
    }
}
