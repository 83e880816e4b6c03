//! Message templates for fatal errors that require a specific operator action.

use aidb_engine::base::template::Template;

/// The node was removed. Arguments: the date and the name of the directory setting.
pub const LET_GO: Template =
    Template("the cluster has let this node go on {}, and its data is out of date: an empty {} makes it a new node");

/// The node's release is too old for the data. Arguments: the node, the release, the feature, and the release again.
pub const TOO_OLD: Template = Template(
    "{} is older than the data of this cluster, which needs release {} for the feature {}: start it with {} or later, and without an \
     earlier compatible-with",
);

/// The data directory is stale. Arguments: the directory and the name of its setting.
pub const PUT_BACK: Template = Template(
    "{} is stale: it was restored from an older copy and is missing writes that this node \
     acknowledged. Start the node with an empty {} to resync from the others",
);

/// The node's directory was replaced. Argument: the name of the directory setting.
pub const ANOTHER_DIRECTORY: Template = Template(
    "this node previously used a different directory, so it must join the cluster as a new node: start \
     it with an empty {}",
);

/// The node bootstrapped a second cluster. Arguments: the other cluster's address, the names of the directory and seed
/// settings, and the address again.
pub const SECOND_CLUSTER: Template = Template(
    "this node has bootstrapped a second cluster: its address belongs to the cluster of {}. Start it \
     with an empty {} and {} {}",
);
