//! Starting a [watch](crate::lsm::core::watch), in two steps so that async callers can share a sync.

use super::keyspace::Keyspace;
use super::snapshot::Snapshot;
use crate::base::Result;
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::state::Core;
use crate::lsm::core::watch::Subscription;
use crate::lsm::versions::db_iter::Bounds;
use aidb_env::Env;
use aidb_env::planted;

/// A subscription whose snapshot may not be durable yet.
pub(crate) struct NewSubscription {
    keyspace: Keyspace,
    snapshot: Snapshot,
    subscription: Subscription,
    end: CommitInfo,
}

impl Keyspace {
    pub(crate) fn env(&self) -> &Env {
        &self.core().env
    }

    /// Takes a snapshot, and subscribes to all later changes within `bounds`.
    pub(crate) fn subscribe(&self, bounds: Bounds) -> Result<NewSubscription> {
        let core = self.core();
        core.check_caller()?;
        core.check_running()?;

        let early = None;
        planted!("watch_starts_late" => let early = Some(self.engine().snapshot()));
        core.run_as_leader(|_| {
            core.check_running()?;
            self.tree().check_not_dropped()?;
            let snapshot =
                early.unwrap_or_else(|| Snapshot::new(self.engine().here().clone(), Core::visible)).of(self)?;
            let end = CommitInfo { seq: snapshot.seq(), lsn: core.log.end() };
            let subscription = Subscription::new(core, self.id(), bounds, end.seq);
            Ok(NewSubscription { keyspace: self.clone(), snapshot, subscription, end })
        })
    }
}

impl NewSubscription {
    /// Waits until the snapshot has the engine's default durability.
    pub(crate) fn make_durable(self) -> Result<(Snapshot, Subscription)> {
        let core = self.keyspace.core();
        core.make_durable(self.end, core.options.durability)?;
        Ok((self.snapshot, self.subscription))
    }
}

impl Snapshot {
    /// Returns false if the database has never had a value with a time to live.
    pub(crate) fn may_expire(&self) -> bool {
        self.at().time > 0
    }

    /// Tells the `subscription` that has started with this snapshot when its keys within `bounds` expire.
    pub(crate) fn announce_expiries(&self, bounds: Bounds, subscription: &mut Subscription) -> Result<()> {
        planted!("watch_misses_expiry" => return Ok(()));
        if self.may_expire() { subscription.expect_expiries(self.reader().iter(bounds)) } else { Ok(()) }
    }
}
