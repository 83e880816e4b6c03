//! Message templates for fatal errors that require a specific operator action.

use crate::base::template::Template;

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
    "{} was put back from an older copy: others have met a later state of this node, and it has forgotten what it acknowledged since. \
     Start it with an empty {}: it gets all data from the others",
);

/// The node's directory was replaced. Argument: the name of the directory setting.
pub const ANOTHER_DIRECTORY: Template = Template(
    "another directory was here before, so that this one has to join the cluster as a new node: start it with an empty {}",
);

/// The node bootstrapped a second cluster. Arguments: the other cluster's address, the names of the directory and seed
/// settings, and the address again.
pub const SECOND_CLUSTER: Template = Template(
    "this node has founded a second cluster: its address belongs to the cluster of {}. Start it with an empty {} and {} {}",
);
