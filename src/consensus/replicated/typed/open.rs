//! [`OpenMaps`]: the definitions that this process has compared with the catalog.
//!
//! A committed record keeps its formats forever, so a definition that has matched it once needs no further check. A map
//! without a committed record is checked every time, because another definition may still create it.

use std::any::TypeId;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::command::MessageCodecs;
use super::format::row_prefix;
use super::reserved::has_maps;
use super::rows::Rows;
use crate::replicated::api::command_data::KEY_BYTES_MAX;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::store::Store;
use aidb_engine::typed::external::ExternalMap;
use aidb_engine::typed::map::MapSettings;
use aidb_engine::typed::{Codec, EncodeKey, EncodeValue, Key, KeyWriter, MapDef};
use aidb_env::ThreadMark;

/// A node's own replica.
pub(crate) trait LocalReplica: Send + Sync {
    fn applied_data(&self) -> Arc<dyn Store>;
}

/// A [`MapDef`] without its type parameters.
#[derive(Clone)]
pub(crate) struct Definition<'a> {
    pub(crate) name: &'a str,
    types: DeclaredTypes,
    new: fn(&str, MapSettings) -> Result<ExternalMap>,
}

/// The Rust types and the settings of a definition.
type DeclaredTypes = (TypeId, MapSettings);

impl<'a> Definition<'a> {
    pub(crate) fn of<K: Key, V: 'static, C: Codec<V>>(definition: MapDef<'a, K, V, C>) -> Definition<'a> {
        let types = (TypeId::of::<(K, V, C)>(), ExternalMap::settings(definition));
        Definition { name: definition.name(), types, new: ExternalMap::new::<K, V, C> }
    }

    /// Returns the definition under an equal name with another lifetime.
    pub(crate) fn with_name<'n>(&self, name: &'n str) -> Definition<'n> {
        Definition { name, types: self.types, new: self.new }
    }
}

/// The definitions that fit one map's record.
type MatchedDefinitions = Vec<(DeclaredTypes, Arc<OpenMap>)>;

/// No `Env` call is made under these locks.
#[derive(Default)]
pub(crate) struct OpenMaps {
    committed: parking_lot::RwLock<SortedMap<String, MatchedDefinitions>>,
    local: LocalData,
    /// Caches a positive answer of [`has_maps`](Self::has_maps).
    has_maps: AtomicBool,
    pub(crate) codecs: MessageCodecs,
    pub(crate) owner: Owner,
}

/// Tells apart the nodes of one process, whose catalogs may differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner(u64);

impl Default for Owner {
    fn default() -> Owner {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Owner(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Owner {
    /// Fails unless a map that this node has opened is used with the same `node`.
    pub(crate) fn check(self, node: Owner) -> Result<()> {
        if self != node {
            return Err(Error::invalid_argument("another `Replicated` has opened this map: open it with this one"));
        }
        Ok(())
    }
}

/// The replica of the node's current instance.
#[derive(Clone, Default)]
struct LocalData(Arc<parking_lot::Mutex<Option<Weak<dyn LocalReplica>>>>);

impl LocalData {
    fn rows(&self) -> Result<Rows> {
        let replica = self.0.lock().as_ref().and_then(Weak::upgrade);
        let replica = replica.ok_or_else(|| Error::timed_out("this node's directory is not open"))?;
        Ok(Rows::of(replica.applied_data()))
    }
}

/// A map whose definition fits the catalog.
pub(crate) struct OpenMap {
    pub(crate) codec: ExternalMap,
    pub(crate) prefix: Vec<u8>,
    /// False if the map may lack a record, which each write then has to bring along.
    pub(crate) is_committed: bool,
    pub(crate) owner: Owner,
    local: LocalData,
}

/// The outcome of opening a map, with its record if the committed one lacks its schema.
pub(crate) type Opened = (Arc<OpenMap>, Option<Vec<u8>>);

impl OpenMaps {
    /// Runs an `update` closure or a command, which must not write through this node's handles.
    pub(crate) fn run_callback<T>(&self, callback: impl FnOnce() -> T) -> T {
        let _in_callback = ThreadMark::set(std::ptr::from_ref(self).addr());
        callback()
    }

    /// Returns whether the calling thread is inside [`run_callback`](Self::run_callback).
    pub(crate) fn is_in_callback(&self) -> bool {
        ThreadMark::is_set(std::ptr::from_ref(self).addr())
    }

    pub(crate) fn set_local(&self, replica: Weak<dyn LocalReplica>) {
        *self.local.0.lock() = Some(replica);
    }

    /// Returns whether this node's replica has a typed map.
    pub(crate) fn has_maps(&self) -> Result<bool> {
        if !self.has_maps.load(Ordering::Relaxed) && has_maps(&*self.local.rows()?.store)? {
            self.has_maps.store(true, Ordering::Relaxed);
        }
        Ok(self.has_maps.load(Ordering::Relaxed))
    }

    pub(crate) fn find(&self, definition: &Definition<'_>) -> Option<Arc<OpenMap>> {
        let committed = self.committed.read();
        let (_, map) = committed.get(definition.name)?.iter().find(|(types, _)| *types == definition.types)?;
        Some(map.clone())
    }

    /// Opens a map in committed `rows`. Without a record there, it is empty.
    pub(crate) fn open_committed(&self, definition: &Definition<'_>, rows: &Rows) -> Result<Opened> {
        let record = rows.record(definition.name)?;
        let (map, extended) = self.open(definition, record.as_deref(), rows)?;
        let map = Arc::new(OpenMap { is_committed: record.is_some(), ..map });
        if map.is_committed && self.find(definition).is_none() {
            self.committed.write().entry(definition.name.to_owned()).or_default().push((definition.types, map.clone()));
        }
        Ok((map, extended))
    }

    /// Opens a map for a command, whose `rows` and `record` may never commit.
    pub(crate) fn open_staged(
        &self,
        definition: &Definition<'_>,
        record: Option<&[u8]>,
        rows: &Rows,
    ) -> Result<Arc<OpenMap>> {
        if let Ok(local) = self.local.rows()
            && local.record(definition.name).is_ok_and(|record| record.is_some())
        {
            return Ok(self.open_committed(definition, &local)?.0);
        }
        Ok(Arc::new(self.open(definition, record, rows)?.0))
    }

    fn open(
        &self,
        definition: &Definition<'_>,
        record: Option<&[u8]>,
        rows: &Rows,
    ) -> Result<(OpenMap, Option<Vec<u8>>)> {
        let codec = (definition.new)(definition.name, definition.types.1)?;
        let map = OpenMap {
            codec,
            prefix: row_prefix(definition.name),
            is_committed: false,
            owner: self.owner,
            local: self.local.clone(),
        };
        let Some(record) = record else { return Ok((map, None)) };
        // A scan yields user keys, which lack the first byte of the store key.
        let mut scan = rows.clone().scan(map.span(Bounds::default()));
        let is_new = map.codec.open(record, &mut scan, map.prefix.len() - 1)?;
        let extended = is_new.then(|| map.codec.new_record());
        Ok((map, extended))
    }
}

/// The store key and value of a put, and the record that has to be merged with it.
pub(crate) struct EncodedRow {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) record: Option<Vec<u8>>,
}

impl OpenMap {
    pub(crate) fn name(&self) -> &str {
        self.codec.name()
    }

    pub(crate) fn key<K>(&self, key: &(impl EncodeKey<K> + ?Sized)) -> Result<Vec<u8>> {
        self.store_key(KeyWriter::of(key).as_ref())
    }

    pub(crate) fn store_key(&self, key: &[u8]) -> Result<Vec<u8>> {
        let bytes_max = KEY_BYTES_MAX + 1 - self.prefix.len();
        if key.len() > bytes_max {
            let (bytes, name) = (key.len(), self.name());
            return Err(Error::invalid_argument(format_args!(
                "a key of {bytes} bytes exceeds the limit of {bytes_max} in map {name:?}"
            )));
        }
        Ok([&self.prefix, key].concat())
    }

    /// Converts bounds within the map to store keys. Truncating them is safe because no key is that long.
    pub(crate) fn span(&self, Bounds { low, high }: Bounds) -> (Vec<u8>, Vec<u8>) {
        let bound = |key: Vec<u8>| self.prefix.iter().copied().chain(key).take(KEY_BYTES_MAX + 2).collect();
        let end = || Bounds::from_prefix(&self.prefix).high.expect("no store key starts with 0xff");
        (bound(low), high.map_or_else(end, bound))
    }

    pub(crate) fn row<V, C>(&self, key: Vec<u8>, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<EncodedRow> {
        // While the node is not open, the record counts as missing, which leaves the comparison to the leader.
        let committed = || self.local.rows().and_then(|rows| rows.record(self.name())).ok()?;
        let needs_record = !self.is_committed || self.codec.needs_record(&committed);
        Ok(EncodedRow { key, value: self.codec.encode(value)?, record: needs_record.then(|| self.codec.new_record()) })
    }

    /// Decodes the value of a store key.
    pub(crate) fn decode<K: Key, V, C: Codec<V>>(&self, key: &[u8], value: &[u8]) -> Result<V> {
        self.codec.decode_value::<K, V, C>(&key[self.prefix.len()..], value)
    }
}
