//! The server's [`NodeHealth`]. A cluster node gets it from `src/consensus/membership`; other servers compute it here.
//!
//! This never blocks on I/O, so probes are answered even while the disk hangs.

use crate::Server;
use aidb_engine::base::health::{HealthState, NodeHealth, RepairStatus, stall};

impl Server {
    /// Returns the current health, logging it if it has changed.
    pub(super) fn health(&self) -> NodeHealth {
        if let Some(cluster) = &self.cluster {
            return cluster.own_health();
        }
        let is_full = self.backend.refuses_writes() || self.syncer.is_failing();
        let engine_wait = self.backend.engine().map(|engine| engine.log_wait().max(engine.device_wait()));
        let fullness = match is_full {
            true => Some("the disk refuses writes"),
            false if self.backend.databases().exceeds_maxdisk() => Some("maxdisk is reached and no key can be evicted"),
            false => self
                .backend
                .lacks_space()
                .then_some("the disk is nearly full, and only writes that free space are taken"),
        };

        let findings = [
            (HealthState::Stalled, stall(self.syncer.age().max(engine_wait.unwrap_or_default()))),
            (HealthState::Damaged, self.damage()),
            (HealthState::Full, fullness.map(str::to_owned)),
            (HealthState::CatchingUp, self.replication.lag().map(str::to_owned)),
        ];

        let is_failing = self.replication.repair.is_failing();
        let now_ms = self.now_ms();
        let mut health = self.health.lock();
        health.update(findings, is_failing, now_ms);
        health.clone()
    }

    fn damage(&self) -> Option<String> {
        if let Some(error) = self.deletion() {
            return Some(error.to_string());
        }
        if self.backend.needs_restart() {
            return Some("the disk has failed, and writes are refused until a restart".to_owned());
        }
        let aside = || {
            self.backend.aside.lock().as_ref().map(|aside| format!("damaged files wait in {}", aside.path().display()))
        };
        let what = self.backend.engine()?.corruption_errors().first().map(ToString::to_string).or_else(aside)?;
        Some(format!("{what}; {}", self.replication.repair_status().words))
    }

    /// Returns the repair status, or the remedy if no repair can run. Returns `None` if there is no corruption.
    pub(super) fn repair_status(&self) -> Option<RepairStatus> {
        if let Some(cluster) = &self.cluster {
            return cluster.repair_status();
        }
        let is_damaged = !self.backend.engine()?.corruption_errors().is_empty() || self.backend.aside.lock().is_some();
        is_damaged.then(|| self.replication.repair_status())
    }

    /// Returns whether clients should read elsewhere because other servers have data that this one lacks.
    pub(super) fn lacks_copies(&self, state: HealthState) -> bool {
        match &self.cluster {
            Some(cluster) if cluster.lags_with_others() => false,
            Some(cluster) => !cluster.has_all_copies() || state == HealthState::Damaged && cluster.has_healthy_peer(),
            None => self.replication.lag().is_some(),
        }
    }
}
