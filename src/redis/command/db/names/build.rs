//! Creates, fills and removes the name index. One background thread at a time may do so, while commands run.
//!
//! The build visits the records in store order. Each step lists a few keys, locks them so that they cannot be removed,
//! and writes entries for those that still exist. Its progress follows them into the log, so the build resumes after a
//! crash.

use super::{BuildPoint, NameIndexState, RecordKeys, delete_all, is_stored, put_progress};
use crate::command::Failure;
use crate::command::db::batch::keys::{record_range, scan_end};
use crate::command::db::features::Feature;
use crate::command::db::format::put_name_key;
use crate::command::db::{Databases, Plan, damaged};
use crate::command::model::format::{POSITION_END, RECORD_PREFIX_BYTES, key_hash, parse_record_key};
use crate::command::store::Store;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::hooks;

/// Limits on one step, during which writes to its keys wait.
const STEP_KEYS_MAX: u64 = 256;
const STEP_BYTES_MAX: usize = 64 << 10;

impl Databases {
    pub fn name_index_state(&self) -> NameIndexState {
        self.names.state()
    }

    /// Estimates the percentage of keys that the build has passed.
    pub fn name_index_percent(&self) -> u64 {
        let point = match self.names.state() {
            NameIndexState::Off | NameIndexState::Invalid => return 0,
            NameIndexState::Ready => return 100,
            NameIndexState::Building(point) => point,
        };

        let mut keys = 0;
        let mut weighted = 0;
        for db in self.sizes.lock().iter() {
            let count = db.counts().0;
            keys += count;
            weighted += match db.epoch.cmp(&point.epoch) {
                std::cmp::Ordering::Less => count * 100,
                std::cmp::Ordering::Equal => count * (point.position * 100 / POSITION_END),
                std::cmp::Ordering::Greater => 0,
            };
        }
        (weighted / keys.max(1)).min(99)
    }

    /// Creates an empty index for [`build_name_index`](Self::build_name_index) to fill. The caller must have checked
    /// that the store is not part of a cluster, and that `compatible-with` allows the index.
    pub fn create_name_index(&self) -> Result<()> {
        self.store.require(Feature::NAME_INDEX.need())?;

        // A repair may have lost an earlier index's state but not its entries. Look first, because a range tombstone
        // slows down reads until it is compacted away.
        let mut writes = WriteBatch::new();
        if is_stored(&*self.store)? {
            delete_all(&mut writes);
        }
        put_progress(&mut writes, BuildPoint::START);
        self.switch_name_index(&mut writes, NameIndexState::Building(BuildPoint::START))
    }

    /// Deletes the index, after which releases that lack it can open the store again. The caller must sync.
    pub fn remove_name_index(&self) -> Result<()> {
        let mut writes = WriteBatch::new();
        delete_all(&mut writes);
        self.switch_name_index(&mut writes, NameIndexState::Off)
    }

    /// Stops using and maintaining the index. This is not stored, so the caller must repeat it after every restart
    /// until the index is removed.
    pub fn invalidate_name_index(&self) {
        let _exclusive_lock = self.locks.lock_exclusive();
        self.names.set_state(NameIndexState::Invalid);
    }

    /// Frees the memory of abandoned scans.
    pub fn forget_idle_scans(&self, now_ms: u64) {
        self.names.filters.remove_idle(now_ms);
    }

    fn switch_name_index(&self, writes: &mut WriteBatch, state: NameIndexState) -> Result<()> {
        let _exclusive_lock = self.locks.lock_exclusive();
        self.store.write(writes)?;
        self.names.set_state(state);
        Ok(())
    }

    /// Runs one step of the build, if there is one in progress.
    pub fn build_name_index(&self) -> Result<()> {
        let layout = self.locks.layout();
        let NameIndexState::Building(point) = self.names.state() else { return Ok(()) };
        let remaining = layout.dbs.iter().filter(|db| db.epoch >= point.epoch && db.counts().0 > 0);
        let Some(epoch) = remaining.map(|db| db.epoch).min() else { return self.store_progress(BuildPoint::END) };
        drop(layout);

        let (keys, next) = list_step(&*self.store, point.max(BuildPoint { epoch, position: 0 }))?;

        // Waiting for a locked key would also hold up requests for the others, so take each of those by itself.
        let (free, locked): (Vec<_>, Vec<_>) =
            keys.iter().map(|(_, raw)| raw).partition(|raw| self.locks.is_free(&raw[RECORD_PREFIX_BYTES..]));
        let mut plan = Plan::new();
        for group in std::iter::once(&free[..]).chain(locked.chunks(1)) {
            plan.clear_for_shared_reads();
            plan.locks.read.extend(group.iter().map(|raw| key_hash(&raw[RECORD_PREFIX_BYTES..])));
            let _locked = self.locks.lock(&mut plan);
            put_existing(&*self.store, epoch, group)?;
        }

        // If the epoch is gone, a load may have restarted the build.
        let layout = self.locks.layout();
        if layout.of_epoch(epoch).is_some() { self.store_progress(next) } else { Ok(()) }
    }

    /// The caller must hold the layout lock.
    fn store_progress(&self, point: BuildPoint) -> Result<()> {
        let mut writes = WriteBatch::new();
        put_progress(&mut writes, point);
        self.store.write(&mut writes)?;
        self.names.set_state(NameIndexState::at(point));
        Ok(())
    }
}

/// Lists the records of the step that starts at `from`, and returns where the next one starts.
fn list_step(store: &dyn Store, from: BuildPoint) -> Result<(RecordKeys, BuildPoint)> {
    let epoch = from.epoch;
    let keys_max = hooks::limit("cmd.name_step_keys", STEP_KEYS_MAX);
    let mut end = scan_end(store, epoch, from.position..POSITION_END, keys_max as i64).map_err(Failure::into_error)?;

    let (low, high) = record_range(epoch, &(from.position..end.unwrap_or(POSITION_END)));
    let mut walk = store.walk(&low, &high, false)?;
    let mut keys = RecordKeys::default();
    let mut last = from.position;
    while let Some(raw) = walk.key() {
        let (position, name) = parse_record_key(raw).ok_or_else(|| damaged("malformed record key"))?;
        if (keys.len() as u64 >= keys_max || keys.bytes() >= STEP_BYTES_MAX) && position != last {
            end = Some(position);
            break;
        }
        keys.push(epoch, position, name);
        last = position;
        walk.next()?;
    }

    let next_epoch = BuildPoint { epoch: epoch + 1, position: 0 };
    Ok((keys, end.map_or(next_epoch, |position| BuildPoint { epoch, position })))
}

/// Writes an entry for each of the sorted and locked `record_keys` that still exists.
fn put_existing(store: &dyn Store, epoch: u32, record_keys: &[&[u8]]) -> Result<()> {
    let (Some(first), Some(last)) = (record_keys.first(), record_keys.last()) else { return Ok(()) };
    let mut walk = store.walk(first, &[last, &[0][..]].concat(), false)?;
    let mut writes = WriteBatch::new();
    let mut entry = Vec::new();
    for &raw in record_keys {
        while walk.key().is_some_and(|stored| stored < raw) {
            walk.next()?;
        }
        if walk.key() == Some(raw) {
            entry.clear();
            put_name_key(&mut entry, epoch, &raw[RECORD_PREFIX_BYTES..]);
            writes.put(&entry, b"");
        }
    }
    drop(walk);

    if !writes.is_empty() {
        store.write(&mut writes)?;
    }
    Ok(())
}
