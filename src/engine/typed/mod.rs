//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::Engine::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`]. A [`MapBuilder`] migrates a map to another version and declares its [indexes](Index), and
//! [`DB::upgrade`](crate::Engine::upgrade) does that for several maps at once.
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

mod builder;
mod catalog;
mod codec;
mod context;
pub(crate) mod external;
#[doc(hidden)]
pub mod format;
mod index;
mod iter;
#[cfg(feature = "serde-json")]
mod json;
mod key;
#[cfg(test)]
mod key_tests;
mod layout;
pub(crate) mod map;
pub(crate) mod message;
#[cfg(test)]
mod migrate_tests;
mod open;
#[cfg(feature = "postcard")]
mod postcard_branches;
#[cfg(feature = "postcard")]
mod postcard_codec;
#[cfg(feature = "postcard")]
mod postcard_error;
mod range;
mod record;
mod row_writer;
mod scoped;
mod sequence;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod serializer;
pub(crate) mod shape;
mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod unchecked;
mod upgrade;
mod verified;
mod view;
mod watch_event;
#[cfg(test)]
mod watch_tests;
mod watcher;

pub use builder::MapBuilder;
pub use codec::{Codec, CodecError, EncodeValue, Plain};
pub use index::{Index, IndexIter, IndexReport, IndexView, Indexed, IndexedMap};
pub use iter::MapIter;
#[cfg(feature = "serde-json")]
pub use json::Json;
pub use key::{EncodeKey, Key, KeyPrefix, KeyWriter};
pub use map::{Map, MapDef};
#[cfg(feature = "postcard")]
pub use postcard_codec::Postcard;
pub use range::KeyRange;
pub use scoped::MapRows;
pub use sequence::Sequence;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use unchecked::Unchecked;
pub use upgrade::{MapSet, OldRows, StepOutput};
pub use verified::Verified;
pub use view::MapView;
pub use watch_event::{DeletedRange, WatchEvent};
pub use watcher::Watcher;

pub(crate) use catalog::MapTypes;
use codec::encode_value;
pub(crate) use codec::{decode_entry, decode_key, decode_value};
pub(crate) use context::MapContext;
pub(crate) use index::{IndexCursor, IndexSet, IndexSpec, RowBounds, decode_indexed, entry_position};
pub(crate) use open::MapRequest;
pub(crate) use range::{between_prefixes, encode_prefix, encode_prefixes, prefix_range};
pub(crate) use row_writer::{RowWriter, row_bounds};
pub(crate) use upgrade::{AssembleMaps, MapRequests};
pub(crate) use watch_event::EventDecoder;
