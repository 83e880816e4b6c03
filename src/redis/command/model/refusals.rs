//! Error replies that depend on server state or client permissions, but cannot be recognized as such by their error
//! code.

use aidb_engine::base::template::Template;

/// A storage failure. Takes the store's error.
pub const STORE_FAILED: Template = Template("ERR storage: {}");
/// Corruption of data that is replicated on other servers, so clients should retry. Takes the store's error.
pub const STORE_REPAIRS: Template = Template("TRYAGAIN storage: {}");

/// The compatibility setting forbids a feature. Takes the feature, its release and the setting's value.
pub const FEATURE_RULED_OUT: Template =
    Template("ERR the feature {} needs release {}, and compatible-with is {}: restart without that setting");
/// At least one node does not support a feature. Takes the feature name.
pub const FEATURE_LACKING_AT_NODE: Template = Template(
    "ERR a node of this cluster runs a release without the feature {}, or has compatible-with set: upgrade all nodes first",
);
/// It is not yet known whether all nodes support a feature. Takes the feature name.
pub const FEATURE_UNKNOWN_AT_NODES: Template =
    Template("TRYAGAIN this cluster does not know yet whether all its nodes have the feature {}");

/// An ACL forbids a `SORT` option. Takes the option name.
pub const SORT_DENIED: Template = Template("ERR {} option of SORT denied due to insufficient ACL permissions.");
/// An ACL forbids a script's call. Takes the reason.
pub const DENIED_IN_SCRIPT: Template = Template("ERR ACL failure in script: {}");

/// A script called a command that is not allowed in scripts.
pub const NOT_IN_SCRIPT: Template = Template("ERR This Redis command is not allowed from script");
/// A read-only script called a write command.
pub const WRITE_IN_READ_ONLY_SCRIPT: Template = Template("ERR Write commands are not allowed from read-only scripts.");
/// An operator killed the script.
pub const SCRIPT_KILLED: Template = Template("ERR Script killed by user with SCRIPT KILL...");
/// No loaded library has the function.
pub const NO_FUNCTION: Template = Template("ERR Function not found");
/// A script failed. Takes the error and the script name, optionally followed by a line number.
pub const RAISED_BY_SCRIPT: Template = Template("{} script: {}");

/// The leader may have started a cluster change, whose outcome is unknown.
pub const UNKNOWN_OUTCOME: Template =
    Template("ERR the outcome is unknown: the change may still take effect when a majority of the nodes runs");

/// The `/readyz` response when the memory limit is reached.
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
