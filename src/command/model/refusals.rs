//! The error replies that depend on the state of a server or on the rights of a client, and whose code does not say so.

use crate::base::template::Template;

/// With the error of the store.
pub const STORE_FAILED: Template = Template("ERR storage: {}");
/// The same for damage of which other servers have a copy. Clients retry after it.
pub const STORE_REPAIRS: Template = Template("TRYAGAIN storage: {}");

/// With the feature, its release, and the value of the setting.
pub const FEATURE_RULED_OUT: Template =
    Template("ERR the feature {} needs release {}, and compatible-with is {}: restart without that setting");
/// The same for a form of a command that logs and replicas would get.
pub const FORM_RULED_OUT: Template =
    Template("ERR {} needs release {}, and compatible-with is {}: restart without that setting");
/// With the feature.
pub const FEATURE_LACKING_AT_NODE: Template = Template(
    "ERR a node of this cluster runs a release without the feature {}, or has compatible-with set: upgrade all nodes first",
);
/// With the feature.
pub const FEATURE_UNKNOWN_AT_NODES: Template =
    Template("TRYAGAIN this cluster does not know yet whether all its nodes have the feature {}");

/// With the option.
pub const SORT_DENIED: Template = Template("ERR {} option of SORT denied due to insufficient ACL permissions.");
/// With the denial.
pub const DENIED_IN_SCRIPT: Template = Template("ERR ACL failure in script: {}");

/// A script calls a command that is not for scripts.
pub const NOT_IN_SCRIPT: Template = Template("ERR This Redis command is not allowed from script");
/// A script that may only read calls a command that writes.
pub const WRITE_IN_READ_ONLY_SCRIPT: Template = Template("ERR Write commands are not allowed from read-only scripts.");
/// An operator has ended a script.
pub const SCRIPT_KILLED: Template = Template("ERR Script killed by user with SCRIPT KILL...");
/// No loaded library has the function.
pub const NO_FUNCTION: Template = Template("ERR Function not found");
/// With the error that ends a script, and the name of the script, which its line may follow.
pub const RAISED_BY_SCRIPT: Template = Template("{} script: {}");

/// A leader may have begun a change of the cluster.
pub const UNKNOWN_OUTCOME: Template =
    Template("ERR the outcome is unknown: the change may still take effect when a majority of the nodes runs");

/// The answer of `/readyz` at a server whose memory is used up.
pub const UNREADY_BY_MAXMEMORY: Template = Template("writes are refused by maxmemory");

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients and replicas recognize errors by these patterns, so they must not be reworded.
    #[test]
    fn parsed_templates_are_frozen() {
        assert_eq!(STORE_FAILED.0, "ERR storage: {}");
        assert_eq!(STORE_REPAIRS.0, "TRYAGAIN storage: {}");
        assert_eq!(RAISED_BY_SCRIPT.0, "{} script: {}");
        assert_eq!(DENIED_IN_SCRIPT.0, "ERR ACL failure in script: {}");
    }
}
