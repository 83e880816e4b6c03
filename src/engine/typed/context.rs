//! [`MapContext`]: what every handle, view, iterator and watch of a map needs to encode and decode its values.

use super::codec::encode_with_fingerprint;
use super::record;
use super::shape::{RecordedShape, Rows, SAMPLE_ROWS, ShapeGraph, ShapeGuard};
use super::{EncodeValue, encode_value};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{DbIterator, Durability, Entry, Keyspace, MapHandles, WriteBatch, WriteOptions};
use crate::planted;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, Weak};

#[derive(Default)]
pub(crate) struct MapContext {
    /// Shared by all contexts of the map, so that its count tells whether the map is in use.
    pub(super) name: Arc<str>,
    pub(super) shape: Option<Arc<ShapeGuard>>,
    /// Present if this process writes the record. It is weak because iterators and watches do not keep the database
    /// open.
    pub(super) record_rows: Option<Weak<RecordRows>>,
}

/// Calls [`record_pending`].
pub(super) type RecordRows = dyn Fn() + Send + Sync + UnwindSafe + RefUnwindSafe;

/// An encoded value, which may be written once its shape has been recorded.
#[derive(Clone)]
pub(crate) struct PreparedValue {
    pub(crate) bytes: Vec<u8>,
    pub(super) new_parts: Option<Box<ShapeGraph>>,
    /// Tells other types that the value may still be written.
    _write: Option<Arc<()>>,
}

impl PreparedValue {
    pub(crate) fn has_new_shape(&self) -> bool {
        self.new_parts.is_some()
    }
}

// The guard's state is replaced as a whole, and no application code runs while it is locked.
impl UnwindSafe for MapContext {}
impl RefUnwindSafe for MapContext {}

impl MapContext {
    /// Returns a context for values that are not stored yet, or that the caller checks itself.
    pub(super) fn unguarded(name: &str) -> MapContext {
        MapContext { name: name.into(), ..MapContext::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Keep the result until the values that are encoded from now on are visible or abandoned.
    #[inline]
    pub(crate) fn begin_write(&self) -> Option<Arc<()>> {
        self.shape.as_deref().map(ShapeGuard::begin_write)
    }

    /// Encodes a value that is about to be written to `rows`, after [`begin_write`](Self::begin_write).
    #[inline]
    pub(crate) fn encode<V, C, E: Env>(
        &self,
        rows: &Keyspace<E>,
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<Vec<u8>> {
        if self.shape.is_none() {
            return encode_value(&self.name, value);
        }
        let value = self.prepare_within(None, value)?;
        self.record_shape(rows, &value).map(|()| value.bytes)
    }

    /// Does the part of [`encode`](Self::encode) that runs application code and never blocks.
    #[inline]
    pub(crate) fn prepare<V, C>(&self, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<PreparedValue> {
        self.prepare_within(self.begin_write(), value)
    }

    #[inline]
    pub(super) fn prepare_within<V, C>(
        &self,
        write: Option<Arc<()>>,
        value: &(impl EncodeValue<V, C> + ?Sized),
    ) -> Result<PreparedValue> {
        let (bytes, fingerprint) = match &self.shape {
            Some(guard) if guard.wants_fingerprints() => encode_with_fingerprint(&self.name, value)?,
            _ => (encode_value(&self.name, value)?, None),
        };
        let new_parts = match &self.shape {
            Some(guard) => guard.unrecorded(&bytes, fingerprint, &|| value.emitted_value_parts())?,
            None => None,
        };
        Ok(PreparedValue { bytes, new_parts: new_parts.map(Box::new), _write: write })
    }

    /// Records any part of its type that `value` is the first to use.
    #[inline]
    pub(super) fn record_shape<E: Env>(&self, rows: &Keyspace<E>, value: &PreparedValue) -> Result<()> {
        let (Some(guard), Some(parts)) = (&self.shape, &value.new_parts) else { return Ok(()) };
        record_parts(guard, parts, rows, &rows.lock_map_handles())
    }

    /// Fails if the value type would take the stored `value` for something else.
    #[inline]
    pub(super) fn check_shape(&self, show_key: fn(&[u8]) -> String, key: &[u8], value: &[u8]) -> Result<()> {
        match &self.shape {
            Some(guard) => self.check_with(guard, show_key, key, value),
            None => Ok(()),
        }
    }

    #[inline(never)]
    fn check_with(&self, guard: &ShapeGuard, show_key: fn(&[u8]) -> String, key: &[u8], value: &[u8]) -> Result<()> {
        self.record_if_pending(guard);
        check_row(guard, &self.name, show_key, key, value)?;
        // The row may have been the first to show a part.
        self.record_if_pending(guard);
        Ok(())
    }

    #[inline]
    fn record_if_pending(&self, guard: &ShapeGuard) {
        if guard.is_pending()
            && let Some(record_rows) = self.record_rows.as_ref().and_then(Weak::upgrade)
        {
            record_rows();
        }
    }
}

impl fmt::Debug for MapContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}

#[inline]
pub(super) fn check_row(
    guard: &ShapeGuard,
    map: &str,
    show_key: fn(&[u8]) -> String,
    key: &[u8],
    value: &[u8],
) -> Result<()> {
    guard.check_read(value, None)?.map_err(|difference| misread(guard, map, &show_key(key), key, &difference))
}

#[cold]
pub(super) fn misread(guard: &ShapeGuard, map: &str, shown_key: &str, key: &[u8], difference: &str) -> Error {
    let message = format!(
        "the value of key {shown_key} in map {map:?} was written with another type: {difference}; {}",
        guard.remedy
    );
    Error::at_key(ErrorKind::Decode, message, key, None)
}

/// Adds `parts` to the catalog. Recovery restores a prefix of the commits, so a later row cannot outlive this write.
#[cold]
#[inline(never)]
fn record_parts<E: Env>(guard: &ShapeGuard, parts: &ShapeGraph, map: &Keyspace<E>, handles: &MapHandles) -> Result<()> {
    map.check_not_dropped()?;
    if !guard.is_unchecked() {
        record_pending(map, handles);
    }
    let recorded = read_shape(guard, map)?;

    guard.record(parts, &recorded, &|| scan(map.iter_with_unsynced()), &Vec::from_iter(guards(handles)), &|graph| {
        planted!(map.engine().env(), "map_shape_not_extended" => if !recorded.graph.is_empty() { return Ok(()) });
        save_shape(guard, map, graph)
    })
}

/// Records the rows for the guards that have put that off, in the order in which they have opened the map.
#[cold]
pub(super) fn record_pending<E: Env>(map: &Keyspace<E>, handles: &MapHandles) {
    for guard in guards(handles).filter(|guard| guard.take_pending()) {
        // An unchecked write may wait for the map's lock while it holds one that `Deserialize` needs.
        let sample_rows = if guard.is_unchecked() { 0 } else { sample_rows(map) };
        let rows = || scan(map.iter_with_unsynced());
        let all = Vec::from_iter(guards(handles));
        let opened = read_shape(&guard, map).and_then(|recorded| guard.open(recorded, &rows, &all, sample_rows, true));
        // A type that is refused here fails at each row that it would misread.
        let Ok(Some(graph)) = opened else { continue };
        for other in guards(handles) {
            other.reset(&graph);
        }
        // Reads must work even on a full disk. The next write saves the record.
        let _ = save_shape(&guard, map, &graph);
    }
}

pub(super) fn open_guard<E: Env>(
    guard: &ShapeGuard,
    map: &Keyspace<E>,
    rows: Rows<'_>,
    handles: &MapHandles,
    may_decode: bool,
) -> Result<Option<ShapeGraph>> {
    guard.open(read_shape(guard, map)?, rows, &Vec::from_iter(guards(handles)), sample_rows(map), may_decode)
}

/// Prepares a scan for a guard.
pub(super) fn scan(rows: DbIterator) -> Result<Box<dyn DoubleEndedIterator<Item = Result<Entry>>>> {
    Ok(Box::new(rows.without_caching()))
}

fn sample_rows<E: Env>(map: &Keyspace<E>) -> usize {
    map.env().limit("map.sample_rows", SAMPLE_ROWS) as usize
}

pub(super) fn read_shape<E: Env>(guard: &ShapeGuard, map: &Keyspace<E>) -> Result<RecordedShape> {
    record::read_shapes(&map.engine().catalog()?, map.name(), map.id(), guard.version)?.decode()
}

fn save_shape<E: Env>(guard: &ShapeGuard, map: &Keyspace<E>, graph: &ShapeGraph) -> Result<()> {
    let _allowed = map.engine().leave_closure();
    let catalog = map.engine().catalog()?;
    let mut batch = WriteBatch::new();
    for (key, value) in record::shape_entries(map.name(), map.id(), guard.version, graph) {
        batch.put_in(&catalog, key, value);
    }
    map.engine().write_opt(batch, WriteOptions { durability: Some(Durability::Os) })?;
    catalog.start_flush();
    Ok(())
}

/// Returns the guard of each value type with which the map has been opened.
pub(super) fn guards(handles: &MapHandles) -> impl Iterator<Item = Arc<ShapeGuard>> {
    handles.guards.iter().filter_map(|guard| Arc::clone(guard).downcast().ok())
}
