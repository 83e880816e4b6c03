//! Replication with other servers: follows a master, and has replicas.
//!
//! ```text
//! command: REPLICAOF -> state: the master, and a new term -> link: a task that connects, reads and acknowledges
//!                                                               |
//!                      databases <- apply: a thread that loads and applies <- spool
//! ```
//!
//! The link reads as fast as the network, since a master closes a replica that reads slowly. The thread loads a snapshot beside the current
//! data, which is served until the new data replaces it whole, unless `repl-diskless-load` asks to delete it first. Then it applies the commands that follow. Each batch has its position in the
//! stream, so after a broken link or a crash the master sends only what is missing.
//!
//! | file | content |
//! |---|---|
//! | `feed` | the session of a replica: sends it the data and its changes |
//! | `feeds` | the replicas of this server |
//! | `replconf` | the commands that replicas send |
//! | `failover` | a replica becomes the master |
//! | `shutdown` | the wait for replicas before the server ends |
//! | `command` | REPLICAOF, SLAVEOF, ROLE |
//! | `state` | the master and the state of the link, for commands and INFO |
//! | `cluster` | the links of a node of a cluster, for the groups of slots that it leads |
//! | `status` | the groups of slots that one link fills, and its progress |
//! | `link` | the connection to the master |
//! | `spool` | bytes that have arrived and are not applied yet |
//! | `apply` | loads the snapshot, and applies the stream |

pub(super) mod failover;
pub(crate) mod master;
pub(crate) mod replica;

pub(crate) use failover::Failover;
pub(crate) use master::replicas::{Feeds, ReplicaOptions};
pub(crate) use master::shutdown::PendingShutdown;
pub(crate) use replica::link::run;
pub(crate) use replica::state::{Replication, parse_master};
