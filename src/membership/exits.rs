//! The errors with which a node ends, and that ask its operator for a certain step.

use crate::base::template::Template;

/// With the day, and the setting of the directory.
pub const LET_GO: Template =
    Template("the cluster has let this node go on {}, and its data is out of date: an empty {} makes it a new node");

/// With the node, the release, the feature, and the release again.
pub const TOO_OLD: Template = Template(
    "{} is older than the data of this cluster, which needs release {} for the feature {}: start it with {} or later, and without an \
     earlier compatible-with",
);

/// With the directory, and its setting.
pub const PUT_BACK: Template = Template(
    "{} was put back from an older copy: others have met a later state of this node, and it has forgotten what it acknowledged since. \
     Start it with an empty {}: it gets all data from the others",
);

/// With the setting of the directory.
pub const ANOTHER_DIRECTORY: Template = Template(
    "another directory was here before, so that this one has to join the cluster as a new node: start it with an empty {}",
);

/// With the address of the other cluster, the settings of the directory and of the seed, and the address again.
pub const SECOND_CLUSTER: Template = Template(
    "this node has founded a second cluster: its address belongs to the cluster of {}. Start it with an empty {} and {} {}",
);
