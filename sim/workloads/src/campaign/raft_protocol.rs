//! Raft's state changes and message types, for enumerating holds.

use aidb_sim::runtime::survey::Protocol;

/// Clusters run only on Linux.
#[cfg(not(target_os = "linux"))]
pub(super) const RAFT: Protocol = Protocol { state_change: |_| None, frame_type: |_| 0 };
#[cfg(target_os = "linux")]
pub(super) const RAFT: Protocol = Protocol { state_change, frame_type };

/// Recognizes changes of leadership and membership, and every Raft coverage point, such as the steps of a snapshot.
#[cfg(target_os = "linux")]
fn state_change(event: &dyn std::any::Any) -> Option<&'static str> {
    use aidb_consensus::raft::members::MemberEvent;
    use aidb_consensus::raft::{GroupId, LeaderTerm};

    if let Some(lead) = event.downcast_ref::<Option<LeaderTerm>>() {
        return Some(if lead.is_some() { "leadership gained" } else { "leadership lost" });
    }
    if let Some((_, MemberEvent::Applied(_))) = event.downcast_ref::<(GroupId, MemberEvent)>() {
        return Some("membership changed");
    }
    event.downcast_ref::<&'static str>().copied().filter(|point| point.starts_with("raft."))
}

/// Classifies a frame by its first message.
#[cfg(target_os = "linux")]
fn frame_type(frame: &bytes::Bytes) -> u64 {
    let messages = aidb_consensus::raft::wire::format::decode_messages(frame).unwrap_or_default();
    let Some((_, message)) = messages.first() else { return u64::MAX };
    (message.kind as u64) << 2 | u64::from(message.refuses) << 1 | u64::from(message.entries.is_empty())
}
