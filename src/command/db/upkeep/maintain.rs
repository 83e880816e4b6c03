//! [`ExpiryRound`]: active expiry, which removes expired keys and hash fields in the background.
//!
//! The server calls [`Databases::remove_expired`] from its timer. Each call does a bounded amount of work and locks
//! keys like a session. Correctness does not depend on it, because readers never see expired keys. A scan runs only
//! when something may have expired, and starts at the earliest possible expiry time to skip the tombstones left by
//! earlier scans.

use super::next_expiry::NextExpiry;
use crate::base::Result;
use crate::command::Failure;
use crate::command::db::{Batch, Context, Databases, Plan, records};
use crate::command::model::format::Zone;
use crate::command::store::Store;
use crate::env::Env;
use crate::planted;

/// The expiry indexes for keys and for hash fields.
const TIME_ZONES: [Zone; 2] = [Zone::Expiry, Zone::Fields];

/// The result of one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Maintained {
    /// Expired keys that were removed.
    pub expired: usize,
    /// Whether the call stopped at its limit.
    pub more: bool,
}

/// A search for expired data in one database.
#[derive(Clone, Copy)]
struct DueScan {
    /// [`Zone::Expiry`] for keys, [`Zone::Fields`] for hashes with expired fields.
    zone: Zone,
    db: usize,
    epoch: u32,
    /// The earliest expiry time possible.
    from: u64,
    limit: usize,
}

impl DueScan {
    /// Lists the entries that have expired at `now_ms`, and reports to `next` when the following one will.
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

    /// Returns the time and the key of an entry.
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

    /// Deletes [leftovers](super::leftovers), and removes up to `limit` expired keys of each database, and as many
    /// fields of a hash.
    pub(in crate::command::db) fn run(mut self, limit: usize) -> Result<Maintained> {
        let databases = self.databases;
        databases.begin_uses(self.context.now_ms);
        databases.leftovers.delete_loads(databases);
        databases.leftovers.delete_copies(databases, self.plan)?;

        let follows = databases.following.has_master();
        planted!(databases, "repl_maintains" => let follows = false);
        if follows {
            // The master deletes expired keys and replicates the deletions.
            return Ok(Maintained::default());
        }

        let Some(from) = databases.due.begin_scan(self.context.now_ms) else { return Ok(Maintained::default()) };
        let done = self.search_all(from, limit);
        if done.is_err() {
            // The failed scan raised the bound without seeing every entry, so restore it.
            databases.due.lower_to(from);
        }
        done
    }

    /// Searches both indexes of each database, from the time `from` on.
    fn search_all(&mut self, from: u64, limit: usize) -> Result<Maintained> {
        let databases = self.databases;
        let mut done = Maintained::default();

        // The epochs are read once, because a swap may move one to a database that was searched already.
        let epochs = databases.locks.layout().layout().epochs;
        for (db, &epoch) in epochs.iter().enumerate().take(databases.count()) {
            for zone in TIME_ZONES {
                databases.reached("cmd.expiry_due");
                planted!(databases, "cmd_due_swapped_away" => let epoch = databases.locks.layout().dbs[db].epoch);

                let removed = self.remove_due(DueScan { zone, db, epoch, from, limit })?;
                if zone == Zone::Expiry {
                    done.expired += removed;
                }
                done.more |= removed >= limit;
            }
        }
        Ok(done)
    }

    /// Removes expired data, the earliest first, and reports when more will expire. Returns the number of keys or
    /// fields.
    fn remove_due(&mut self, scan: DueScan) -> Result<usize> {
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
                removed += self.remove_listed(scan, entries)?;
            }
        }
        Ok(removed)
    }

    /// Removes the data of some entries of the index, in one batch.
    fn remove_listed(&mut self, scan: DueScan, entries: &[Vec<u8>]) -> Result<usize> {
        let databases = self.databases;
        self.plan.clear();
        for (_, key) in entries.iter().filter_map(|raw| scan.parse(raw)) {
            self.plan.add_key(&key);
        }

        let mut batch = databases.begin(self.plan, self.context);
        if batch.ctx(scan.db).epoch != scan.epoch {
            // The database was flushed or swapped since the search.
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

        // A consumer blocked on the key gets an error when the key is gone.
        batch.serve(0);
        batch.commit_and_notify(&mut *self.notify).map_err(|failure| failure.error().clone())?;

        let has_more = fields >= scan.limit;
        planted!(databases, "cmd_due_fields_forgotten" => let has_more = false);
        if has_more {
            // More fields of the hash may have the same time, and no writer reports them again.
            databases.due.lower_to(scan.from);
        }
        Ok(if scan.zone == Zone::Expiry { entries.len() } else { fields })
    }
}

impl<E: Env> Batch<'_, E> {
    /// Removes everything that has expired. The batch has the exclusive lock.
    pub(in crate::command::db) fn remove_all_due(&mut self) -> Result<()> {
        let databases = self.databases;
        for db in 0..databases.count() {
            for zone in TIME_ZONES {
                let scan = DueScan { zone, db, epoch: self.ctx(db).epoch, from: 0, limit: usize::MAX };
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
