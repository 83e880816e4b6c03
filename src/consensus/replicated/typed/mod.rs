//! Typed maps, commands and queries, which reuse the keys, codecs and catalog rules of [`aidb_engine::typed`].
//!
//! A map's rows are ordinary keys under a [reserved prefix](format), so expiry, leases, revisions and watches work as for
//! any key. Once a cluster has a map, the untyped API [neither sees nor changes](reserved) that prefix. Values are
//! encoded and decoded on the caller's thread, so application code never delays the node.
//!
//! **Invariant:** a row commits together with or after a catalog record that describes it, and a node with other types
//! gets an error. **Tripped by** `replicated_map_record_not_merged`.

pub(super) mod async_map;
pub(super) mod blocking;
pub(super) mod catalog;
pub(super) mod command;
pub mod format;
pub(super) mod in_command;
pub(super) mod iter;
pub(super) mod mirror;
pub(super) mod open;
pub(super) mod query;
pub(super) mod reserved;
pub(super) mod rows;
pub(super) mod txn;
pub(super) mod view;
pub(super) mod watch;

/// Names three types without owning one, so that handles are always `Send` and `Sync`.
type Types<A, B, C> = std::marker::PhantomData<fn() -> (A, B, C)>;
