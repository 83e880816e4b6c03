//! What the cluster and the server use beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release.

use crate::Result;
use crate::base::memory_pool::MemoryPool;
use crate::base::release::Need;
use crate::command::format::Zone;
use crate::command::registry::Spec;
use crate::command::store::Store;
use crate::command::{self, Batch, CommandFn, Context, Ctx, Databases, Failure, Outcome, Plan, db};
use crate::env::Env;
use crate::lsm::{ReadOnly, WriteBatch};
use crate::persistence::append_only::{Files, Loaded, LogPaths, Replay};
use crate::replication::ReplicationId;
use crate::replication::psync::Handshake;
use crate::repository::{BackupContext, BackupSource, CreatedBackup, Repository};
use crate::resp::Encoder;
use aidb_engine::internal::TableLosses;
use std::any::Any;
use std::sync::Arc;

pub use crate::command::db::LostKey;
pub use crate::command::db::names::{BuildPoint, NameIndexState};
pub use crate::command::db::replication::cluster_stream::{ClusterStream, has_cluster_stream};
pub use crate::command::db::replication::followed::Followed;
pub use crate::command::db::replication::raft_log::{LogCursor, LogSearch, SearchStep, read_stream};
pub use crate::command::model::failure::Stopped;
pub use crate::command::model::number::counted;
pub use crate::command::registry::tags::*;
pub use crate::command::repair::{
    Finding, check_repair_finished, format as repair_format, repair_copy, repair_directory,
};
pub use crate::persistence::append_only::load::{LogEnd, TailPolicy};
pub use crate::persistence::append_only::locate::{exists, list, locate_log, logs_in, objection_to_other_logs};
pub use crate::persistence::append_only::snapshots::{is_superseded, snapshots_in};
pub use crate::repository::dataset::{
    DATASET_FILE, DatasetRecord, MemoryServer, OLD_ID_FILE, OLD_RESTORE_FILE, Role, Storage,
};
pub use crate::repository::key_rotation::{
    RESTORED_USERS_FILE, Uncovered, is_sealed, rekey_server_files, uncovered_files,
};
pub use crate::repository::saved_history::{
    PASSWORD_HISTORY_FILE, format as saved_history_format, join_history, split_history,
};

/// A Raft term, together with the cluster's ID because a restored cluster counts its terms from the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterTerm {
    pub cluster: u64,
    pub term: u64,
}

aidb_engine::expose! {
    trait BatchExt<E> for Batch<'_, E> {
        fn try_execute(
            self: &mut Self, db: usize, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder
        ) -> Result<Option<db::EmptyReply>, Stopped>;
        fn withhold_messages(self: &mut Self) -> Vec<command::Message>;
        fn write_refusal(self: &Self) -> Option<Failure>;
        fn space_refusal(self: &Self) -> Option<Failure>;
        fn set_rights(self: &mut Self, rights: Arc<dyn db::Rights>);
        fn pin(self: &mut Self, pinned: Arc<dyn Any + Send + Sync>);
        fn interruption(self: &Self) -> Option<&'static str>;
    }

    trait CtxExt for Ctx<'_> {
        fn reserve_script_memory(self: &mut Self, before: usize, now: usize) -> Outcome;
        fn try_call(self: &mut Self, run: CommandFn, spec: &Spec, args: &[&[u8]], out: &mut Encoder) -> Outcome;
        fn pinned(self: &Self) -> Option<Arc<dyn Any + Send + Sync>>;
        fn interrupt(self: &mut Self, text: &'static str);
    }

    trait FailureExt for Failure {
        fn stopped(self: &Self) -> Option<Stopped>;
    }

    trait HandshakeExt for Handshake {
        fn is_denied(self: &Self) -> bool;
    }

    trait RepositoryExt<E> for Repository<E> {
        fn create_unless_abandoned(
            self: &Self, source: BackupSource<'_, E>, context: BackupContext, is_cancelled: Box<dyn Fn() -> bool>,
            is_abandoned: Box<dyn Fn() -> bool + Send + Sync>
        ) -> Result<CreatedBackup>;
    }

    trait StreamApplierExt<E> for command::replica::StreamApplier<'_, E> {
        fn is_after_shared_function(self: &Self) -> bool;
    }

    trait SpecExt for Spec {
        fn has_tag(self: &Self, tag: Tags) -> bool;
    }

    trait DatabasesExt<E> for Databases<E> {
        fn set_await_memory(self: &Self, wait: db::AwaitMemory, copies: usize);
        fn stream_in_cluster(self: &Self, cluster: ClusterStream);
        fn write_aside_in_batch(self: &Self, writes: &mut WriteBatch, commands: &[Vec<&[u8]>]) -> Result<()>;
        fn obey_order(
            self: &Self, term: u64, number: u64, master: Option<&(String, u16)>, is_linked: &dyn Fn() -> bool
        ) -> Result<Option<u64>>;
        fn followed(self: &Self) -> Result<Followed>;
        fn note_followed(self: &Self, term: u64, cluster: Option<u64>) -> Result<()>;
        fn last_order(self: &Self) -> Result<u64>;
        fn library_changes(self: &Self) -> u64;
        fn release_unused_stream(self: &Self);
        fn drop_old_backlog_keys(self: &Self);
        fn set_eviction_corrupt(self: &Self, is_corrupt: bool);
        fn set_disk_lag_limit(self: &Self, bytes_max: u64);
        fn set_memory_lag_limit(self: &Self, bytes_max: u64);
        fn name_index_state(self: &Self) -> NameIndexState;
        fn name_index_percent(self: &Self) -> u64;
        fn create_name_index(self: &Self) -> Result<()>;
        fn build_name_index(self: &Self) -> Result<()>;
        fn invalidate_name_index(self: &Self);
        fn remove_name_index(self: &Self) -> Result<()>;
        fn forget_idle_scans(self: &Self, now_ms: u64);
        fn corrupt_keys(self: &Self, losses: Option<&TableLosses<E>>) -> Result<Vec<LostKey>>;
        fn discard_lost_keys(
            self: &Self, losses: &TableLosses<E>, id: ReplicationId, context: Context, notify: &mut dyn FnMut(&Plan)
        ) -> Result<Vec<LostKey>>;
        fn discard_if_corrupt(
            self: &Self, db: usize, key: &[u8], context: Context, notify: &mut dyn FnMut(&Plan)
        ) -> Result<bool>;
    }
}

/// Returns whether a standalone server's engine contains keys or functions. An unreadable engine is assumed to.
pub fn has_server_data<E: Env>(engine: &ReadOnly<E>) -> bool {
    let (first, end) = db::format::function_keys();
    engine.range([Zone::Record as u8]..).next().is_some() || engine.scan(first, end).next().is_some()
}

// These functions are in released modules, where they cannot be `pub`.

pub fn is_exhausted(pool: &MemoryPool) -> bool {
    command::request_memory::is_exhausted(pool, 0)
}

pub fn load_log<E: Env>(
    env: &E,
    databases: &Databases<E>,
    paths: &LogPaths,
    policy: TailPolicy,
    check: &dyn Fn(LogEnd) -> Result<()>,
) -> Result<Option<command::append_only::LoadedLog>> {
    command::append_only::load_with(env, databases, paths, policy, check)
}

pub fn replay_log(env: &impl Env, paths: &LogPaths, policy: TailPolicy, replay: &mut dyn Replay) -> Result<Loaded> {
    Files::find(env, paths)?.load_with(env, paths, policy, replay)
}

pub fn need_of_key(key: &[u8]) -> Result<Option<Need<'static>>> {
    command::need_of_key(key)
}

pub fn recount_copy(env: &impl Env, store: &dyn Store) -> Result<u64> {
    db::recount_copy(env, store)
}

pub fn stored_offset(store: &dyn Store, id: ReplicationId) -> Result<u64> {
    db::stored_offset(store, id)
}
