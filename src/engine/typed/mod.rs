//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::Engine::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`]. A [`MapBuilder`] migrates a map to another version, and declares its [indexes](Index).
//!
//! # Checked writes
//! With the `Json` and `Postcard` codecs, a value that would not read back unchanged is rejected with
//! [`InvalidArgument`](crate::ErrorKind::InvalidArgument) before anything is written. `Unchecked` turns this off.
//!
//! The check knows a value only through serde, so it ignores fields that are never serialized. It cannot tell apart
//! untagged variants that serialize identically if the enum is directly inside an `Option` or a `Box`, or under `tag` or
//! `flatten`. It may deserialize and drop copies of a value, so use `Unchecked` if `Deserialize` or `Drop` has side
//! effects. `docs/library/maps.md` has the details.

mod builder;
mod catalog;
mod codec;
mod copy;
#[doc(hidden)]
pub mod format;
mod index;
mod iter;
mod job;
#[cfg(feature = "serde-json")]
mod json_codec;
mod key;
#[cfg(test)]
mod key_tests;
mod layout;
mod map;
mod migrate;
#[cfg(test)]
mod migrate_tests;
mod open;
#[cfg(feature = "postcard")]
mod postcard_codec;
mod range;
mod record;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod round_trip;
mod row_writer;
mod scoped;
mod shape;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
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
pub use json_codec::Json;
pub use key::{EncodeKey, Key, KeyPrefix, KeyWriter};
pub use map::{Map, MapDef};
#[cfg(feature = "postcard")]
pub use postcard_codec::Postcard;
pub use range::KeyRange;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use round_trip::Unchecked;
pub use view::MapView;
pub use watch_event::{DeletedRange, WatchEvent};
pub use watcher::Watcher;

pub(crate) use catalog::MapTypes;
pub(crate) use codec::{decode_entry, decode_key, decode_value, encode_value};
pub(crate) use index::{IndexCursor, IndexSet, decode_indexed, entry_position};
pub(crate) use open::MapRequest;
pub(crate) use range::{between_prefixes, encode_prefix, encode_prefixes, prefix_range};
pub(crate) use row_writer::RowWriter;
pub(crate) use watch_event::EventDecoder;
