//! The planted bugs of the replicated stores, which the simulator uses to test its own checkers.

/// Planted bugs that tests can enable in this layer, with a description of each.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("cluster_copy_dropped_early", "a node drops its copy of a group while it is still a voter there (D16)"),
    ("cluster_generation_reused", "two generations on a node get the same number"),
    ("cluster_leader_opens_once", "a leader that could not read its databases never tries again"),
    ("cluster_load_not_flushed", "a cluster bootstraps before its seed data is durable"),
    ("cluster_moment_in_batch", "a cut's snapshot includes later entries from the same batch"),
    ("cluster_moment_not_held", "replies after a cut are sent before all groups have marked it (D15)"),
    ("raft_applied_apart", "applied writes and the applied index are not written atomically (D5)"),
    ("raft_members_apart_from_applied", "a membership change and its index are not written atomically (D8)"),
    ("raft_old_life_applied", "entries after a snapshot are applied to the previous generation"),
    ("raft_part_begins_late", "a snapshot chunk skips the first key after the previous chunk"),
    ("raft_pending_survives_lead", "uncommitted writes stay visible in the node's next term as leader"),
    ("raft_unknown_repeated", "uncommitted writes are proposed again in the node's next term as leader (D10)"),
];
