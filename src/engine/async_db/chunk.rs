//! [`ChunkedScan`]: moves the entries of a scan from worker threads to a task, one bounded chunk at a time.
//!
//! The iterator travels with the chunk, so no thread is held in between. The first chunk is small, because many scans
//! want only a page. Later ones grow, and the next is read while the task consumes the current one.

use super::AsyncView;
use crate::base::{Error, Result};
use crate::blocking::knobs;
use crate::blocking::{Deferred, JobFuture, JobQueue, poll_again};
use crate::lsm::db_iter::Bounds;
use crate::lsm::{Cursor, DbIterator, Value};
use crate::typed::IndexCursor;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A chunk takes at most this fraction of the memory budget, which does not otherwise account for scans.
const BUDGET_DIVISOR: u64 = 512;
const CHUNK_GROWTH: usize = 4;
/// Counted for each entry in addition to its key and value.
const ROW_OVERHEAD_BYTES: usize = 32;

pub(super) type OpenIndex = Box<dyn FnOnce(Bounds) -> Result<IndexCursor> + Send + Sync>;

/// The settings of a scan, which can change until it starts.
#[derive(Default)]
pub(super) struct ScanPlan {
    pub(super) bounds: Bounds,
    pub(super) is_reversed: bool,
    pub(super) keys_only: bool,
    pub(super) skips_cache: bool,
    /// If set, the bounds apply to this index.
    pub(super) index: Option<OpenIndex>,
    /// Limits the first chunk, which is worthwhile when each row costs a lookup.
    first_rows_max: Option<usize>,
}

/// An entry in a chunk.
pub(super) struct ScanRow<'a> {
    pub(super) key: &'a [u8],
    small_value: &'a [u8],
    large_value: Option<Value>,
}

impl ScanRow<'_> {
    #[inline]
    pub(super) fn value(&self) -> &[u8] {
        self.large_value.as_deref().unwrap_or(self.small_value)
    }

    #[inline]
    pub(super) fn into_value(self) -> Value {
        self.large_value.unwrap_or_else(|| Value::copy_from_slice(self.small_value))
    }
}

/// Consecutive entries. Keys and small values share one buffer, so that they are not allocated on one thread and freed
/// on another. Large values are not copied.
#[derive(Default)]
struct ScanChunk {
    packed: Vec<u8>,
    /// The offset of the next row in `packed`.
    offset: usize,
    /// The key and value length of each remaining row.
    lengths: VecDeque<(usize, usize)>,
    large_values: VecDeque<Value>,
    /// The error that ended the scan after these rows.
    error: Option<Error>,
}

impl ScanChunk {
    /// Adds the entry at `cursor`, and returns its size.
    #[inline]
    fn push(&mut self, cursor: &Cursor, keys_only: bool) -> Result<usize> {
        self.push_row(cursor.key(), if keys_only { &[] } else { cursor.value()? }, || cursor.value_owned())
    }

    #[inline]
    fn push_row(&mut self, key: &[u8], value: &[u8], owned: impl FnOnce() -> Result<Value>) -> Result<usize> {
        self.packed.extend_from_slice(key);
        if value.len() < Value::ZERO_COPY_BYTES_MIN {
            self.packed.extend_from_slice(value);
        } else {
            self.large_values.push_back(owned()?);
        }
        self.lengths.push_back((key.len(), value.len()));
        Ok(key.len() + value.len() + ROW_OVERHEAD_BYTES)
    }

    #[inline]
    fn pop(&mut self) -> Option<ScanRow<'_>> {
        let (key_len, value_len) = self.lengths.pop_front()?;
        let large_value = if value_len < Value::ZERO_COPY_BYTES_MIN { None } else { self.large_values.pop_front() };
        let packed_len = if large_value.is_some() { key_len } else { key_len + value_len };
        let (key, small_value) = self.packed[self.offset..][..packed_len].split_at(key_len);
        self.offset += packed_len;
        Some(ScanRow { key, small_value, large_value })
    }
}

enum ChunkSource {
    Keyspace(DbIterator),
    Index(IndexCursor),
}

/// The blocking side of a scan.
struct ChunkReader {
    source: ChunkSource,
    is_reversed: bool,
    keys_only: bool,
    chunks_read: u32,
    chunk_bytes_max: usize,
}

/// A chunk, and the reader unless the scan has ended.
type Fetched = (ScanChunk, Option<Box<ChunkReader>>);

impl ChunkReader {
    /// Refills `chunk`, all of whose rows have been consumed.
    fn fetch(mut self: Box<Self>, mut chunk: ScanChunk, rows_max: usize) -> Fetched {
        let grown = knobs::CHUNK_BYTES_MIN.get().saturating_mul(CHUNK_GROWTH.saturating_pow(self.chunks_read));
        let mut bytes_left = grown.min(self.chunk_bytes_max);
        self.chunks_read = self.chunks_read.saturating_add(1);
        chunk.packed.clear();
        chunk.offset = 0;

        while bytes_left > 0 && chunk.lengths.len() < rows_max {
            let pushed = match &mut self.source {
                ChunkSource::Keyspace(entries) => {
                    entries.step(!self.is_reversed, |cursor| chunk.push(cursor, self.keys_only))
                }
                ChunkSource::Index(cursor) => cursor.step(!self.is_reversed).map(|row| {
                    let (keys, value) = row?;
                    chunk.push_row(keys.as_ref(), &value, || Ok(value.clone()))
                }),
            };
            match pushed {
                Some(Ok(bytes)) => bytes_left = bytes_left.saturating_sub(bytes),
                Some(Err(error)) => return (ScanChunk { error: Some(error), ..chunk }, None),
                None => return (chunk, None),
            }
        }
        knobs::CHUNK_BYTES_MIN.record(bytes_left == 0 && grown < self.chunk_bytes_max);
        knobs::CHUNK_BYTES_MAX.record(bytes_left == 0 && grown >= self.chunk_bytes_max);
        (chunk, Some(self))
    }
}

enum NextChunk {
    NotStarted(AsyncView, ScanPlan),
    NotRequested(Deferred<Box<ChunkReader>>),
    Requested(JobFuture<Fetched>),
    Ended,
}

/// The task's side of a scan.
pub(super) struct ChunkedScan {
    chunk: ScanChunk,
    next: NextChunk,
    calls: Arc<JobQueue>,
}

impl ChunkedScan {
    pub(super) fn new(view: AsyncView, bounds: Bounds) -> ChunkedScan {
        let calls = Arc::clone(&view.db.engine.calls);
        let next = NextChunk::NotStarted(view, ScanPlan { bounds, ..ScanPlan::default() });
        ChunkedScan { chunk: ScanChunk::default(), next, calls }
    }

    /// Reads no more than `rows` at first, unless the scan has started.
    pub(super) fn expect_rows(&mut self, rows: usize) {
        if let NextChunk::NotStarted(_, plan) = &mut self.next {
            plan.first_rows_max = Some(rows);
        }
    }

    /// Changes the plan, or fails the scan if it has started.
    pub(super) fn configure(&mut self, change: impl FnOnce(&mut ScanPlan)) {
        if let NextChunk::NotStarted(_, plan) = &mut self.next {
            return change(plan);
        }
        let error = Error::invalid_argument("a scan was reconfigured after it started; do that before reading from it");
        self.chunk = ScanChunk { error: Some(error), ..ScanChunk::default() };
        self.next = NextChunk::Ended;
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<ScanRow<'_>> {
        self.chunk.pop()
    }

    /// Replaces the consumed chunk with the next one. Returns false at the end of the scan.
    pub(super) fn poll_refill(&mut self, context: &mut Context<'_>) -> Poll<Result<bool>> {
        if let Some(error) = self.chunk.error.take() {
            return Poll::Ready(Err(error));
        }
        let mut request = match std::mem::replace(&mut self.next, NextChunk::Ended) {
            NextChunk::NotStarted(view, plan) => Self::start(&view, plan),
            NextChunk::NotRequested(reader) => self.request(reader.into_inner(), ScanChunk::default()),
            NextChunk::Requested(request) => request,
            NextChunk::Ended => return Poll::Ready(Ok(false)),
        };
        let Poll::Ready((chunk, reader)) = Pin::new(&mut request).poll(context)? else {
            self.next = NextChunk::Requested(request);
            return Poll::Pending;
        };

        let consumed = std::mem::replace(&mut self.chunk, chunk);
        let Some(reader) = reader else { return Poll::Ready(Ok(true)) };
        if reader.chunks_read == 1 {
            self.next = NextChunk::NotRequested(Deferred::new(&self.calls.env, reader));
            return Poll::Ready(Ok(true));
        }

        // With read-ahead a slow consumer would never have to wait, so yield to other tasks once per chunk.
        self.next = NextChunk::Requested(self.request(reader, consumed));
        poll_again(context)
    }

    fn start(view: &AsyncView, plan: ScanPlan) -> JobFuture<Fetched> {
        let ScanPlan { bounds, is_reversed, keys_only, skips_cache, index, first_rows_max } = plan;
        let share = view.db.engine.target_now().memory_budget().unwrap_or(u64::MAX) / BUDGET_DIVISOR;
        let chunk_bytes_max = knobs::CHUNK_BYTES_MAX.get().min(share) as usize;
        view.read(move |reader| {
            let source = if let Some(open) = index {
                let mut cursor = open(bounds)?;
                if keys_only {
                    cursor.rows = None;
                }
                ChunkSource::Index(cursor)
            } else {
                let mut entries = reader.iter(bounds);
                if skips_cache {
                    entries = entries.without_caching();
                }
                if keys_only {
                    entries.skip_values();
                }
                ChunkSource::Keyspace(entries)
            };
            let reader = Box::new(ChunkReader { source, is_reversed, keys_only, chunks_read: 0, chunk_bytes_max });
            Ok(reader.fetch(ScanChunk::default(), first_rows_max.unwrap_or(usize::MAX)))
        })
    }

    fn request(&self, reader: Box<ChunkReader>, buffer: ScanChunk) -> JobFuture<Fetched> {
        self.calls.call(move || Ok(reader.fetch(buffer, usize::MAX)))
    }
}
