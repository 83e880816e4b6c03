//! [`Aof`], a durable log of records.
//!
//! It assigns record IDs, syncs according to a [`FlushStrategy`], applies a [`Retention`] by age and size, and can move
//! sealed segments to an [`archive`].

pub use aidb_engine::aof::store::Changed;
pub use aidb_engine::aof::{
    Aof, AofConfig, AofConfigBuilder, AofReader, ArchiveConfig, Cursor, CursorStart, CursorStream, Damage,
    Distribution, DurableWatch, FlushCause, FlushControllerMetrics, FlushStrategy, KeyRing, LogError, LogStats, Lsn,
    PerformanceMetrics, Record, RecordRef, RecoveryReport, Retention, SegmentEntry, SegmentStatus, Ticket, Until,
    VerifyReport, Visibility,
};

/// Object stores for sealed segments: a directory, S3, or your own [`ArchiveStorage`](archive::ArchiveStorage).
pub mod archive {
    #[cfg(feature = "s3")]
    pub use aidb_engine::aof::archive::s3;
    pub use aidb_engine::aof::archive::{
        ArchiveId, ArchiveStorage, FilesystemArchiveStorage, ObjectInfo, ObjectSource, PutOutcome, ReconcileReport,
    };
}
