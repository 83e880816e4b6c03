//! Redis-style replication, as a master and as a replica.
//!
//! ```text
//! command: REPLICAOF -> state: the master, and a new term -> link: a task that connects, reads and acknowledges
//!                                                               |
//!                      databases <- apply: a thread that loads and applies <- spool
//! ```
//!
//! The link reads at network speed, because masters disconnect slow replicas. The apply thread loads a snapshot
//! alongside the current data, which is served until it is atomically replaced, unless `repl-diskless-load` asks to
//! flush it first. The thread then applies the command stream. Each batch records its replication offset, so a dropped
//! link or a crash needs only a partial resync.
//!
//! | file | content |
//! |---|---|
//! | `master/replicas` | the replicas of this server |
//! | `master/sender` | sends a replica the snapshot and the replication stream |
//! | `master/commit_gate` | in a cluster, holds back what has not committed |
//! | `master/shutdown` | waits for replicas before shutdown |
//! | `failover` | a replica becomes the master |
//! | `replica/state` | the master and the state of the link, for commands and INFO |
//! | `replica/cluster` | a cluster node's links for the slot groups that it leads |
//! | `replica/status` | a link's slot groups and progress |
//! | `replica/link` | the connection to the master |
//! | `replica/guard` | refuses a full resync that may lack some of the replica's data |
//! | `replica/spool` | bytes that have arrived and are not applied yet |
//! | `replica/apply` | loads the snapshot, and applies the stream |
//! | `replica/libraries` | orders a cluster's links after changes to the function libraries |

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use crate::clients::Clients;
use crate::clients::pause::Pause;
use crate::clustering::Cluster;
use crate::config::Config;
use crate::config::settings::Settings;
use crate::error::ServerError;
use crate::metrics::stats::Stats;
use crate::publisher::Publisher;
use crate::storage::backend::Backend;
use crate::table::CommandTable;
use crate::tls::Tls;
use aidb_consensus::runtime::tasks::Latch;
use aidb_env::Env;
use aidb_redis::command::db::FindCommand;
use failover::Failover;
use master::replicas::Replicas;
use master::shutdown::PendingShutdown;
use replica::state::ReplicaState;

pub(super) mod failover;
pub(crate) mod master;
pub(crate) mod replica;

/// The server's master-side and replica-side replication state.
pub(crate) struct Replication {
    env: Env,
    commands: &'static CommandTable,
    /// Looks up a data command in `commands`.
    find_data: FindCommand,
    settings: Arc<Settings>,
    backend: Arc<Backend>,
    pub(crate) repair: replica::repair::ReplicaRepair,
    pub(crate) guard: replica::guard::CopyGuard,
    pub(crate) libraries: replica::libraries::LibraryPosition,
    cluster: Option<Arc<Cluster>>,
    publisher: Arc<Publisher>,
    clients: Arc<Clients>,
    pause: Arc<Pause>,
    tls: Arc<Tls>,
    stats: Arc<Stats>,
    stopping: Arc<Latch>,
    /// The server's listening port.
    port: AtomicU16,
    pub(crate) replica: ReplicaState,
    pub(crate) replicas: Replicas,
    pub(crate) failover: Failover,
    pub(crate) pending_shutdown: PendingShutdown,
}

impl Replication {
    /// Creates the initial state: a master with no replicas.
    pub(crate) fn new(
        find_data: FindCommand,
        publisher: Arc<Publisher>,
        clients: Arc<Clients>,
        pause: Arc<Pause>,
        tls: Arc<Tls>,
        stats: Arc<Stats>,
        stopping: Arc<Latch>,
    ) -> Replication {
        Replication {
            env: Env::current(),
            commands: publisher.backend.scripts.names.table,
            find_data,
            settings: publisher.notifier.settings.clone(),
            backend: publisher.backend.clone(),
            repair: Default::default(),
            guard: Default::default(),
            libraries: Default::default(),
            cluster: publisher.cluster.clone(),
            publisher,
            clients,
            pause,
            tls,
            stats,
            stopping,
            port: AtomicU16::new(0),
            replica: ReplicaState::default(),
            replicas: Replicas::default(),
            failover: Failover::default(),
            pending_shutdown: PendingShutdown::default(),
        }
    }

    /// Applies new settings. `port` is the port that the server now listens on.
    pub(crate) fn adopt(&self, config: &Config, port: u16) {
        self.port.store(port, Ordering::Relaxed);
        self.replica.adopt(config);
        self.adopt_for_replicas(config);
    }

    /// Resumes the master or replica role once the data is loaded.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub(crate) fn resume(self: &Arc<Self>) -> Result<(), ServerError> {
        self.follow_at_start()?;
        self.lead_at_start()
    }

    fn config(&self) -> Arc<Config> {
        self.settings.get()
    }
}
