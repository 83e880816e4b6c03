//! Layer 6: cluster membership, shared by the server and the library: node connections, identities, joining and
//! leaving.
//!
//! A [`Membership`] connects a [`cluster::Node`](crate::cluster::Node) to the network and reconciles its groups with
//! the metadata. The application on the node implements [`Service`] and supplies its addresses through
//! [`NodeSettings`].
//!
//! | part | content |
//! |---|---|
//! | `node` | [`Membership`]: opens, starts and stops a node, and tracks leaders |
//! | `service`, `settings` | the two traits that the application implements |
//! | `databases` | the entry points for the Redis databases, with the `databases` feature |
//! | `join` | a node with an empty directory joins a cluster |
//! | `split_brain` | split-brain detection: stops a node that meets a conflicting cluster |
//! | `changes` | requests to the meta group leader, such as adding and removing nodes |
//! | `reconciler` | applies the metadata and executes the placement plan |
//! | `health` | the state of this node: slow, stalled, full, damaged or catching up |
//! | `repair`, `rejoin` | resync corrupt data; rejoin as a new node if the log or a state file is corrupt |
//! | `recovery` | recovery from quorum loss: one survivor re-creates the cluster |
//! | `addresses` | node addresses across restarts and moves |
//! | `bus/` | node connections, peer authentication and cluster time |
//! | `exits` | fatal errors that require operator action |
//! | `tls_signatures` | the methods that all TLS verifiers share |
//! | `address`, `node_list`, `node_dir` | a node address, the node list, and this node's state files |
//! | `knobs` | thresholds that the simulator lowers |
//!
//! The items that the server uses are public only because the simulator compiles the server as a separate crate. They
//! are not intended for applications.

pub mod address;
mod error;
pub mod exits;
pub mod node_dir;
mod tls_signatures;

pub use error::Failure;

#[cfg(target_os = "linux")]
pub(crate) use node::STALL_PAUSE;
#[cfg(target_os = "linux")]
pub use {
    node::{Membership, Place},
    service::{Reply, Service},
    settings::{NodeSettings, Program},
};

#[cfg(target_os = "linux")]
pub mod addresses;
#[cfg(target_os = "linux")]
pub mod bus;
#[cfg(target_os = "linux")]
pub mod changes;
#[cfg(target_os = "linux")]
mod health;
#[cfg(target_os = "linux")]
pub mod join;
#[cfg(target_os = "linux")]
pub(crate) mod knobs;
#[cfg(target_os = "linux")]
mod node;
#[cfg(target_os = "linux")]
pub mod node_list;
#[cfg(target_os = "linux")]
mod reconciler;
#[cfg(target_os = "linux")]
pub mod recovery;
#[cfg(target_os = "linux")]
mod rejoin;
#[cfg(target_os = "linux")]
mod repair;
#[cfg(target_os = "linux")]
mod service;
#[cfg(target_os = "linux")]
mod settings;
#[cfg(target_os = "linux")]
mod split_brain;
