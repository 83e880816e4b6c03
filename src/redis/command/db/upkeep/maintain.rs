//! [`ExpiryRound`]: active expiry, which removes expired keys and hash fields in the background.
//!
//! The server calls [`Databases::remove_expired`] from its timer. Each call (a *round*) does a bounded amount of work
//! and locks keys like a session. Correctness does not depend on it, because readers never see expired keys. A scan
//! runs only when something may have expired, and starts at the earliest possible expiry time to skip the tombstones
//! left by earlier scans.

use super::next_expiry::NextExpiry;
use crate::base::Result;
use crate::command::Failure;
use crate::command::db::{Batch, Context, Databases, Plan, records};
use crate::command::model::format::Zone;
use crate::command::store::Store;
use crate::env::Env;
use crate::planted;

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
    /// Returns up to `limit` entries that expired by `now_ms`, and lowers `next` to the first remaining entry's time.
    fn list(self, store: &dyn Store, next: &NextExpiry, now_ms: u64) -> Result<Vec<Vec<u8>>> {
        let mut low = Vec::new();
        records::put_time_key(&mut low, self.zone, self.epoch, self.from, 0, b"");
        let (_, high) = records::epoch_range(self.zone, self.epoch);

        let mut due = Vec::new();
        let mut walk = store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let time = records::parse_time_key(self.zone, raw).map_or(0, |(time, _, _)| time);
            if time > now_ms || due.len() == self.limit {
                next.lower_to(time);
                break;
            }
            due.push(raw.to_vec());
            walk.next()?;
        }
        Ok(due)
    }

    /// Decodes an index entry into its expiry time and key.
    fn parse(self, raw: &[u8]) -> Option<(u64, Vec<u8>)> {
        let (time, _, key) = records::parse_time_key(self.zone, raw)?;
        Some((time, key.to_vec()))
    }
}

/// One bounded round of active expiry.
pub(in crate::command::db) struct ExpiryRound<'r, E: Env> {
    databases: &'r Databases<E>,
    plan: &'r mut Plan,
    context: Context,
    /// Called after each batch commits, while its locks are still held.
    notify: &'r mut dyn FnMut(&Plan),
}

impl<'r, E: Env> ExpiryRound<'r, E> {
    pub(in crate::command::db) fn new(
        databases: &'r Databases<E>,
        plan: &'r mut Plan,
        context: Context,
        notify: &'r mut dyn FnMut(&Plan),
    ) -> Self {
        ExpiryRound { databases, plan, context, notify }
    }

    /// Deletes [leftovers](super::leftovers), then removes up to `limit` expired keys per database and up to `limit`
    /// expired fields per hash.
    pub(in crate::command::db) fn run(mut self, limit: usize) -> Result<Maintained> {
        let databases = self.databases;
        databases.begin_uses(self.context.now_ms);
        databases.leftovers.delete_loads(databases);
        databases.leftovers.delete_copies(databases, self.plan)?;

        let is_replica = databases.following.has_master();
        planted!(databases, "repl_maintains" => let is_replica = false);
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
        result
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
                planted!(databases, "cmd_due_swapped_away" => let epoch = databases.locks.layout().dbs[db].epoch);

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
        let due = scan.list(&*databases.store, &databases.due, self.context.now_ms)?;

        // Waiting for a locked key would also hold up requests for the unlocked ones, so remove those first.
        let is_free = |raw: &Vec<u8>| {
            records::parse_time_key(scan.zone, raw).is_none_or(|(.., key)| databases.locks.is_free(key))
        };
        let (free, locked): (Vec<_>, Vec<_>) = due.into_iter().partition(is_free);

        let mut removed = 0;
        for entries in [&free, &locked] {
            if !entries.is_empty() {
                removed += self.remove_entries(scan, entries)?;
            }
        }
        Ok(removed)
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
                fields += ctx.remove_due_fields(&key, scan.limit).map_err(Failure::into_error)?;
            }
        }

        // Consumers blocked on a deleted key must be woken with an error.
        batch.serve(0);
        batch.commit_and_notify(&mut *self.notify).map_err(|failure| failure.error().clone())?;

        let has_more = fields >= scan.limit;
        planted!(databases, "cmd_due_fields_forgotten" => let has_more = false);
        if has_more {
            // The hash may have more fields with the same expiry time, and no writer will lower the bound for them
            // again.
            databases.due.lower_to(scan.from);
        }
        Ok(if scan.zone == Zone::Expiry { entries.len() } else { fields })
    }
}

impl<E: Env> Batch<'_, E> {
    /// Removes all expired keys and fields. The batch must hold the exclusive lock.
    pub(in crate::command::db) fn remove_all_due(&mut self) -> Result<()> {
        let databases = self.databases;
        for db in 0..databases.count() {
            for zone in EXPIRY_INDEXES {
                let scan = ExpiryScan { zone, db, epoch: self.ctx(db).epoch, from: 0, limit: usize::MAX };
                for raw in scan.list(&*databases.store, &databases.due, self.context.now_ms)? {
                    let Some((_, _, key)) = records::parse_time_key(zone, &raw) else { continue };
                    self.begin_command();
                    let mut ctx = self.ctx(db);

                    // Reading an expired key removes it.
                    let exists = ctx.header(key).map_err(Failure::into_error)?.is_some();
                    if exists && zone == Zone::Fields {
                        ctx.remove_due_fields(key, scan.limit).map_err(Failure::into_error)?;
                    }
                }
            }
        }
        Ok(())
    }
}
