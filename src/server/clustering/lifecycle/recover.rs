//! `cluster-recover`: configures [in-place recovery](aidb_consensus::membership::recovery).

use std::path::PathBuf;

use super::settings::{applicant, guard_of};
use crate::clustering::NodeDir;
use crate::clustering::node::{Cluster, groups_in};
use crate::config::{Config, setting};
use crate::error::ServerError;
use crate::storage::opening::engine_options;
use crate::table::CommandTable;
use aidb_consensus::membership::recovery::Recovery;
use aidb_consensus::membership::{NodeSettings, recovery};
use aidb_env::Env;
use aidb_redis::command::db::recount_copy;
use aidb_redis::command::repair::repair_copy;

impl Cluster {
    /// Bootstraps the cluster again if recovery is configured, or finishes a recovery interrupted by a crash. Blocks.
    ///
    /// # Errors
    /// Fails if recovery is refused or on a disk error. The message suggests a fix.
    pub(crate) fn recover_at_start(commands: &'static CommandTable, config: &Config) -> Result<(), ServerError> {
        let dir = NodeDir::within(&config.data_dir);
        let is_requested = config.value(setting::CLUSTER_RECOVER);
        recovery::tidy_up(&dir, is_requested)?;
        if !is_requested {
            return Ok(());
        }

        let mut members = config.find_own()?.ok_or("cluster-recover: --cluster-nodes must include this node")?;
        members.groups = groups_in(&dir, config)?;
        config.check_reach(&members)?;

        let others = config.value(setting::CLUSTER_RECOVER_WITH);
        let guard = guard_of(config)?;
        let recovery = Recovery {
            dir: &dir,
            others: others.split(',').filter(|other| !other.is_empty()).map(PathBuf::from).collect(),
            options: engine_options(&Env::current(), config)?,
            members,
            log_bytes: config.value(setting::CLUSTER_LOG_BYTES),
            applicant: &applicant(commands, config, &guard)?,
        };
        recovery.run(&|store, _, is_lossy| {
            if is_lossy {
                repair_copy(store)?;
            }
            // Recount, because `aidb repair` may have dropped some of the survivor's keys.
            recount_copy(&Env::current(), store).map(|_| None)
        })
    }
}
