//! Layer 6: a node among the others of its cluster: links, identities, joining and leaving. The server and the library share it.
//!
//! A [`Membership`] puts a [`cluster::Node`](crate::cluster::Node) on the network, and keeps its groups in line with the metadata. The
//! program on the node is its [`Service`], and says by [`NodeSettings`] where the node is.
//!
//! | part | content |
//! |---|---|
//! | `node` | [`Membership`]: opens, starts and ends a node; the leaders as it sees them |
//! | `service`, `settings` | the two traits of the program on the node |
//! | `join` | a node with an empty directory joins a cluster |
//! | `rivals` | a node stops when it meets another cluster in place of its own |
//! | `changes` | requests to the leader of the meta group: nodes are admitted and forgotten |
//! | `reconciler` | follows the metadata, and takes the steps of the plan |
//! | `health` | the state of this node: slow, stalled, full, damaged or catching up |
//! | `repair`, `lost_dir` | damaged data is replaced by copies; a node with a damaged log or small file joins anew |
//! | `recovery` | one survivor founds its cluster anew |
//! | `addresses` | the place of a node after a restart or a move |
//! | `bus/` | connections to the other nodes, checks of their identity, and their common clock |
//! | `exits` | the errors with which a node ends, and that ask for a step of its operator |
//! | `signatures` | the methods that all TLS verifiers share |
//! | `address`, `node_list`, `node_dir` | one address; the nodes with theirs; the files of this one |
//!
//! The simulator compiles the server as a crate of its own, so the items that the server uses are public. They are no interface for
//! programs.

pub mod address;
mod error;
#[doc(hidden)]
pub mod exits;
pub mod node_dir;
mod signatures;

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
mod lost_dir;
#[cfg(target_os = "linux")]
mod node;
#[cfg(target_os = "linux")]
pub mod node_list;
#[cfg(target_os = "linux")]
mod reconciler;
#[cfg(target_os = "linux")]
pub mod recovery;
#[cfg(target_os = "linux")]
mod repair;
#[cfg(target_os = "linux")]
mod rivals;
#[cfg(target_os = "linux")]
mod service;
#[cfg(target_os = "linux")]
mod settings;
