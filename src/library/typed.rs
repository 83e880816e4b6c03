//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::DB::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`]. A [`MapBuilder`] migrates a map to another version and declares its [indexes](Index), and
//! [`DB::upgrade`](crate::DB::upgrade) does that for several maps at once.
//!
//! # Codecs
//! A value comes back whole, or the write or read fails. Your own [`Codec`] or [`Key`] is responsible for that itself.
//!
//! | Codec | Takes | Checks |
//! |---|---|---|
//! | [`Plain`] | any [`Key`] type | the type, when the map is opened |
//! | `Postcard` | serde types that derive `Schema` | the schema, when the map is opened |
//! | `Json` | serde types | that no field is lost, at each write and read |
//! | [`Verified`] around one of them | types with `PartialEq` | also that each written value reads back equal |
//! | `Unchecked` around `Json` or `Postcard` | serde types | nothing |

#[cfg(feature = "serde-json")]
pub use aidb_engine::typed::Json;
#[cfg(feature = "postcard")]
pub use aidb_engine::typed::Postcard;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use aidb_engine::typed::Unchecked;
pub use aidb_engine::typed::{
    Codec, CodecError, DeletedRange, EncodeKey, EncodeValue, Index, IndexIter, IndexReport, IndexView, Indexed,
    IndexedMap, Key, KeyPrefix, KeyRange, KeyWriter, Map, MapBuilder, MapDef, MapIter, MapRows, MapSet, MapView,
    OldRows, Plain, Sequence, StepOutput, Verified, WatchEvent, Watcher,
};
