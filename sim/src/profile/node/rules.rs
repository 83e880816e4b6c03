//! The rules that a long sweep must apply at least once, and the scenarios that it uses to reach the rare ones.

use super::audit::AUDITS;
use super::case::{Action, DiskFault, Interruption, Removal, Topology, Trouble};
use super::production::BEYOND_BUDGET;

pub(super) const SINGLE: Topology = Topology::Single;
pub(super) const PAIR: Topology = Topology::Replicas(2);
pub(super) const CLUSTER: Topology = Topology::Cluster { nodes: 3, groups: 1 };
pub(super) const SHARDED: Topology = Topology::Cluster { nodes: 3, groups: 2 };

/// Rules that apply only in one scenario, and only if no other fault interferes.
pub(crate) struct RareRules {
    pub(crate) rules: &'static [&'static str],
    pub(super) topologies: &'static [Topology],
    pub(super) flags: &'static [&'static str],
    /// Actions on the master, which run concurrently.
    pub(super) actions: &'static [Action],
}

pub(crate) const RARE_RULES: &[RareRules] = &[
    RareRules {
        rules: &["writes resume after a full disk"],
        topologies: &[SINGLE, PAIR, CLUSTER],
        flags: &[],
        actions: &[Action::Trouble(Trouble::FullDisks)],
    },
    RareRules {
        rules: &["a node whose reads hang is not ready", "a leader whose reads hang hands over"],
        topologies: &[SINGLE, CLUSTER, SHARDED],
        flags: &[],
        actions: &[Action::Trouble(Trouble::HangingReads)],
    },
    RareRules {
        rules: &["a write stall causes no election", "a write stall leaves nodes ready"],
        topologies: &[CLUSTER],
        flags: &[],
        actions: &[Action::Trouble(Trouble::Import)],
    },
    RareRules {
        rules: &["two of three copies serve"],
        topologies: &[Topology::Cluster { nodes: 5, groups: 1 }],
        flags: &["cluster-copies 3", "cluster-replace-after 1000"],
        actions: &[Action::Trouble(Trouble::ScaleDown)],
    },
    RareRules {
        rules: &["a replica refuses a restored master"],
        topologies: &[PAIR],
        flags: &[],
        actions: &[Action::Trouble(Trouble::RestoredMaster)],
    },
    RareRules {
        rules: &["caches keep to the budget", "space comes back"],
        topologies: &[SINGLE],
        flags: &[],
        actions: &[Action::Trouble(Trouble::Turnover(BEYOND_BUDGET, 4, Removal::Delete))],
    },
    RareRules {
        rules: &["a hanging disk stops the acknowledgements", "a node with a hanging disk is not ready"],
        topologies: &[SINGLE, CLUSTER],
        flags: &[],
        actions: &[Action::Ail(DiskFault::Hang)],
    },
    RareRules {
        rules: &["a node with a slow disk hands over"],
        topologies: &[CLUSTER, SHARDED],
        flags: &[],
        actions: &[Action::Ail(DiskFault::Slow)],
    },
    RareRules {
        rules: &["a ready node can stand in for any other"],
        topologies: &[CLUSTER, SHARDED],
        flags: &[],
        actions: &[Action::Ail(DiskFault::Replaced)],
    },
    RareRules {
        rules: &["a copy that was put back is refused"],
        topologies: &[CLUSTER, SHARDED],
        flags: &[],
        actions: &[Action::RollBack],
    },
    RareRules {
        rules: &["a node notices silent peers", "a deposed leader redirects its blocked clients"],
        topologies: &[CLUSTER, SHARDED],
        flags: &[],
        actions: &[Action::Pop(4000, false), Action::Mute],
    },
    RareRules {
        rules: &["a surviving node leaves no outcome unknown", "a resumed connection runs each command once"],
        topologies: &[CLUSTER],
        flags: &[],
        actions: &[Action::Trouble(Trouble::Failovers(Interruption::Crash, Interruption::Transfer))],
    },
    RareRules {
        rules: &["a server that rejects writes is not ready"],
        topologies: &[SINGLE],
        flags: &[],
        actions: &[Action::Trouble(Trouble::FullDisks)],
    },
];

/// Rules that ordinary seeds apply often enough.
const COMMON_RULES: &[&str] = &[
    "DUMP and RESTORE change nothing",
    "FLUSHALL saves before its reply",
    "a cluster has the version of its oldest node",
    "a command agrees with the independent model",
    "a command has the reply of the reference",
    "a command keeps the laws of its row",
    "a connection ends after its replies",
    "a dropped write stays at the last master",
    "a failed flush is retried",
    "a growing AOF is rewritten",
    "a node acts on the latest metadata",
    "a node ends after SIGTERM",
    "a node with a lease has each acknowledged change",
    "a plain request does not fail",
    "a procedure keeps everything that a user owns",
    "a read ends the idle time of a key",
    "a rejection has a known cause",
    "a replica keeps its position",
    "a save point is reached",
    "a scheduled backup is taken",
    "a server recovers from a disk error without a restart",
    "a server reports the memory that it holds",
    "a trouble begins",
    "a write is synced in time",
    "an expired key is as good as none",
    "an idle client is closed",
    "an increment is synced before the next one",
    "an orderly end syncs all writes",
    "deleted collections are freed",
    "each request has one whole reply",
    "every command succeeds after the last fault",
    "keys expire by the true time",
    "messages of other nodes keep their order",
    "no blocked client is passed over",
    "the format marker on disk covers every record",
    "the scrub reads every table",
    "the successor of a master has all its writes",
    "untouched keys and fields expire",
];

pub(crate) fn required_rules() -> impl Iterator<Item = &'static str> {
    RARE_RULES.iter().flat_map(|rare| rare.rules).chain(COMMON_RULES).copied().chain(AUDITS.map(|(rule, ..)| rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the sources, not a database")]
    fn the_tables_match_the_rules_that_checkers_count() {
        let mut code = String::new();
        for dir in ["check/server", "profile/node", "profile/node/audit"] {
            for entry in std::fs::read_dir(format!("{}/src/{dir}", env!("CARGO_MANIFEST_DIR"))).unwrap() {
                let path = entry.unwrap().path();
                if path.extension().is_some() && !path.ends_with("rules.rs") {
                    code.extend(std::fs::read_to_string(path).unwrap().lines().map(str::trim));
                }
            }
        }

        for rule in required_rules() {
            assert!(code.contains(&format!("{rule:?}")), "no checker counts {rule:?}");
        }
        for call in ["count(\"", "applies(\"", "is_calm(\""] {
            for rule in code.split(call).skip(1).filter_map(|rest| rest.split('"').next()) {
                assert!(required_rules().any(|listed| listed == rule), "add {rule:?} to a table");
            }
        }
    }
}
