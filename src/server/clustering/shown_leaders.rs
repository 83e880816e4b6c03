//! [`ShownLeaders`]: the leaders that clients are told about, which have no gap during a planned transfer.
//!
//! A group has no leader from the moment that a transfer begins until its successor serves. Clients and tools take
//! uncovered slots for an outage, although commands only wait briefly. The previous leader is therefore still shown for
//! as long as it is connected, and it redirects its clients once there is a successor.
//!
//! **Invariant:** a group whose leader is down, or whose election drags on, is shown without a leader. **Checked by**
//! `only_a_brief_gap_after_a_connected_leader_is_hidden`.

use std::time::Duration;

use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::{Mono, NodeId};

/// A transfer has either completed or been called off within this time.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(2);

/// Each group's last leader, and since when the group has had none.
#[derive(Default)]
pub(super) struct ShownLeaders(SortedMap<usize, (NodeId, Option<Mono>)>);

impl ShownLeaders {
    /// Records a group's current `leader`, and returns the last one unless the group has had none for too long. The
    /// previous leader is forgotten once `is_connected` denies that it could be transferring its leadership.
    pub(super) fn update(
        &mut self,
        group: usize,
        leader: Option<NodeId>,
        now: Mono,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if let Some(leader) = leader {
            self.0.insert(group, (leader, None));
            return Some(leader);
        }

        let (previous, leaderless_since) = self.0.get_mut(&group)?;
        if is_connected(*previous) && now.since(*leaderless_since.get_or_insert(now)) < TRANSFER_TIME_MAX {
            return Some(*previous);
        }
        self.0.remove(&group);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_brief_gap_after_a_connected_leader_is_hidden() {
        let mut leaders = ShownLeaders::default();
        let mut shown = |leader: Option<u64>, seconds, is_connected| {
            let now = Mono::default().after(Duration::from_secs(seconds));
            leaders.update(0, leader.map(NodeId), now, |_| is_connected).map(|node| node.0)
        };
        assert_eq!(shown(None, 0, true), None, "there has been no leader yet");
        assert_eq!(shown(Some(1), 1, true), Some(1));
        assert_eq!([60, 61, 62].map(|seconds| shown(None, seconds, true)), [Some(1), Some(1), None]);

        assert_eq!(shown(Some(2), 63, true), Some(2));
        assert_eq!(shown(None, 64, false), None);
        assert_eq!(shown(None, 64, true), None, "a leader that has restarted transfers nothing");
    }
}
