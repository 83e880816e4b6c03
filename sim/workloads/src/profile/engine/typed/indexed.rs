//! [`IndexedSpace`]: a map with indexes, which each release of the application migrates, moves or indexes differently.
//!
//! **Invariants**
//! - Each release converts each row exactly once, and no row gains or loses an expiry.
//! - An index returns exactly the rows that have its keys, through every kind of handle.
//! - No two rows have the same [`seat`].
//!
//! **Tripped by** `map_job_drops_expiry`, `map_update_drops_expiry`, `index_keeps_old_entry`, `index_keeps_old_expiry`
//! and `index_allows_duplicate`.

use super::MAP_NAME;
use super::index_reader::{AsyncIndexes, BlockingIndexes, IndexReader};
use super::reader::{self, AsyncMapReader, MapReader, Rows, bounds};
use super::schema::{GROUP_KEYS, MapKey, Schema, map_key};
use crate::check::value::{KeyId, Keys, Stamp, StepId};
use crate::profile::engine::edits::Edit;
use crate::profile::engine::op::{Lock, Span};
use crate::profile::engine::poller::Poller;
use crate::profile::engine::recorder::DIR;
use crate::profile::engine::space::{Bytes, Reader, Source, Space, Unindexed, WriteFuture};
use aidb::async_db::AsyncIndexedView;
use aidb::{
    AsyncDb, AsyncIndexedMap, DB, ErrorKind, Index, IndexedMap, Keyspace, MapDef, Postcard, Result, Transaction,
};
use aidb_sim::host::block_on;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

/// The name of the map once a release has moved it.
const MOVED_NAME: &str = "moved";
pub(super) const TAGS: u32 = 3;

pub(super) type IndexKey = (u16, u8);
pub(super) type RowIndex = Index<Row, IndexKey>;

/// Its entries outlive an overwrite of the row.
pub(super) const BY_ID: RowIndex = Index::unique("id", |row| Some((row.id(), 0)));
/// Most overwrites replace its entry.
pub(super) const BY_TAG: RowIndex = Index::unique("tag", |row| Some((row.id(), row.tag())));
pub(super) const BY_GROUP: RowIndex = Index::multi("group", |row| vec![group(row.id()), (u16::MAX, row.tag())]);
const BY_SEAT: RowIndex = Index::unique_multi("seat", |row| Vec::from_iter(seat(row.step()).map(|seat| (0, seat))));
/// Every other release has this one.
const BY_LENGTH: RowIndex = Index::new("length", |row| Some((row.payload.len() as u16, 0)));
/// Every third release first tries to add this one, which most sets of rows violate.
const BY_STEP: RowIndex = Index::unique("step", |row| Some((row.step() as u16, 0)));

#[derive(PartialEq, Serialize, Deserialize, postcard_schema::Schema)]
pub(super) struct Row {
    payload: Vec<u8>,
    /// The version of the map, which each conversion increments.
    version: u32,
}

impl Row {
    pub(super) fn step(&self) -> StepId {
        self.payload.first_chunk().map_or(0, |bytes| StepId::from_le_bytes(*bytes))
    }

    pub(super) fn id(&self) -> KeyId {
        self.payload.get(4..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| KeyId::from_le_bytes(*bytes))
    }

    pub(super) fn tag(&self) -> u8 {
        (self.step() % TAGS) as u8
    }

    fn converted(self) -> Row {
        Row { version: self.version + 1, ..self }
    }
}

impl Schema for Row {
    type Value = Row;
    type Codec = Postcard;

    fn wrap(payload: Vec<u8>, version: u32) -> Row {
        Row { payload, version }
    }

    fn payload(row: &Row) -> &[u8] {
        &row.payload
    }

    fn lossy() -> Option<Row> {
        None
    }
}

/// Returns the unique key that the values of `step` compete for, if any.
pub(in crate::profile::engine) fn seat(step: StepId) -> Option<u8> {
    (step % 4 == 3).then_some((step / 4 % 2) as u8)
}

pub(super) fn group(id: KeyId) -> IndexKey {
    (id / GROUP_KEYS, 0)
}

pub(super) struct IndexedSpace {
    map: IndexedMap<MapKey, Row, Postcard>,
    /// Present if the workload uses the async API.
    async_map: Option<AsyncIndexedMap<MapKey, Row, Postcard>>,
    keyspace: Keyspace,
    rows: Rows,
    release: u32,
}

/// Declares the indexes of `$release` on a builder.
macro_rules! with_indexes {
    ($builder:expr, $release:expr) => {{
        let builder = $builder.with(BY_ID).with(BY_TAG).with(BY_GROUP).with(BY_SEAT);
        if $release % 2 == 1 { builder.with(BY_LENGTH) } else { builder.without(BY_LENGTH.name()) }
    }};
}

/// Declares everything that takes the map from any earlier release to `$release`.
macro_rules! upgrade {
    ($db:expr, $name:expr, $release:expr, $resets_shape:expr) => {{
        let mut builder = $db.migrate(definition($name, $release));
        let has_moved = $name == MOVED_NAME;
        if has_moved {
            builder = builder.move_from(definition(MAP_NAME, 0), definition(MOVED_NAME, 1), |key, row, rows| {
                Ok(rows.put(&key, &row.converted())?)
            });
        }
        for old in version(has_moved.into())..version($release) {
            builder = match old % 2 {
                0 => builder.from(old, Row::converted),
                _ => builder.try_from(old, |row: Row| Ok(row.converted())),
            };
        }
        let builder = if $resets_shape { builder.reset_shape() } else { builder };
        with_indexes!(builder, $release)
    }};
}

/// Releases 1 and 2 of every three migrate the map, and the third only changes its indexes.
fn version(release: u32) -> u32 {
    1 + release - release / 3
}

fn definition(name: &str, release: u32) -> MapDef<'_, MapKey, Row, Postcard> {
    MapDef::new(name).version(version(release))
}

impl IndexedSpace {
    /// Starts `release` of the application. If the map `moves`, release 1 renames it.
    pub(super) fn open(
        engine: &DB,
        db: Option<&AsyncDb>,
        keys: Arc<Keys>,
        release: u32,
        moves: bool,
    ) -> Result<Arc<dyn Space>> {
        let name = if moves && release > 0 { MOVED_NAME } else { MAP_NAME };

        // Opening a checkpoint must not commit anything.
        let is_original = engine.path() == Path::new(DIR);
        let resets_shape = is_original && release % 4 == 3;
        if is_original && release % 3 == 2 {
            match upgrade!(engine, name, release, false).with(BY_STEP).open() {
                Err(error) if *error.kind() == ErrorKind::Duplicate => {}
                map => assert!(map?.check_indexes()?.is_ok(), "wrong index: a duplicate was accepted"),
            }
        }

        // A first attempt may be dropped at one of its await points.
        let poller = Poller::new(true, engine.visible_seq().0);
        let async_map = db
            .map(|db| {
                let builder = || upgrade!(db, name, release, resets_shape).without(BY_STEP.name());
                poller
                    .finish(async || if release % 4 < 2 { builder().open().await } else { db.upgrade(builder()).await })
            })
            .transpose()?;
        let map = match &async_map {
            Some(map) => map.as_ref().clone(),
            None => upgrade!(engine, name, release, resets_shape).without(BY_STEP.name()).open()?,
        };
        assert!(name == MAP_NAME || engine.map_version(MAP_NAME)?.is_none(), "wrong map: it is found after its move");
        let keyspace = engine.find_keyspace(name).expect("the map is open");
        Ok(Arc::new(IndexedSpace { map, async_map, keyspace, rows: Rows { keys, version: version(release) }, release }))
    }

    fn async_map(&self) -> &AsyncIndexedMap<MapKey, Row, Postcard> {
        self.async_map.as_ref().expect("the workload uses the async API")
    }

    fn row(&self, key: KeyId, stamp: Stamp) -> Row {
        self.rows.wrap::<Row>(key, stamp)
    }

    fn view<'a>(&'a self, source: Source<'a>, uses_indexes: bool) -> Result<Box<dyn Reader + 'a>> {
        let rows = &self.rows;
        macro_rules! reader {
            ($view:expr) => {{
                let rows = MapReader::<Row, _> { view: $view, rows };
                match uses_indexes {
                    true => Box::new(IndexReader(BlockingIndexes { rows, by: |view, index| view.by(index) })),
                    false => Box::new(rows),
                }
            }};
        }

        Ok(match source {
            Source::Latest => reader!(self.map.clone()),
            Source::Snapshot(snapshot) => reader!(snapshot.map(&self.map)),
            Source::Transaction(txn) => reader!(txn.map(&self.map)),
            Source::ReadOnly(instance) => {
                let builder = instance.migrate(definition(self.map.name(), self.release));
                reader!(with_indexes!(builder, self.release).open()?)
            }
            Source::Async(poller, snapshot) => {
                let map = self.async_map();
                let view = snapshot.map_or_else(|| AsyncIndexedView::clone(map), |snapshot| snapshot.map(map));
                let rows = AsyncMapReader::<Row> { view: (*view).clone(), poller, rows };
                if uses_indexes { Box::new(IndexReader(AsyncIndexes { rows, view })) } else { Box::new(rows) }
            }
        })
    }
}

/// Makes the calls for `$edit` on any handle. At most one of them takes effect.
macro_rules! apply {
    ($space:ident, $map:expr, $edit:expr $(, .$await:tt)?) => {
        match $edit {
            Edit::Put { key, stamp, ttl: None } => {
                let row = $space.row(key, stamp);
                let is_new = key % 2 == 0 && $map.put_if_absent(&map_key(key), &row)$(.$await)??;
                if is_new { Ok(()) } else { $map.put(&map_key(key), &row)$(.$await)? }
            }
            Edit::Put { key, stamp, ttl: Some(ttl) } => {
                $map.put_with_ttl(&map_key(key), &$space.row(key, stamp), ttl)$(.$await)?
            }
            Edit::Delete { key } => $map.delete(&map_key(key))$(.$await)?,
            Edit::DeleteRange(span) if span == Span::all(&$space.rows.keys) => $map.delete_range(..)$(.$await)?,
            Edit::DeleteRange(span) => match reader::group(span) {
                Some(group) => $map.delete_prefix(&group)$(.$await)?,
                None => $map.delete_range(bounds(span, &$space.rows.keys))$(.$await)?,
            },
            Edit::Merge { .. } => unreachable!("a typed map has no merges"),
        }
    };
}

impl Space for IndexedSpace {
    fn keyspace(&self) -> Option<&Keyspace> {
        Some(&self.keyspace)
    }

    fn apply(&self, edit: Edit) -> Result<()> {
        apply!(self, self.map, edit)
    }

    fn apply_async(&self, edit: Edit) -> WriteFuture<'_> {
        Box::pin(async move { apply!(self, self.async_map(), edit, .await) })
    }

    fn apply_in(&self, txn: &mut Transaction, edit: Edit) -> Result<()> {
        // An update keeps the expiry of the put before it. It cannot fail as a duplicate, because it takes no seat.
        if let Edit::Put { key, stamp, ttl } = edit
            && stamp.step % 4 == 1
        {
            let other = Stamp::put(stamp.step + 1, stamp.bytes);
            apply!(self, txn.map(&self.map), Edit::Put { key, stamp: other, ttl })?;
            return txn.map(&self.map).update(&map_key(key), |_| Some(self.row(key, stamp))).map(drop);
        }
        apply!(self, txn.map(&self.map), edit)
    }

    fn touch(&self, txn: &mut Transaction, key: KeyId) -> Result<()> {
        txn.map(&self.map).update(&map_key(key), |row| row).map(drop)
    }

    fn get_locked(&self, txn: &mut Transaction, key: KeyId, _lock: Lock) -> Result<Option<Bytes>> {
        Ok(txn.map(&self.map).get_for_update(&map_key(key))?.map(|row| self.rows.payload::<Row>(row)))
    }

    fn reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        self.view(source, false)
    }

    fn index_reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        self.view(source, true)
    }

    fn unindexed(&self) -> Option<&dyn Unindexed> {
        None
    }

    fn index_problems(&self) -> Result<Vec<String>> {
        let report = match &self.async_map {
            Some(map) => block_on(map.check_indexes()),
            None => self.map.check_indexes(),
        };
        Ok(report?.problems.iter().map(ToString::to_string).collect())
    }
}
