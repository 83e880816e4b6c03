//! Raft's planted bugs and coverage points, which the simulator uses to test its own checkers.

/// This layer's coverage points. A simulation campaign fails if it misses any of them.
pub const MARKS: &[&str] = &["raft.log_cut", "raft.replica_renewed", "raft.snapshot_offered", "raft.snapshot_taken"];

/// Planted bugs that tests can enable in this layer, with a description of each.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("raft_ack_before_sync", "a follower acknowledges entries or votes before they are durable (D1)"),
    ("raft_change_before_known", "a membership change starts before a majority knows of the previous one (D16)"),
    ("raft_chunk_resent_early", "a follower requests a snapshot chunk again while a slow link is still carrying it"),
    ("raft_cut_past_quiet_group", "log truncation deletes segments that hold an idle group's state"),
    ("raft_cut_to_applied", "the log drops entries that the state machine could lose in a crash (D5)"),
    ("raft_empty_replica_votes", "a replica without data gives its vote to any candidate (D13)"),
    ("raft_entries_resent_early", "a leader sends entries again while a slow link is still carrying them"),
    ("raft_leads_before_applied", "a leader serves before it has applied earlier committed entries"),
    ("raft_learner_promoted_early", "a new member votes before it has the data (D14)"),
    ("raft_life_named_early", "the log records a snapshot's generation before the snapshot is complete (D6)"),
    ("raft_member_commit_not_synced", "a replica loses a committed membership change in a crash (D8)"),
    ("raft_old_proof_counts", "a read is confirmed by a read index requested before it arrived"),
    ("raft_past_of_lowest_term", "a replica that has lost its log recovers with its peers' lowest term"),
    ("raft_read_without_proof", "a read succeeds although the node may have lost leadership"),
    ("raft_replaced_suffix_kept", "entries that another leader has replaced come back when the log is opened"),
    ("raft_replica_number_reused", "an empty replica reuses the ID of one that has voted (D7)"),
    ("raft_reply_before_commit", "a write is confirmed before a majority has it"),
    ("raft_reply_with_earlier_entry", "a write is confirmed once the entry before it has committed"),
    (
        "raft_restored_replica_abstains",
        "a replica that crashed right after its first snapshot votes only once it has a leader (D13)",
    ),
    ("raft_rewrite_not_synced", "older segments are deleted before the new log base is durable"),
    ("raft_snapshot_awaited_for_ever", "a node gets no more entries after being offered a snapshot it does not need"),
    ("raft_snapshot_beside_index", "a snapshot's data is newer than its index"),
    ("raft_snapshot_keeps_unfinished", "a second snapshot for a follower keeps keys of an unfinished first one"),
    ("raft_sync_error_ignored", "a node continues after a failed sync (D4)"),
    ("raft_tombstone_not_synced", "the data of a replica is deleted while a crash may bring its log back (D7)"),
    ("raft_vote_before_sync", "a vote or vote request is sent before it is durable (D1)"),
    ("raft_vote_not_logged", "a node forgets its vote when it restarts (D1)"),
    ("raft_wiped_node_votes", "a node that has lost its log participates immediately, ignoring its earlier votes"),
];
