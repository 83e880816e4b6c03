//! The resumable pass over a map's rows that migrations, copies and index builds share.
//!
//! Each batch stores the last key that it covers in the catalog. Recovery restores a prefix of the commits, so only the
//! last batch needs a sync. Every batch has its own iterator, so that no memtable or table stays pinned.
//!
//! **Invariant:** the output for each row is committed exactly once, with the row's expiry.
//! **Tripped by** `map_progress_committed_late` and `map_job_drops_expiry`.

use super::KeyWriter;
use super::context::check_row;
use super::open::LockedMap;
use super::record::{self, JobProgress};
use crate::base::panics::catch_panic;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{Durability, Keyspace, Lifetime, WriteBatch, WriteOptions};
use crate::planted;

/// A batch ends when it has read or written this much.
const BATCH_BYTES: u64 = 256 << 10;

#[derive(Clone, Copy)]
pub(super) struct JobRow<'a> {
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

/// The uncommitted output of a job.
pub(super) struct JobOutput<'a, E: Env> {
    target: &'a Keyspace<E>,
    batch: WriteBatch,
    /// The lifetime of the current row.
    lifetime: Lifetime,
    /// What `insert` has added to the batch.
    inserted: SortedMap<Vec<u8>, Vec<u8>>,
}

impl<E: Env> JobOutput<'_, E> {
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.batch.put_for(self.target, key, value, self.lifetime);
        self.batch.accepted()
    }

    /// Like `put`, but returns the previous value of `key`.
    pub(super) fn insert(&mut self, key: &[u8], value: &[u8]) -> Result<Option<Vec<u8>>> {
        self.put(key, value)?;
        match self.inserted.insert(key.to_vec(), value.to_vec()) {
            None => Ok(self.target.get(key)?.map(|value| value.to_vec())),
            previous => Ok(previous),
        }
    }
}

type VisitRow<'a, E> = &'a mut dyn FnMut(JobRow<'_>, &mut JobOutput<'_, E>) -> Result<()>;

impl<E: Env> LockedMap<'_, E> {
    pub(super) fn progress(&self, target: &Keyspace<E>) -> Result<Option<JobProgress>> {
        record::read(&self.catalog, &record::progress_key(target.name()), target.id())
    }

    /// Passes the remaining rows to `visit`, which writes `codec` values to `target`. `first` commits with the first
    /// rows. Returns the last batch, which the caller completes and commits.
    pub(super) fn run_job(
        &self,
        target: &Keyspace<E>,
        codec: &str,
        first: WriteBatch,
        visit: VisitRow<'_, E>,
    ) -> Result<WriteBatch> {
        let env = self.db.env();
        let mut last_key = None;
        if let Some((started_with, key)) = self.progress(target)? {
            if started_with != codec {
                return Err(Error::invalid_argument(format_args!(
                    "map {:?} is partly converted to `{started_with}` values, not `{codec}`; finish with that type",
                    target.name()
                )));
            }
            env.reached("map.job_resumed");
            last_key = Some(key);
        }

        let progress_key = record::progress_key(target.name());
        let mut output = JobOutput { target, batch: first, lifetime: Lifetime::Forever, inserted: SortedMap::new() };
        while let Some(key) = self.fill_batch(last_key.as_deref(), &mut output, visit)? {
            let next = WriteBatch::with_capacity(output.batch.bytes().min(2 * BATCH_BYTES as usize));
            let mut batch = std::mem::replace(&mut output.batch, next);
            planted!(env, "map_progress_committed_late" => self.db.write(std::mem::take(&mut batch))?);
            let progress = KeyWriter::of::<(u32, JobProgress)>(&(target.id(), (codec, &key)));
            batch.put_in(&self.catalog, &progress_key, progress);
            self.db.write_opt(batch, WriteOptions { durability: Some(Durability::Os) })?;
            output.inserted = SortedMap::new();
            last_key = Some(key);
        }
        output.batch.delete_in(&self.catalog, progress_key);
        Ok(output.batch)
    }

    /// Passes every row to `visit`, and commits nothing.
    pub(super) fn dry_run(&self, visit: VisitRow<'_, E>) -> Result<()> {
        let batch = WriteBatch::new();
        let mut output =
            JobOutput { target: self.rows, batch, lifetime: Lifetime::Forever, inserted: SortedMap::new() };
        let mut last_key = None;
        while let Some(key) = self.fill_batch(last_key.as_deref(), &mut output, visit)? {
            output.batch.clear();
            last_key = Some(key);
        }
        Ok(())
    }

    /// Processes one batch of rows. Returns its last key, or `None` at the end of the map.
    fn fill_batch(
        &self,
        after: Option<&[u8]>,
        output: &mut JobOutput<'_, E>,
        visit: VisitRow<'_, E>,
    ) -> Result<Option<Vec<u8>>> {
        let bytes_max = self.db.env().limit("map.batch_bytes", BATCH_BYTES) as usize;
        let now = self.db.clock();
        let rows = after.map_or_else(|| self.rows.iter(), |key| self.rows.after(key));
        let mut cursor = rows.without_caching().including_expired().into_cursor()?;
        let mut bytes_read = 0;

        cursor.seek_to_first()?;
        while cursor.valid() {
            let key = cursor.key();
            match cursor.expires_at() {
                // Otherwise a clock that is set back could revive the row, unconverted or unindexed.
                Some(expiry) if expiry <= now => output.batch.delete_row(self.rows, key),
                expiry => {
                    planted!(self.db.env(), "map_job_drops_expiry" => let expiry = None);
                    output.lifetime = expiry.map_or(Lifetime::Forever, Lifetime::Until);
                    let value = cursor.value()?;
                    bytes_read += key.len() + value.len();
                    let visited = catch_panic("a conversion or index function", || {
                        if let Some(guard) = &self.guard {
                            check_row(guard, &self.types.name, self.types.show_key, key, value)?;
                        }
                        visit(JobRow { key, value }, output)
                    });
                    visited.flatten().map_err(|error| self.row_error(error, key))?;
                }
            }
            if bytes_read.max(output.batch.bytes()) >= bytes_max {
                return Ok(Some(key.to_vec()));
            }
            cursor.next()?;
        }
        Ok(None)
    }

    #[cold]
    fn row_error(&self, error: Error, key: &[u8]) -> Error {
        let is_about_row = matches!(
            error.kind(),
            ErrorKind::Decode | ErrorKind::Duplicate | ErrorKind::InvalidArgument | ErrorKind::Panicked
        );
        if !is_about_row || error.raw_key().is_some() {
            return error;
        }
        let message = format!("at key {} of map {:?}: {error}", (self.types.show_key)(key), self.types.name);
        Error::at_key(error.kind().clone(), message, key, None)
    }
}
