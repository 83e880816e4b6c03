//! [`Counts`]: persistent key counts, striped so that batches that create keys do not contend.
//!
//! A batch locks any free stripe, applies its deltas and writes the result with its data. A database's size is the sum
//! over all stripes, and an individual stripe may be negative.
//!
//! **Invariant:** a batch holds its stripe during its write, so the store gets each stripe's values in order.
//! **Tripped by** `cmd_count_outside_stripe`.

use crate::command::db::batch::changed_records::Delta;
use crate::command::db::{damaged, format};
use crate::command::store::{Position, Store};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::{Mutex, MutexGuard};

/// The most stripes that the format allows. Stripes beyond `STRIPES_USED` keep their stored values.
const STRIPES_MAX: u16 = 4096;
const STRIPES_USED: usize = 256;
const _: () = assert!(STRIPES_USED <= STRIPES_MAX as usize);

/// The stored counts for all epochs (database generations), paired with their stripe numbers.
pub(in crate::command::db) type StoredCounts = Vec<(u16, Delta)>;

/// Striped key counts for each epoch.
pub(in crate::command::db) struct Counts(Vec<Mutex<Vec<Delta>>>);

/// A locked stripe.
pub(in crate::command::db) struct Stripe<'c> {
    pub(in crate::command::db) number: u16,
    counts: MutexGuard<'c, Vec<Delta>>,
}

fn by_stripe(stored: StoredCounts) -> Vec<Vec<Delta>> {
    let mut stripes = vec![Vec::new(); STRIPES_USED];
    for (number, count) in stored {
        if let Some(stripe) = stripes.get_mut(usize::from(number)) {
            stripe.push(count);
        }
    }
    stripes
}

impl Counts {
    pub(in crate::command::db) fn new(stored: StoredCounts) -> Counts {
        Counts(by_stripe(stored).into_iter().map(Mutex::new).collect())
    }

    /// Replaces all counts. Must not be called while a batch is running.
    pub(in crate::command::db) fn replace(&self, stored: StoredCounts) {
        for (stripe, counts) in self.0.iter().zip(by_stripe(stored)) {
            *stripe.lock() = counts;
        }
    }

    /// Locks the first free stripe, starting at `hint`. If none is free, waits for the hinted stripe.
    pub(in crate::command::db) fn take(&self, hint: u32) -> Stripe<'_> {
        let first = hint as usize % STRIPES_USED;
        for number in (first..STRIPES_USED).chain(0..first) {
            if let Some(counts) = self.0[number].try_lock() {
                return Stripe { number: number as u16, counts };
            }
        }
        Stripe { number: first as u16, counts: self.0[first].lock() }
    }
}

impl Stripe<'_> {
    /// Applies `deltas`, adds the new counts to `writes` and calls `write`. The in-memory counts are updated, and dead
    /// epochs dropped, only if that succeeds.
    pub(in crate::command::db) fn write(
        mut self,
        deltas: &[Delta],
        is_live: impl Fn(u32) -> bool,
        writes: &mut WriteBatch,
        write: impl FnOnce(&mut WriteBatch) -> Result<Position>,
    ) -> Result<Position> {
        let mut updated: Vec<Delta> = self.counts.iter().copied().filter(|count| is_live(count.epoch)).collect();
        for delta in deltas {
            let sum = delta.add_to(&mut updated);
            writes.put(format::count_key(delta.epoch, self.number), format::encode_counts((sum.keys, sum.expires)));
        }

        let position = write(writes)?;
        *self.counts = updated;
        Ok(position)
    }
}

/// Reads each database's key count and expiring key count from a store, without opening the databases.
pub fn stored_sizes(store: &dyn Store) -> Result<Vec<(u64, u64)>> {
    let layout = store.get(format::LAYOUT_KEY)?.and_then(|bytes| format::Layout::decode(&bytes)).unwrap_or_default();
    layout.epochs.iter().map(|epoch| read_counts(store, *epoch, &mut Vec::new())).collect()
}

/// Appends an epoch's per-stripe counts to `stored`, and returns the total numbers of keys and expiring keys.
pub(in crate::command::db) fn read_counts(
    store: &dyn Store,
    epoch: u32,
    stored: &mut StoredCounts,
) -> Result<(u64, u64)> {
    let (low, high) = format::count_range(epoch);
    let mut walk = store.walk(&low, &high, false)?;
    let mut total_keys = 0;
    let mut total_expires = 0;
    while let Some(key) = walk.key() {
        let (keys, expires) = format::decode_counts(walk.value()?).ok_or_else(|| damaged("malformed key counters"))?;
        if let Some(stripe) = format::stripe_of(key) {
            if stripe >= STRIPES_MAX {
                return Err(damaged("malformed key counters"));
            }
            stored.push((stripe, Delta { epoch, keys, expires }));
        }

        total_keys += keys;
        total_expires += expires;
        walk.next()?;
    }

    match (u64::try_from(total_keys), u64::try_from(total_expires)) {
        (Ok(keys), Ok(expires)) if expires <= keys => Ok((keys, expires)),
        _ => Err(damaged("negative or inconsistent key counters")),
    }
}
