//! Extension traits that let the other crates call `pub(crate)` methods of released types.
//!
//! Each method is documented where it is defined.

use super::{ExportGuard, Needs, PinnedFiles, RangeTotals, TableLosses};
use crate::base::memory_pool::{ProcessMemory, Reservation};
use crate::env::Env;
use crate::log::Log;
use crate::log::format::SegmentHeader;
use crate::log::read::SegmentReader;
use crate::log::scan::FrameReader;
use crate::lsm::batch::format::Operation;
use crate::lsm::cache::BlockCache;
use crate::{CommitInfo, DbIterator, Engine, Error, ErrorKind, ReadOnly, Result, SeqNum, WriteBatch};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

/// Declares traits whose methods forward to the inherent methods of the same names.
#[doc(hidden)]
#[macro_export]
macro_rules! expose {
    ($(trait $trait:ident $(<$env:ident>)? for $type:ty {
        $(fn $method:ident $(<$generic:tt>)? ($($argument:ident: $argument_type:ty),*) $(-> $output:ty)?;)+
    })+) => {$(
        #[doc(hidden)]
        pub trait $trait $(<$env: Env>)? {
            $(fn $method $(<$generic>)? ($($argument: $argument_type),*) $(-> $output)?;)+
        }

        #[doc(hidden)]
        impl $(<$env: Env>)? $trait $(<$env>)? for $type {$(
            #[inline(always)]
            fn $method $(<$generic>)? ($($argument: $argument_type),*) $(-> $output)? {
                Self::$method($($argument),*)
            }
        )+}
    )+};
}

expose! {
    trait ErrorExt for Error {
        fn new(kind: ErrorKind, message: String) -> Self;
        fn read(file: &Path, source: io::Error) -> Self;
        fn unknown(why: impl fmt::Display) -> Self;
        fn is_deleted(self: &Self) -> bool;
        fn is_out_of_descriptors(self: &Self) -> bool;
        fn is_repairable(self: &Self) -> bool;
        fn is_transient(self: &Self) -> bool;
        fn with_way_out(self: &Self, hint: &str, is_repairable: bool) -> Error;
    }

    trait ProcessMemoryExt for ProcessMemory {
        fn critical_bytes(self: &Self) -> usize;
        fn purge_once(self: &Self);
        fn start_purging(self: &Self);
    }

    trait ReservationExt for Reservation {
        fn resize_within(self: &mut Self, bytes: usize, limit: usize) -> bool;
    }

    trait LogExt<E> for Log<E> {
        fn check_files(self: &Self) -> Result<()>;
        fn check_reserve(self: &Self) -> Result<()>;
        fn damage(self: &Self) -> Option<(u64, Error)>;
        fn env(self: &Self) -> &E;
        fn note_damage(self: &Self, number: u64, error: &Error);
    }

    trait SegmentHeaderExt for SegmentHeader {
        fn version_number(self: &Self) -> u8;
    }

    trait SegmentReaderExt<E> for SegmentReader<E> {
        fn frames(self: &Arc<Self>, from: u64, limit: u64) -> FrameReader<E, Arc<Self>>;
    }

    trait BlockCacheExt for BlockCache {
        fn lend(self: &Self, lent_bytes: u64);
    }

    trait WriteBatchExt for WriteBatch {
        fn accepted(self: &Self) -> Result<()>;
        fn push(self: &mut Self, operation: Operation<'_>);
        fn reserve(self: &mut Self, bytes: usize);
    }

    trait DbIteratorExt for DbIterator {
        fn horizon(self: &Self, live_max: usize, dead_max: usize) -> Result<Option<Vec<u8>>>;
    }

    trait ReadOnlyExt<E> for ReadOnly<E> {
        fn as_of(self: &Self, seq: SeqNum) -> Self;
        fn clock_skew(self: &Self) -> Option<i64>;
        fn expiry(self: &Self, key: &[u8]) -> Result<Option<u64>>;
    }

    trait EngineExt<E> for Engine<E> {
        // Used by the commands.
        fn await_ordered(self: &Self);
        fn block_cache(self: &Self) -> &BlockCache;
        fn bytes_freed_by(self: &Self, keys: &[Vec<u8>], range: Option<(Vec<u8>, Vec<u8>)>) -> u64;
        fn export_guard(self: &Self) -> ExportGuard;
        fn range_totals(self: &Self, from: &[u8], to: &[u8], tables_max: usize) -> Option<RangeTotals>;
        fn spare_cache_bytes(self: &Self) -> usize;
        fn table_losses(self: &Self) -> Result<TableLosses<E>>;
        fn warm<'k>(self: &Self, keys: impl Iterator<Item = &'k [u8]>);
        fn with_pinned_files<R>(self: &Self, copy: impl FnOnce(&PinnedFiles<'_, E>) -> Result<R>) -> Result<R>;
        fn write_in_order(self: &Self, batch: WriteBatch, ordered: &mut dyn FnMut()) -> Result<CommitInfo>;
        fn written_at(self: &Self, key: &[u8]) -> Result<SeqNum>;

        // Used by the server.
        fn charge_prefetches(self: &Self, keys: usize);
        fn check_files(self: &Self);
        fn flush_count(self: &Self) -> u64;
        fn has_compaction_backlog(self: &Self) -> bool;
        fn is_compaction_corrupt(self: &Self) -> bool;
        fn note_device_reads(self: &Self, reads: u32);
        fn reads_are_cold(self: &Self) -> bool;
        fn unflushed_garbage_bytes(self: &Self) -> u64;

        // Used by the cluster.
        fn allow_overdraft(self: &Self);
        fn is_overdrawn(self: &Self) -> bool;
        fn lacks_space(self: &Self) -> bool;
        fn last_stored_key(self: &Self) -> Option<Vec<u8>>;
        fn needs(self: &Self) -> Arc<Needs>;
        fn poison_error(self: &Self) -> Option<Error>;
        fn scrub_log(self: &Self, log: Log<E>);
        fn set_has_older_peers(self: &Self, has_older_peers: bool);
        fn stored_bytes(self: &Self, from: &[u8], to: &[u8]) -> u64;
        fn write_delay(self: &Self) -> Duration;
    }
}
