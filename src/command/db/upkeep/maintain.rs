//! Removes expired keys and expired fields of hashes in the background.
//!
//! The server calls [`Databases::remove_expired`] from its timer. Each call does a bounded amount of work, and locks keys as a session does. It
//! is not needed for correctness, since readers never see expired keys. A search begins at the earliest expiry time possible, which skips
//! the tombstones of earlier removals. It runs only when something may have expired.

use crate::base::Result;
use crate::command::Failure;
use crate::command::db::{Batch, Context, Databases, Plan, records};
use crate::command::model::format::Zone;
use crate::env::Env;
use crate::planted;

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

impl<E: Env> Databases<E> {
    /// Removes up to `limit` expired keys of each database, and up to `limit` expired fields from each of as many hashes. Calls `notify`
    /// for each batch, under its locks. It also deletes the data of an unfinished load, if the store has refused that before, and that of unfinished copies.
    ///
    /// # Errors
    /// The store fails. Earlier removals are kept.
    pub fn remove_expired(
        &self,
        plan: &mut Plan,
        context: Context,
        limit: usize,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<Maintained> {
        let mut done = Maintained::default();
        self.begin_uses(context.now_ms);
        self.delete_leftovers();
        self.delete_abandoned_copies(plan)?;
        let follows = self.follows();
        planted!(self, "repl_maintains" => let follows = false);
        if follows {
            // The master removes expired keys, and its stream says so.
            return Ok(done);
        }

        let Some(from) = self.due.begin_look(context.now_ms) else { return Ok(done) };
        // The epochs are read once, because a swap may move one to a database that was searched already.
        let epochs = self.state.read().layout().epochs;
        for (db, zone) in (0..self.count()).flat_map(|db| [(db, Zone::Expiry), (db, Zone::Fields)]) {
            self.reached("cmd.expiry_due");
            let epoch = epochs[db];
            planted!(self, "cmd_due_swapped_away" => let epoch = self.state.read().dbs[db].epoch);
            match self.remove_due(plan, context, DueScan { zone, db, epoch, from, limit }, notify) {
                Ok(removed) => {
                    done.expired += if zone == Zone::Expiry { removed } else { 0 };
                    done.more |= removed >= limit;
                }
                Err(error) => {
                    self.due.sooner(from);
                    return Err(error);
                }
            }
        }
        Ok(done)
    }

    /// Returns false if no key or field has expired at `now_ms`. Never waits.
    #[doc(hidden)]
    pub fn may_have_expired(&self, now_ms: u64) -> bool {
        self.due.has_come(now_ms)
    }

    /// Removes everything that has expired, in a batch with the exclusive lock.
    pub(in crate::command::db) fn remove_all_due(&self, batch: &mut Batch<'_, E>) -> Result<()> {
        let now_ms = batch.context.now_ms;
        let limit = usize::MAX;
        for (db, zone) in (0..self.count()).flat_map(|db| [(db, Zone::Expiry), (db, Zone::Fields)]) {
            let look = DueScan { zone, db, epoch: batch.ctx(db).epoch, from: 0, limit };
            for raw in self.list_due(now_ms, look)? {
                let Some((_, _, key)) = records::parse_time_key(zone, &raw) else { continue };
                batch.begin_command();
                let mut ctx = batch.ctx(db);
                // Reading an expired key removes it.
                let exists = ctx.header(key).map_err(Failure::into_error)?.is_some();
                if exists && zone == Zone::Fields {
                    ctx.remove_due_fields(key, limit).map_err(Failure::into_error)?;
                }
            }
        }
        Ok(())
    }

    /// Removes expired data, the earliest first, and reports when more will expire. Returns the number of keys or fields.
    fn remove_due(
        &self,
        plan: &mut Plan,
        context: Context,
        look: DueScan,
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<usize> {
        // A waiter keeps its free keys from later requests, so remove those first.
        let is_free = |raw: &Vec<u8>| records::parse_time_key(look.zone, raw).is_none_or(|(.., key)| self.is_free(key));
        let (free, locked): (Vec<_>, Vec<_>) = self.list_due(context.now_ms, look)?.into_iter().partition(is_free);
        [free, locked]
            .iter()
            .filter(|due| !due.is_empty())
            .map(|due| self.remove_listed(plan, context, look, due, notify))
            .sum()
    }

    /// Removes the data of some entries of the index, in one batch.
    fn remove_listed(
        &self,
        plan: &mut Plan,
        context: Context,
        look: DueScan,
        due: &[Vec<u8>],
        notify: &mut dyn FnMut(&Plan),
    ) -> Result<usize> {
        let listed = |raw: &'_ [u8]| records::parse_time_key(look.zone, raw).map(|(time, _, key)| (time, key.to_vec()));
        plan.clear();
        for (_, key) in due.iter().filter_map(|raw| listed(raw)) {
            plan.add_key(&key);
        }

        let mut batch = self.begin(plan, context);
        if batch.ctx(look.db).epoch != look.epoch {
            // The database was flushed or swapped since the search.
            self.reached("cmd.expiry_overtaken");
            self.due.sooner(look.from);
            return Ok(0);
        }

        let mut fields = 0;
        for raw in due {
            let Some((time, key)) = listed(raw) else { continue };
            batch.begin_command();
            let mut ctx = batch.ctx(look.db);
            // Reading an expired key removes it.
            let header = ctx.header(&key).map_err(Failure::into_error)?;
            let kept = header.and_then(|header| if look.zone == Zone::Expiry { header.expiry } else { header.fields });
            if kept.is_some() && kept != Some(time) {
                // The key has another expiry since the search, or the index entry has no record.
                batch.delete_raw(raw);
            } else if look.zone == Zone::Fields {
                fields += ctx.remove_due_fields(&key, look.limit).map_err(Failure::into_error)?;
            }
        }

        // A consumer blocked on the key gets an error when the key is gone.
        batch.serve(0);
        batch.commit_and_notify(notify).map_err(|failure| failure.error().clone())?;
        let has_more = fields >= look.limit;
        planted!(self, "cmd_due_fields_forgotten" => let has_more = false);
        if has_more {
            // More fields of the hash may have the same time, and no writer reports them again.
            self.due.sooner(look.from);
        }
        Ok(if look.zone == Zone::Expiry { due.len() } else { fields })
    }

    /// Lists the expired entries, and records when the next one will expire.
    fn list_due(&self, now_ms: u64, look: DueScan) -> Result<Vec<Vec<u8>>> {
        let mut low = Vec::new();
        records::put_time_key(&mut low, look.zone, look.epoch, look.from, 0, b"");
        let (_, high) = records::epoch_range(look.zone, look.epoch);
        let mut due = Vec::new();
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(raw) = walk.key() {
            let time = records::parse_time_key(look.zone, raw).map_or(0, |(time, _, _)| time);
            if time > now_ms || due.len() == look.limit {
                self.due.sooner(time);
                break;
            }
            due.push(raw.to_vec());
            walk.next()?;
        }
        Ok(due)
    }
}
