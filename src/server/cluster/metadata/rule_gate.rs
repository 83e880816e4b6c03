//! Keeps ACL rules that name a recent command out of the cluster's users until every node knows that command.
//!
//! A node that cannot parse one rule keeps all of its previous users, so it would go on accepting revoked passwords.
//! Commands that `user/unsupported_commands.rs` covers are not affected, because every release accepts their names.
//!
//! The cluster version shows whether all nodes have a command of 0.3.0 or earlier. Later releases speak the same
//! protocol, so each node offers their commands in its status instead.
//!
//! **Invariant:** a change to the users fails if a member, or the release in `compatible-with`, would reject one of
//! their rules, unless it removes such a rule. **Tripped by** `gate_admits_new_rule`.

use crate::cluster::node::Cluster;
use crate::config::setting;
use crate::error::ReplyError;
use crate::host::HostEnv;
use aidb_consensus::cluster::metadata::ClusterMetadata;
use aidb_engine::env::Env;
use aidb_engine::{Release, planted};
use aidb_redis::command::refusals::{FEATURE_LACKING_AT_NODE, FEATURE_RULED_OUT, FEATURE_UNKNOWN_AT_NODES};

/// A command that Redis lacks.
struct OwnCommand {
    name: &'static str,
    /// The name in errors and in a node's status, which must never change.
    feature: &'static str,
    /// The first release that has the command.
    release: Release,
}

const OWN_COMMANDS: [OwnCommand; 2] = [
    OwnCommand { name: "compact", feature: "acl-compact", release: Release::V0_2_0 },
    OwnCommand { name: "corruption", feature: "acl-corruption", release: Release::V0_4_0 },
];

impl Cluster {
    /// Checks that every node can parse `lines`, which are to replace the users in `metadata`.
    ///
    /// # Errors
    /// Fails if `compatible-with` or a node's release rules out a command, or if a rule is added while a node's release
    /// is unknown.
    pub(super) fn admit_rules(&self, metadata: &ClusterMetadata, lines: &[u8]) -> Result<(), ReplyError> {
        planted!(HostEnv, "gate_admits_new_rule" => return Ok(()));
        let current = metadata.users.as_ref().map_or(&[][..], |users| &users.lines);
        for command in &OWN_COMMANDS {
            let before = command.rules_in(current);
            let after = command.rules_in(lines);
            // An older node may have joined since the rules were stored, so allow removing them one at a time.
            if after == 0 || after < before {
                continue;
            }

            let is_known =
                self.check_support(command, metadata.version).map_err(|error| command.explain(error, current))?;
            // A node that is down must not keep the operator from revoking a password.
            if !is_known && after > before {
                return Err(FEATURE_UNKNOWN_AT_NODES.fill(&[&command.feature]).into());
            }
        }
        Ok(())
    }

    /// Returns the features that this node lists in its status.
    pub(crate) fn offered_rules(&self) -> impl Iterator<Item = &'static str> {
        let is_offered = |command: &&OwnCommand| command.needs_offer() && self.limit_below(command).is_none();
        OWN_COMMANDS.iter().filter(is_offered).map(|command| command.feature)
    }

    /// Fails if a node lacks `command`. Returns whether all nodes are known to have it.
    fn check_support(&self, command: &OwnCommand, cluster_version: u32) -> Result<bool, ReplyError> {
        let OwnCommand { feature, release, .. } = command;
        if let Some(limit) = self.limit_below(command) {
            return Err(FEATURE_RULED_OUT.fill(&[feature, release, &limit]).into());
        }

        let mut is_lacking = cluster_version < release.protocol();
        let mut is_known = true;
        if command.needs_offer() {
            for node in self.links.members().others() {
                match self.links.status(node) {
                    Some(status) => is_lacking |= !status.settings.contains_key(*feature),
                    None => is_known = false,
                }
            }
        }
        if is_lacking { Err(FEATURE_LACKING_AT_NODE.fill(&[feature]).into()) } else { Ok(is_known) }
    }

    /// Returns the release in `compatible-with` if it lacks `command`.
    fn limit_below(&self, command: &OwnCommand) -> Option<Release> {
        self.parts.settings.value(setting::COMPATIBLE_WITH).filter(|limit| *limit < command.release)
    }
}

impl OwnCommand {
    fn needs_offer(&self) -> bool {
        self.release > Release::V0_3_0
    }

    /// Names a user in `stored` whose rule causes `error`, because the rejected change may concern another user.
    fn explain(&self, error: ReplyError, stored: &[u8]) -> ReplyError {
        let line = stored.split(|byte| *byte == b'\n').find(|line| self.rules_in(line) > 0);
        let Some(user) = line.and_then(|line| line.split(|byte| *byte == b' ').nth(1)) else { return error };

        let user = String::from_utf8_lossy(user);
        let name = self.name;
        format!(
            "{error}, or remove the rules of user {user:?} that name '{name}'. Since -{name} names it too, use \
             ACL SETUSER with clearselectors and -@all, followed by the permissions to keep"
        )
        .into()
    }

    /// Counts the rules that name this command or one of its subcommands. The server has formatted `lines`, so their
    /// rules are lowercase.
    fn rules_in(&self, lines: &[u8]) -> usize {
        let names_command = |rule: &&[u8]| match rule {
            [b'+' | b'-', rest @ ..] => rest.split(|byte| b"|)".contains(byte)).next() == Some(self.name.as_bytes()),
            _ => false,
        };
        // A line begins with `user NAME`.
        let rules = lines.split(|byte| *byte == b'\n').flat_map(|line| line.split(|byte| *byte == b' ').skip(2));
        rules.filter(names_command).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::describe;

    fn corruption_rules(name: &str, rules: &str) -> usize {
        let rules: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        let line = [b"user ", name.as_bytes(), b" ", &describe(&rules).unwrap(), b"\n"].concat();
        let [_, corruption] = &OWN_COMMANDS;
        corruption.rules_in(&line)
    }

    #[test]
    fn finds_a_command_in_every_kind_of_rule() {
        for rules in ["+@all -CORRUPTION", "+corruption|keys +get", "(+corruption)", "(~a +corruption|help) (+get)"] {
            assert_eq!(corruption_rules("app", rules), 1, "{rules}");
        }
    }

    #[test]
    fn ignores_names_patterns_and_arguments() {
        assert_eq!(corruption_rules("-corruption", "~corruption &-corruption +select|corruption +@admin"), 0);
    }
}
