//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::Engine::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`]. A [`MapBuilder`] migrates a map to another version, and declares its [indexes](Index).
//!
//! # Checked writes
//! The `Json` and `Postcard` codecs reject a value with [`InvalidArgument`](crate::ErrorKind::InvalidArgument), before
//! anything is written, if it would not decode or if the format would change it, as JSON does with NaN.
//!
//! What the type itself does to a value is up to the application: it may round, skip fields, or read one untagged
//! variant as another. [`Verified`] rejects that too, and `Unchecked` turns the check off. The check may deserialize and
//! drop copies of a value. `docs/library/maps.md` has the details.

mod builder;
mod catalog;
mod codec;
mod context;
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
mod row_writer;
mod scoped;
mod shape;
#[cfg(test)]
mod tests;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod trace;
pub(crate) mod transfer;
mod verified;
mod view;
mod watch_event;
#[cfg(test)]
mod watch_tests;
mod watcher;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod write_check;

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
pub use verified::Verified;
pub use view::MapView;
pub use watch_event::{DeletedRange, WatchEvent};
pub use watcher::Watcher;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use write_check::Unchecked;

pub(crate) use catalog::MapTypes;
use codec::encode_value;
pub(crate) use codec::{decode_entry, decode_key, decode_value};
pub(crate) use context::{MapContext, PreparedValue};
pub(crate) use index::{IndexCursor, IndexSet, decode_indexed, entry_position};
pub(crate) use open::MapRequest;
pub(crate) use range::{between_prefixes, encode_prefix, encode_prefixes, prefix_range};
pub(crate) use row_writer::RowWriter;
pub(crate) use watch_event::EventDecoder;
