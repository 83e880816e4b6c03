//! The records of the catalog, an internal keyspace whose keys and values use the [key encoding](super::format).
//!
//! | Key | Value, after the keyspace ID as a `u32` |
//! |---|---|
//! | name | key format ID, value format ID |
//! | (name, `"layout"`) | see [`layout`](super::layout) |
//! | (name, `"shape v<version>"`, `"layout"`) | a byte string with the [shape](super::shape) of the values |
//! | (name, `"shapes v<version>"`, `"layout"`) | byte strings, each a shape that release 0.4.0 has recorded |
//! | (name, `"filled from <map>"`, `"layout"`) | nothing: the map has had its copy from one that stays as it is |
//! | (name, `"verified"`, `"layout"`) | a `u64` that identifies the last build to have verified the indexes, or 0 |
//! | (name, `"rollback"`, `"layout"`) | the ID of the last rollback that the [sequence](super::sequence) has skipped |
//! | (name, `"progress"`, `"layout"`) | the codec ID that an unfinished job of release 0.4.0 wrote, and its last key |
//!
//! IDs are never reused, so a record with another ID was left by a dropped keyspace and is ignored. Secondary keys end
//! in `"layout"` because that is how `repair`, in 0.3.0 too, recognizes a catalog that has lost its name.
//!
//! The value format ID is the codec's ID alone for version 1 without indexes. Otherwise it has a suffix, which makes
//! release 0.3.0 refuse the map:
//!
//! ```text
//! <codec> @v<version>[ indexed(<index>,..)][ migrating to v<version>| moving to <map>| copying from <map>| moved to <map>]
//! ```
//!
//! An example is `postcard @v2 indexed(email,team)`. Each index has a record of its own, with the codec ID `index`,
//! `unique index` or `reverse index`. Only release 0.4.0, which changed maps in place, left them `migrating`, `moving`
//! or `copying`.

use super::format::decode_exact;
use super::shape::{Shape, StoredShapes};
use super::{EncodeKey, Key, KeyWriter};
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::Readable;

/// The main record of a map or index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MapRecord {
    pub(crate) keys: String,
    pub(crate) codec: String,
    pub(crate) version: u32,
    /// `Some` whenever the map may have index keyspaces.
    pub(crate) indexes: Option<Vec<String>>,
    pub(crate) phase: MapPhase,
}

/// Whether a map can be opened, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MapPhase {
    Ready,
    MigratingTo(u32),
    MovingTo(String),
    CopyingFrom(String),
    MovedTo(String),
}

impl MapRecord {
    pub(super) fn new(keys: &str, codec: &str, version: u32) -> MapRecord {
        MapRecord { keys: keys.into(), codec: codec.into(), version, indexes: None, phase: MapPhase::Ready }
    }

    pub(crate) fn read(catalog: &impl Readable, name: &str, id: u32) -> Result<Option<MapRecord>> {
        let formats = read::<(String, String)>(catalog, &main_key(name), id)?;
        Ok(formats.map(|(keys, values)| MapRecord::parse(&keys, &values)))
    }

    /// An ID without a valid suffix belongs to the codec as a whole.
    pub(crate) fn parse(keys: &str, values: &str) -> MapRecord {
        let mut candidates = values.match_indices(" @v");
        candidates
            .find_map(|(at, marker)| MapRecord::parse_suffix(keys, &values[..at], &values[at + marker.len()..]))
            .unwrap_or_else(|| MapRecord::new(keys, values, 1))
    }

    fn parse_suffix(keys: &str, codec: &str, suffix: &str) -> Option<MapRecord> {
        let (version, mut rest) = suffix.split_at(suffix.find(' ').unwrap_or(suffix.len()));
        let mut record = MapRecord::new(keys, codec, version.parse().ok()?);
        if let Some(list) = rest.strip_prefix(" indexed(") {
            let (names, after) = list.split_once(')')?;
            record.indexes = Some(names.split_terminator(',').map(str::to_owned).collect());
            rest = after;
        }

        record.phase = match Vec::from_iter(rest.splitn(4, ' '))[1..] {
            [] => MapPhase::Ready,
            ["migrating", "to", version] => MapPhase::MigratingTo(version.strip_prefix('v')?.parse().ok()?),
            ["moving", "to", name] => MapPhase::MovingTo(name.into()),
            ["copying", "from", name] => MapPhase::CopyingFrom(name.into()),
            ["moved", "to", name] => MapPhase::MovedTo(name.into()),
            _ => return None,
        };
        Some(record)
    }

    pub(crate) fn value_format_id(&self) -> String {
        let indexes = self.indexes.as_ref().map_or(String::new(), |names| format!(" indexed({})", names.join(",")));
        let phase = match &self.phase {
            MapPhase::Ready if self.version == 1 && indexes.is_empty() => return self.codec.clone(),
            MapPhase::Ready => String::new(),
            MapPhase::MigratingTo(version) => format!(" migrating to v{version}"),
            MapPhase::MovingTo(name) => format!(" moving to {name}"),
            MapPhase::CopyingFrom(name) => format!(" copying from {name}"),
            MapPhase::MovedTo(name) => format!(" moved to {name}"),
        };
        format!("{} @v{}{indexes}{phase}", self.codec, self.version)
    }

    pub(super) fn encode(&self, id: u32) -> KeyWriter {
        KeyWriter::of::<(u32, String, String)>(&(id, &self.keys, self.value_format_id()))
    }

    /// Returns the version of the rows, unless they have moved.
    pub(super) fn live_version(self) -> Option<u32> {
        (!self.has_moved()).then_some(self.version)
    }

    pub(super) fn has_moved(&self) -> bool {
        matches!(self.phase, MapPhase::MovedTo(_))
    }

    /// Fails unless the map `name` is [ready](MapPhase::Ready).
    pub(crate) fn check_ready(&self, name: &str) -> Result<()> {
        let problem = match &self.phase {
            MapPhase::Ready => return Ok(()),
            MapPhase::MigratingTo(version) => {
                format!("is partly migrated from version {} to {version}; run that `migrate` again", self.version)
            }
            MapPhase::MovingTo(other) => format!("is partly moved to {other:?}; finish that with `move_from`"),
            MapPhase::CopyingFrom(other) => format!("is partly moved from {other:?}; finish that with `move_from`"),
            MapPhase::MovedTo(other) => {
                format!(
                    "has moved to {other:?}; open that map, move it back with `move_from`, or free this name by calling `drop_map` once"
                )
            }
        };
        Err(Error::invalid_argument(format_args!("map {name:?} {problem}")))
    }
}

pub(super) fn main_key(name: &str) -> KeyWriter {
    KeyWriter::of::<String>(name)
}

pub(super) fn layout_key(name: &str) -> KeyWriter {
    KeyWriter::of::<(String, String)>(&(name, "layout"))
}

pub(super) fn shape_key(name: &str, version: u32) -> KeyWriter {
    secondary_key(name, &format!("shape v{version}"))
}

pub(super) fn legacy_shapes_key(name: &str, version: u32) -> KeyWriter {
    secondary_key(name, &format!("shapes v{version}"))
}

pub(super) fn fill_key(name: &str, source: &str) -> KeyWriter {
    secondary_key(name, &format!("filled from {source}"))
}

pub(super) fn stamp_key(name: &str) -> KeyWriter {
    secondary_key(name, "verified")
}

pub(super) fn progress_key(name: &str) -> KeyWriter {
    secondary_key(name, "progress")
}

pub(super) fn rollback_key(name: &str) -> KeyWriter {
    secondary_key(name, "rollback")
}

fn secondary_key(name: &str, kind: &str) -> KeyWriter {
    KeyWriter::of::<(String, String, String)>(&(name, kind, "layout"))
}

/// The content of a progress record: a codec ID and a key.
pub(super) type JobProgress = (String, Vec<u8>);

pub(super) fn read_progress(catalog: &impl Readable, name: &str, id: u32) -> Result<Option<JobProgress>> {
    read(catalog, &progress_key(name), id)
}

pub(super) fn read_shapes(catalog: &impl Readable, name: &str, id: u32, version: u32) -> Result<StoredShapes> {
    let graph = read(catalog, &shape_key(name, version), id)?;
    let EncodedShapes(legacy) = read(catalog, &legacy_shapes_key(name, version), id)?.unwrap_or_default();
    Ok(StoredShapes { graph, legacy })
}

/// Returns the records that store `shape`, and leave no legacy shapes.
pub(super) fn shape_entries(name: &str, id: u32, version: u32, shape: &Shape) -> [(KeyWriter, KeyWriter); 2] {
    let shape = KeyWriter::of::<(u32, Vec<u8>)>(&(id, shape.encode()));
    [(shape_key(name, version), shape), (legacy_shapes_key(name, version), KeyWriter::of(&id))]
}

/// The content of a legacy shapes record. It extends to the end of the record.
#[derive(Debug, Default)]
pub(super) struct EncodedShapes(pub(super) Vec<Vec<u8>>);

impl EncodeKey for EncodedShapes {
    fn encode_key(&self, out: &mut KeyWriter) {
        for shape in &self.0 {
            shape.encode_key(out);
        }
    }
}

impl Key for EncodedShapes {
    fn format_id() -> String {
        "shapes".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<EncodedShapes> {
        let mut shapes = Vec::new();
        while !input.is_empty() {
            shapes.push(Vec::decode_key(input)?);
        }
        Some(EncodedShapes(shapes))
    }
}

/// Returns the content of the record at `key`, if it belongs to the keyspace `id`.
pub(super) fn read<T: Key>(catalog: &impl Readable, key: &KeyWriter, id: u32) -> Result<Option<T>> {
    let Some(value) = catalog.get(key)? else { return Ok(None) };
    decode(&value, id).map_err(|InvalidRecord| {
        let key = key.as_ref().escape_ascii();
        Error::new(ErrorKind::Decode, format!("the catalog record \"{key}\" is not a valid {}", T::format_id()))
    })
}

pub(super) struct InvalidRecord;

/// Like [`read`], for a value that has been read.
pub(super) fn decode<T: Key>(value: &[u8], id: u32) -> Result<Option<T>, InvalidRecord> {
    let (owner, content) = decode_exact::<(u32, T)>(value).ok_or(InvalidRecord)?;
    Ok((owner == id).then_some(content))
}
