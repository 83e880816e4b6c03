//! The rules that a long sweep must apply at least once.

use super::audit::AUDITS;

const RULES: &[&str] = &[
    "DUMP and RESTORE change nothing",
    "FLUSHALL saves before its reply",
    "PUBLISH counts every receiver",
    "a changed password replaces a saved one",
    "a cluster has the version of its oldest node",
    "a cluster's replica follows its leaders",
    "a cluster's replica receives only committed writes",
    "a cluster's replica resumes after the loss of a leader",
    "a command agrees with the independent model",
    "a command has the reply of the reference",
    "a command keeps the laws of its row",
    "a connection ends after its replies",
    "a copy that was put back is refused",
    "a deposed leader redirects its blocked clients",
    "a dropped write stays at the last master",
    "a failed flush is retried",
    "a growing AOF is rewritten",
    "a hanging disk stops the acknowledgements",
    "a leader whose reads hang hands over",
    "a node acts on the latest metadata",
    "a node ends after SIGTERM",
    "a node notices silent peers",
    "a node whose reads hang is not ready",
    "a node with a hanging disk is not ready",
    "a node with a lease has each acknowledged change",
    "a node with a slow disk hands over",
    "a plain request does not fail",
    "a procedure keeps everything that a user owns",
    "a read ends the idle time of a key",
    "a ready node can stand in for any other",
    "a rejection has a known cause",
    "a replica keeps its position",
    "a replica refuses a restored master",
    "a resumed connection runs each command once",
    "a save point is reached",
    "a scheduled backup is taken",
    "a server answers the probes for uncharged memory",
    "a server charges the memory that a client holds",
    "a server charges the memory that a command leaves behind",
    "a server recovers from a disk error without a restart",
    "a server reports the memory that it holds",
    "a server that rejects writes is not ready",
    "a standby cluster refuses a replaced master",
    "a start with a forgotten setting is refused",
    "a surviving node leaves no outcome unknown",
    "a trouble begins",
    "a write is synced in time",
    "a write stall causes no election",
    "a write stall leaves nodes ready",
    "an expired key is as good as none",
    "an idle client is closed",
    "an increment is synced before the next one",
    "an orderly end syncs all writes",
    "caches keep to the budget",
    "deleted collections are freed",
    "each request has one whole reply",
    "every command succeeds after the last fault",
    "keys expire by the true time",
    "leadership stays in its zone",
    "messages of other nodes keep their order",
    "no blocked client is passed over",
    "space comes back",
    "the format marker on disk covers every record",
    "the scrub reads every table",
    "the successor of a master has all its writes",
    "two corrupt nodes repair a third from their logs",
    "two of three copies serve",
    "untouched keys and fields expire",
    "writes resume after a full disk",
];

pub(crate) fn required_rules() -> impl Iterator<Item = &'static str> {
    RULES.iter().copied().chain(AUDITS.map(|(rule, ..)| rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "reads the sources, not a database")]
    fn the_list_matches_the_rules_that_checkers_count() {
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
                assert!(required_rules().any(|listed| listed == rule), "add {rule:?} to RULES");
            }
        }
    }
}
