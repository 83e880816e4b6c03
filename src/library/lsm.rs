//! The LSM key-value engine, [`DB`].
//!
//! The main types are also at the crate root. This module adds merge operators ([`merge`]), compaction filters, events
//! and detailed statistics.

pub use aidb_engine::lsm::{
    Builder, ByteRange, CheckpointReport, ColdStorage, CommitInfo, CompactionFilter, CompactionPause, CompactionReason,
    CompactionStyle, Compression, CorruptValue, Cursor, DB, DbIterator, Durability, Entry, Event, IngestBatch,
    IntegrityReport, KeyIterator, KeyStatistics, Keyspace, KeyspaceOptions, KeyspaceStatistics, Latencies,
    LevelStatistics, Listener, Lost, MergeOperator, Options, PrefixFilter, ReadOnly, Readable, RecoveryReport,
    RepairOptions, RepairReport, Savepoint, Scoped, ScrubStatus, Snapshot, Statistics, Transaction, TransactionOptions,
    Value, Verdict, WriteBatch, WriteOptions, merge, repair_in,
};
