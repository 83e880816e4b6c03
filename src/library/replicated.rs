//! A durable key-value map replicated across several processes. No acknowledged write is lost if a minority of them
//! fails.
//!
//! Each process opens a [`Replicated`] on its own directory and can use it from any thread. The nodes replicate with
//! Raft and forward calls to the leader. This module requires Linux and the `replicated-map` feature. See
//! `docs/library/replicated.md` for operations and limits.
//!
//! ```no_run
//! use aidb::replicated::{Cluster, Replicated};
//!
//! let me = std::env::args().nth(1).expect("own address");
//! let cluster = Cluster::new(&me, ["a:7000", "b:7000", "c:7000"]).secret_file("secret");
//! let db = Replicated::open("data", cluster, aidb::Options::default())?;
//!
//! db.put("apple", "red")?; // durable on a quorum when it returns
//! assert_eq!(db.get("apple")?.unwrap(), b"red"); // sees every acknowledged write
//! let is_owner = db.compare_and_set("owner", None, Some(me.as_bytes()))?;
//! db.close()?;
//! # Ok::<(), aidb::Error>(())
//! ```
//!
//! It also has [typed maps](Replicated::map), [typed commands](CommandDef), [mirrors](Mirror), [leases](Replicated::grant),
//! [locks](Replicated::lock), [elections](Replicated::election),
//! [transactions](Replicated::transact), [watches](Replicated::watch) and [caches](Replicated::cache).
//!
//! # Outcomes
//!
//! A successful write takes effect exactly once, however often the leader changes. If it fails with
//! [`ErrorKind::Unknown`](crate::ErrorKind), it may have taken effect or may still do so. Any other error guarantees
//! that it has not and never will, except when granting or revoking a lease or lock.

pub use aidb_consensus::replicated::{
    AsyncMap, AsyncReplicated, Blocking, Cache, Cached, Call, Change, ChangeKind, Cluster, CommandDef, Condition, Data,
    Elected, Election, HealthState, KnownNodes, Lease, LeaseId, Lock, Map, MapChange, MapEvent, MapIter, MapSource,
    MapView, MapWatch, Mirror, MirrorBuilder, NodeHealth, NodeStatus, QueryDef, Replicated, Reply, Revision, Scan,
    Statistics, Status, StatusChanges, Txn, TxnOutcome, Versioned, View, Wait, Watch, rescue,
};
