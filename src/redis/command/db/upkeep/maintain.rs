//! [`ExpiryRound`]: active expiry, which removes expired keys and hash fields in the background.
//!
//! The server calls [`Databases::remove_expired`] from its timer. Each call (a *round*) does a bounded amount of work
//! and locks keys like a session. Correctness does not depend on it, because readers never see expired keys. A scan
//! runs only when something may have expired, and starts at the earliest possible expiry time to skip the tombstones
//! left by earlier scans.
//!
//! **Invariant:** corruption keeps no readable key from expiring. **Checked by** `expiry_steps_over_a_corrupt_block`.

use super::readable::visit_readable;
use crate::command::Failure;
use crate::command::db::{Batch, Context, Databases, Plan, records};
use crate::command::model::format::Zone;
use crate::command::store::Store;
use aidb_engine::base::{Error, Result};
use aidb_env::planted;
use std::ops::ControlFlow;

/// The expiry indexes for keys and for hash fields.
const EXPIRY_INDEXES: [Zone; 2] = [Zone::Expiry, Zone::Fields];

/// The result of an active expiry round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Maintained {
    /// The number of expired keys removed.
    pub expired: usize,
    /// Whether the round hit its limit, so that more work may remain.
    pub more: bool,
}

/// A scan over one expiry index in one database.
#[derive(Clone, Copy)]
struct ExpiryScan {
    /// [`Zone::Expiry`] for keys, [`Zone::Fields`] for hashes with expired fields.
    zone: Zone,
    db: usize,
    epoch: u32,
    /// The expiry time at which the scan starts.
    from: u64,
    limit: usize,
}

impl ExpiryScan {
    /// Returns the index key at which the scan starts.
    fn start(self) -> Vec<u8> {
        let mut low = Vec::new();
        records::put_time_key(&mut low, self.zone, self.epoch, self.from, 0, b"");
        low
    }

    /// Returns up to `limit` readable entries from `low` on that expired by `now_ms`, and the time of the first remaining
    /// entry, which is `u64::MAX` if there is none.
    fn list(
        self,
        store: &dyn Store,
        low: &[u8],
        now_ms: u64,
        corruption: &mut Option<Error>,
    ) -> Result<(Vec<Vec<u8>>, u64)> {
        let (_, high) = records::epoch_range(self.zone, self.epoch);
        let mut due = Vec::new();
        let mut next_time = u64::MAX;
        visit_readable(store, low, &high, corruption, &mut |raw| {
            let time = records::parse_time_key(self.zone, raw).map_or(0, |(time, _, _)| time);
            if time > now_ms || due.len() == self.limit {
                next_time = time;
                return ControlFlow::Break(());
            }
            due.push(raw.to_vec());
            ControlFlow::Continue(())
        })?;
        Ok((due, next_time))
    }

    /// Decodes an index entry into its expiry time and key.
    fn parse(self, raw: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (time, _, key) = records::parse_time_key(self.zone, raw)?;
        Some((time, key.to_vec()))
    }
}

/// One bounded round of active expiry.
pub(in crate::command::db) struct ExpiryRound<'r> {
    databases: &'r Databases,
    plan: &'r mut Plan,
    context: Context,
    /// Called after each batch commits, while its locks are still held.
    notify: &'r mut dyn FnMut(&Plan),
    /// The first corruption that the round has stepped over.
    corruption: Option<Error>,
    /// The number of listed entries whose keys could not be read.
    unreadable: usize,
}

impl<'r> ExpiryRound<'r> {
    pub(in crate::command::db) fn new(
        databases: &'r Databases,
        plan: &'r mut Plan,
        context: Context,
        notify: &'r mut dyn FnMut(&Plan),
    ) -> Self {
        ExpiryRound { databases, plan, context, notify, corruption: None, unreadable: 0 }
    }

    /// Deletes [leftovers](super::leftovers), then removes up to `limit` expired keys per database and up to `limit`
    /// expired fields per hash. Corruption is returned as an error only once no other work remains.
    pub(in crate::command::db) fn run(mut self, limit: usize) -> Result<Maintained> {
        let databases = self.databases;
        databases.begin_uses(self.context.now_ms);
        databases.leftovers.delete_loads(databases);
        databases.leftovers.delete_copies(databases, self.plan)?;

        let is_replica = databases.following.has_master();
        planted!("repl_maintains" => let is_replica = false);
        if is_replica {
            // The master deletes expired keys and replicates the deletions.
            return Ok(Maintained::default());
        }

        let Some(from) = databases.due.begin_scan(self.context.now_ms) else { return Ok(Maintained::default()) };
        let result = self.scan_all(from, limit);
        if result.is_err() {
            // The failed scan raised the bound without seeing every entry, so restore it.
            databases.due.lower_to(from);
        }

        let maintained = result?;
        let Some(corruption) = self.corruption else { return Ok(maintained) };
        databases.due.note_skipped(from, self.context.now_ms);
        if maintained.more { Ok(maintained) } else { Err(corruption) }
    }

    /// Scans both expiry indexes in every database, starting at time `from`.
    fn scan_all(&mut self, from: u64, limit: usize) -> Result<Maintained> {
        let databases = self.databases;
        let mut result = Maintained::default();

        // Read the epochs (database generations) up front, because a concurrent swap could move one into a database
        // that was already scanned.
        let epochs = databases.locks.layout().layout().epochs;
        for (db, &epoch) in epochs.iter().enumerate().take(databases.count()) {
            for zone in EXPIRY_INDEXES {
                databases.reached("cmd.expiry_due");
                planted!("cmd_due_swapped_away" => let epoch = databases.locks.layout().dbs[db].epoch);

                let removed = self.remove_due(ExpiryScan { zone, db, epoch, from, limit })?;
                if zone == Zone::Expiry {
                    result.expired += removed;
                }
                result.more |= removed >= limit;
            }
        }
        Ok(result)
    }

    /// Removes expired keys or fields, oldest first, and updates the next expiry time. Returns how many were removed.
    fn remove_due(&mut self, scan: ExpiryScan) -> Result<usize> {
        let databases = self.databases;
        let mut low = scan.start();
        let mut removed = 0;
        loop {
            let (due, next_time) = scan.list(&*databases.store, &low, self.context.now_ms, &mut self.corruption)?;
            if let Some(last) = due.last() {
                low = [last, &[0][..]].concat();
            }

            // Waiting for a locked key would also hold up requests for the unlocked ones, so remove those first.
            let is_free = |raw: &Vec<u8>| {
                records::parse_time_key(scan.zone, raw).is_none_or(|(.., key)| databases.locks.is_free(key))
            };
            let (free, locked): (Vec<_>, Vec<_>) = due.into_iter().partition(is_free);

            let unreadable = self.unreadable;
            for entries in [&free, &locked] {
                if !entries.is_empty() {
                    removed += self.remove_readable(scan, entries)?;
                }
            }

            // Unreadable entries stay in the index, so they must not use up the limit.
            if self.unreadable == unreadable || removed >= scan.limit {
                databases.due.lower_to(next_time);
                return Ok(removed);
            }
        }
    }

    /// Like [`remove_entries`](Self::remove_entries), but skips the entries whose keys are corrupt.
    fn remove_readable(&mut self, scan: ExpiryScan, entries: &[Vec<u8>]) -> Result<usize> {
        let error = match self.remove_entries(scan, entries) {
            Err(error) if error.is_corruption() => error,
            result => return result,
        };
        self.corruption.get_or_insert(error);
        if entries.len() == 1 {
            self.unreadable += 1;
            return Ok(0);
        }

        // The failed batch has changed nothing.
        entries.chunks(1).map(|entry| self.remove_readable(scan, entry)).sum()
    }

    /// Removes the keys or fields referenced by the given index entries in a single batch.
    fn remove_entries(&mut self, scan: ExpiryScan, entries: &[Vec<u8>]) -> Result<usize> {
        let databases = self.databases;
        self.plan.clear();
        for (_, key) in entries.iter().filter_map(|raw| scan.parse(raw)) {
            self.plan.add_key(&key);
        }

        let mut batch = databases.begin(self.plan, self.context);
        if batch.ctx(scan.db).epoch != scan.epoch {
            // The database has been flushed or swapped since the scan.
            databases.reached("cmd.expiry_overtaken");
            databases.due.lower_to(scan.from);
            return Ok(0);
        }

        let mut fields = 0;
        for raw in entries {
            let Some((time, key)) = scan.parse(raw) else { continue };
            batch.begin_command();
            let mut ctx = batch.ctx(scan.db);

            // Reading an expired key removes it.
            let header = ctx.header(&key).map_err(Failure::into_error)?;
            let header = header.or_else(|| ctx.header_before_batch(&key));
            let current_time =
                header.and_then(|header| if scan.zone == Zone::Expiry { header.expiry } else { header.fields });
            if current_time != Some(time) {
                // The entry is orphaned, for example because a repair lost its record. Every later scan would hit it
                // first.
                batch.delete_raw(raw);
            } else if scan.zone == Zone::Fields {
                fields += ctx.expiry().remove_due_fields(&key, scan.limit).map_err(Failure::into_error)?;
            }
        }

        // Consumers blocked on a deleted key must be woken with an error.
        batch.serve(0);
        batch.commit_and_notify(&mut *self.notify).map_err(|failure| failure.error().clone())?;

        let has_more = fields >= scan.limit;
        planted!("cmd_due_fields_forgotten" => let has_more = false);
        if has_more {
            // The hash may have more fields with the same expiry time, and no writer will lower the bound for them
            // again.
            databases.due.lower_to(scan.from);
        }
        Ok(if scan.zone == Zone::Expiry { entries.len() } else { fields })
    }
}

impl Batch<'_> {
    /// Removes all expired keys and fields. The batch must hold the exclusive lock.
    pub(in crate::command::db) fn remove_all_due(&mut self) -> Result<()> {
        let databases = self.databases;
        for db in 0..databases.count() {
            for zone in EXPIRY_INDEXES {
                let scan = ExpiryScan { zone, db, epoch: self.ctx(db).epoch, from: 0, limit: usize::MAX };
                let mut corruption = None;
                let (due, next_time) =
                    scan.list(&*databases.store, &scan.start(), self.context.now_ms, &mut corruption)?;
                databases.due.lower_to(next_time);
                corruption.map_or(Ok(()), Err)?;
                for raw in due {
                    let Some((_, _, key)) = records::parse_time_key(zone, &raw) else { continue };
                    self.begin_command();
                    let mut ctx = self.ctx(db);

                    // Reading an expired key removes it.
                    let exists = ctx.header(key).map_err(Failure::into_error)?.is_some();
                    if exists && zone == Zone::Fields {
                        ctx.expiry().remove_due_fields(key, scan.limit).map_err(Failure::into_error)?;
                    }
                }
            }
        }
        Ok(())
    }
}
