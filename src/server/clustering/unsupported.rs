//! Stubs for the `cluster` module on platforms without the Raft library. Cluster mode is rejected there, so a
//! [`Cluster`] is never constructed.

pub(crate) mod data_dir_check;
pub(crate) mod idle;
pub(crate) mod view;

use std::sync::Arc;

use crate::config::Config;
use crate::error::{ReplyError, ServerError};
use crate::storage::leadership::{LeadPin, LeaderTerm};
use crate::storage::save::View;
use crate::table::CommandTable;
use crate::user::set::UserSet;
use aidb_consensus::membership::address::ListedNode;
use aidb_engine::lsm::WriteBatch;
use idle::Introductions;
use view::{Health, LeaseState, Parts, Report};

type NodeDir = aidb_consensus::membership::node_dir::NodeDir;

/// Stub for the log positions that `WAIT` tracks.
pub(crate) enum Copied {}

/// Stub for an idle server's bootstrap listener.
pub(crate) enum BootstrapListener {}

/// A stub for the cluster node. The Linux version documents each function.
pub(crate) enum Cluster {}

/// Declares methods on an uninhabited type.
macro_rules! unreachable_methods {
    ($($(#[$attribute:meta])* $($word:ident)+ ($($argument:ty),*) -> $result:ty;)*) => {
        $($(#[$attribute])* pub(crate) $($word)+(&self, $(_: $argument),*) -> $result {
            match *self {}
        })*
    };
}

impl BootstrapListener {
    unreachable_methods! {
        async fn hold(&CommandTable, &Config, &mut Introductions) -> Result<(), ServerError>;
    }
}

impl Cluster {
    pub(crate) fn open(parts: Parts) -> Result<Option<Arc<Cluster>>, ServerError> {
        match parts.settings.get().is_in_cluster() {
            true => Err("cluster-nodes: this build has no cluster support, which requires Linux".into()),
            false => Ok(None),
        }
    }

    pub(crate) fn load_at_start(_: &CommandTable, _: &Config, _: &mut dyn FnMut(u64, u64)) -> Result<(), ServerError> {
        Ok(())
    }

    pub(crate) fn recover_at_start(_: &CommandTable, _: &Config) -> Result<(), ServerError> {
        Ok(())
    }

    pub(crate) fn bootstrap_listener(_: &Config) -> Result<Option<BootstrapListener>, ServerError> {
        Ok(None)
    }

    pub(crate) async fn wait_for_name(_: &CommandTable, _: &Config) {}

    unreachable_methods! {
        async fn admit_writes() -> ();
        fn applied_data() -> Arc<dyn aidb_redis::command::store::Store>;
        fn ask_for_library_position() -> ();
        fn backup_origin() -> Result<u64, ServerError>;
        fn can_forward_clients() -> bool;
        fn cluster_term() -> aidb_redis::command::db::ClusterTerm;
        fn close() -> aidb_engine::Result<()>;
        fn common_among(&[(&str, &str)], &Config) -> Vec<(&'static str, String)>;
        fn confirm_blocking(Vec<(usize, LeaderTerm)>) -> Vec<usize>;
        async fn confirm_writes(&[(usize, LeaderTerm)]) -> Vec<usize>;
        async fn copied(&Copied, usize) -> ();
        fn copies(&Copied) -> usize;
        async fn disconnect() -> ();
        fn elsewhere(u16, bool) -> Option<String>;
        fn failure() -> Option<ServerError>;
        fn forget(&[u8]) -> Result<(), ReplyError>;
        fn groups() -> usize;
        fn has_all_copies() -> bool;
        fn has_healthy_peer() -> bool;
        fn has_one_group() -> bool;
        fn has_shared_users() -> bool;
        fn health() -> Health;
        fn held_lead() -> Option<LeaderTerm>;
        fn hides_nodes_from(&crate::clients::Client) -> bool;
        fn holds_writes_back() -> bool;
        fn ignores_a_password() -> bool;
        fn invite(&ListedNode) -> Result<(), ReplyError>;
        fn is_complete() -> bool;
        fn is_leaving() -> bool;
        fn is_led(usize) -> bool;
        fn is_replaced() -> bool;
        fn kept_users(&Config) -> Result<Option<UserSet>, ServerError>;
        fn lags_with_others() -> bool;
        fn last_write_term() -> u64;
        fn lead(usize) -> Option<LeaderTerm>;
        async fn lead_ends(LeaderTerm) -> ();
        fn leaderless() -> Vec<usize>;
        fn leads() -> Vec<(usize, LeaderTerm)>;
        fn lease_state() -> LeaseState;
        async fn leave() -> ();
        fn makes_backups() -> bool;
        fn master() -> (Option<usize>, Report);
        fn may_stop() -> bool;
        fn misses_shard_messages(&[u8]) -> bool;
        fn moved(u16, bool) -> String;
        fn now_ms() -> u64;
        fn now_us() -> u64;
        fn own_health() -> aidb_engine::base::health::NodeHealth;
        fn pin_lead(usize) -> Option<(LeaderTerm, LeadPin)>;
        fn read_stream(&mut aidb_redis::command::db::propagation::raft_log::LogCursor, std::ops::Range<u64>) -> Result<Vec<u8>, ServerError>;
        fn repair_status() -> Option<aidb_engine::base::health::RepairStatus>;
        fn repairs() -> u64;
        fn report() -> Report;
        fn retain_stream(u64) -> ();
        fn search_stream(aidb_redis::command::db::propagation::raft_log::LogSearch) -> Result<Option<aidb_redis::command::db::propagation::raft_log::LogCursor>, ServerError>;
        fn share_libraries(&dyn Fn() -> Result<WriteBatch, ReplyError>) -> Result<(), ReplyError>;
        fn share_setting(&str, Option<&str>) -> Result<(), ReplyError>;
        fn share_settings(&[(&str, String)]) -> Result<(), ReplyError>;
        fn share_users(&[(&str, String)], impl FnMut(Option<&[u8]>) -> Result<Vec<u8>, ReplyError>) -> Result<(), ReplyError>;
        fn shared_setting(&str) -> Result<Option<String>, ServerError>;
        fn spread(crate::clients::pubsub::ChannelKind, &[u8], &[u8]) -> ();
        fn stored_keys() -> Vec<(u64, u64)>;
        fn syncs() -> (u64, std::time::Duration);
        fn take_lead() -> Result<(), ReplyError>;
        fn view_for_backup() -> Result<(View, UserSet), ServerError>;
        async fn wait_for_leaders(&[usize]) -> bool;
        async fn wait_for_lease() -> ();
        async fn wait_until(&(dyn Fn() -> bool + Sync)) -> ();
        fn written() -> Copied;
    }
}
