//! [`DatabaseSnapshot`]: a snapshot of all databases, which can be read while others write.
//!
//! The snapshot holds no locks. Each key is read through its own [`Ctx`], so typed handles work as they do in commands.
//! Any changes, such as removing expired fields, are discarded before the next key.

use super::stream_records::stream_state;
use crate::command::Outcome;
use crate::command::db::batch::overlay::BatchOverlay;
use crate::command::db::batch::services::BatchServices;
use crate::command::db::format::{LAYOUT_KEY, Layout, decode_library, function_keys};
use crate::command::db::upkeep::collection_cache::Companion;
use crate::command::db::upkeep::last_use::LastUses;
use crate::command::db::{Context, Ctx, Databases, Db, State, damaged, read_counts, records};
use crate::command::model::eviction::Uses;
use crate::command::model::format::Zone;
use crate::command::model::limits::Limits;
use crate::command::store::{EngineSlice, Store};
use crate::psync::{History, StreamPosition};
use aidb_engine::base::Result;
use aidb_engine::base::export_guard::ExportGuard;
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The first collection number for a snapshot reader's temporary data, halfway through the 48-bit range.
const FIRST_UNWRITTEN_NUMBER: u64 = 1 << 47;
/// A walk keeps the files that compaction replaces, which in a full cache soon doubles the disk usage. It is therefore
/// reopened after this many keys.
const KEYS_PER_WALK: u64 = 512;

/// A snapshot of all databases that can be read concurrently with writes.
pub struct DatabaseSnapshot {
    store: Arc<dyn Store>,
    state: State,
    now_ms: u64,
    /// Decodes key access metadata, if the eviction policy uses it.
    uses: Option<Uses>,
    /// Limits the disk space of files that are written from this snapshot.
    pub(in crate::command) export_guard: ExportGuard,
}

/// A callback that receives a key and a context for reading it.
pub type VisitKeyOf<'v> = dyn FnMut(&mut Ctx<'_>, &[u8]) -> Outcome + 'v;

/// Batch services for snapshot readers, whose changes never reach the store.
pub(in crate::command::db) struct SnapshotServices {
    next_number: AtomicU64,
    limits: Limits,
}

impl Default for SnapshotServices {
    fn default() -> SnapshotServices {
        SnapshotServices { next_number: AtomicU64::new(FIRST_UNWRITTEN_NUMBER), limits: Limits::default() }
    }
}

impl BatchServices for SnapshotServices {
    fn new_number(&self) -> Result<u64> {
        Ok(self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    fn take_companion(&self, _: u64) -> Option<Box<dyn Companion>> {
        None
    }

    fn attached(&self) -> Option<&(dyn Any + Send + Sync)> {
        None
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn last_uses(&self) -> Option<&LastUses> {
        None
    }

    fn keeps_writes(&self) -> bool {
        false
    }
}

impl DatabaseSnapshot {
    /// Takes a snapshot of `databases`. The caller must hold the layout lock that guards `state`.
    pub(in crate::command::db) fn take(databases: &Databases, state: &State, now_ms: u64) -> Result<DatabaseSnapshot> {
        let uses = databases.evictor.saved_uses(now_ms);

        // A replicated key exists until the stream deletes it, so the snapshot must include expired keys.
        let keeps_expired = databases.propagator.stream().is_on() || databases.following.has_master();
        let now_ms = if keeps_expired { 0 } else { now_ms };

        let store = databases.store.freeze()?;
        let dbs = state.dbs.iter().map(|db| Arc::new(Db::new(db.epoch, db.counts()))).collect();
        Ok(DatabaseSnapshot {
            store,
            state: State { dbs, next_epoch: state.next_epoch },
            now_ms,
            uses,
            export_guard: databases.export_guard(),
        })
    }

    /// Reads the databases in `store`. The caller must have checked that its format features are supported.
    pub(in crate::command) fn read(store: Arc<dyn Store>, now_ms: u64) -> Result<DatabaseSnapshot> {
        let layout = match store.get(LAYOUT_KEY)? {
            Some(bytes) => Layout::decode(&bytes).ok_or_else(|| damaged("malformed database layout"))?,
            None => Layout { next_epoch: 1, epochs: vec![0] },
        };

        let mut dbs = Vec::new();
        for &epoch in &layout.epochs {
            let counts = read_counts(&*store, epoch, &mut Vec::new())?;
            dbs.push(Arc::new(Db::new(epoch, counts)));
        }
        Ok(DatabaseSnapshot {
            store,
            state: State { dbs, next_epoch: layout.next_epoch },
            now_ms,
            uses: None,
            export_guard: ExportGuard::default(),
        })
    }

    /// Returns the snapshot's location, if all its data is in an engine.
    pub(crate) fn slice(&self) -> Option<EngineSlice> {
        self.store.slice()
    }

    /// Returns the approximate number of keys, and of keys with an expiry, for each database.
    pub fn sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        self.state.dbs.iter().map(|db| db.counts())
    }

    /// Returns the snapshot's replication position and history, or `None` if it is not part of a stream.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn stream_state(&self) -> Result<Option<(StreamPosition, History)>> {
        stream_state(&*self.store)
    }

    /// Returns whether any hash field has an expiry.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn expires_fields(&self) -> Result<bool> {
        for db in &self.state.dbs {
            let (low, high) = records::epoch_range(Zone::Fields, db.epoch);
            if self.store.walk(&low, &high, false)?.key().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the source code of all function libraries.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn libraries(&self) -> Result<Vec<Vec<u8>>> {
        let mut sources = Vec::new();
        self.visit_libraries(&mut |text| {
            sources.push(text.to_vec());
            Ok(())
        })?;
        Ok(sources)
    }

    /// Like [`libraries`](Self::libraries), without holding them all in memory.
    pub(in crate::command) fn visit_libraries(&self, visit: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let (low, high) = function_keys();
        let mut walk = self.store.walk(&low, &high, false)?;
        while walk.key().is_some() {
            let text = decode_library(walk.value()?).ok_or_else(|| damaged("unknown function library encoding"))?;
            visit(text)?;
            walk.next()?;
        }
        Ok(())
    }

    /// Visits one key of database `db`, which need not exist.
    pub fn look(&self, db: usize, key: &[u8], visit: &mut VisitKeyOf<'_>) -> Outcome {
        self.look_with(&mut BatchOverlay::default(), db, key, visit)
    }

    fn look_with(&self, work: &mut BatchOverlay, db: usize, key: &[u8], visit: &mut VisitKeyOf<'_>) -> Outcome {
        work.reset();

        let services = SnapshotServices::default();
        let context = Context { now_ms: self.now_ms, seed: 0 };
        let mut ctx = Ctx::unlocked(&*self.store, &services, &self.state, work, context, db);
        ctx.command = "save";
        ctx.uses = self.uses;
        visit(&mut ctx, key)
    }

    /// Visits the keys of database `db`.
    ///
    /// # Errors
    /// The store or `visit` fails.
    pub fn visit(&self, db: usize, visit: &mut VisitKeyOf<'_>) -> Outcome {
        let epoch = self.state.dbs[db].epoch;
        let mut work = BatchOverlay::default();
        let (low, high) = records::epoch_range(Zone::Record, epoch);
        let mut walk = self.store.walk(&low, &high, false)?;
        let keys_max = if self.store.slice().is_some() { KEYS_PER_WALK } else { u64::MAX };
        let mut keys = 0;
        while let Some(raw) = walk.key() {
            if keys == keys_max {
                walk = self.store.walk(raw, &high, false)?;
                keys = 0;
                continue;
            }

            keys += 1;
            let (_, key) = records::parse_record_key(raw).ok_or_else(|| damaged("unknown store key"))?;
            self.look_with(&mut work, db, key, visit)?;
            walk.next()?;
        }
        Ok(())
    }
}
