//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::Engine::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`]. A [`MapBuilder`] migrates a map to another version and declares its [indexes](Index), and
//! [`DB::upgrade`](crate::Engine::upgrade) does that for several maps at once.
//!
//! # Checked writes
//! The `Json` and `Postcard` codecs reject a value with [`InvalidArgument`](crate::ErrorKind::InvalidArgument), before
//! anything is written, if it would not decode or if the format would change it, as JSON does with NaN.
//!
//! What the type itself does to a value is up to the application: it may round, skip fields, or read one untagged
//! variant as another. [`Verified`] rejects that too, and `Unchecked` turns the check off. The check applies to every
//! typed write, in debug and release builds, but your own [`Codec`] or [`Key`] is responsible for itself.
//!
//! | Codec | Commonly rejected |
//! |---|---|
//! | `Json` | NaN, infinity, `Some(None)` and `Some(())`, unless your type restores them; 128 levels of nesting |
//! | `Json` | integer map keys and 128-bit integers under `tag`, `untagged` or `flatten` |
//! | `Json` | `skip_serializing_if` on a non-`Option` without a `default` |
//! | `Postcard` | `tag`, `untagged` and `flatten`; a field that only one direction skips or omits |
//! | `Postcard` | variants after a skipped one |
//! | `Postcard` | a number that is written as one type and read as another with a different encoding |
//! | both | a value that your `try_from` or `deserialize_with` rejects |
//!
//! The check is cheap for derived structs and enums, standard types and collections, and common types such as `Uuid`,
//! dates and `serde_json::Value`. If a field of any other type is stored as one string or one integer of up to 64 bits,
//! like a `transparent` ID or a URL, only that field is decoded. A value that contains anything else, such as `tag`,
//! `untagged`, `flatten` or `with`, is decoded whole, which makes a large buffered put several times as expensive.
//!
//! Decoding runs your `Deserialize` and `Drop` code on copies of real values, and `Serialize` may run more than once.
//! If that has side effects, such as deleting a file, use `Unchecked`.

mod builder;
mod catalog;
mod codec;
mod context;
mod copy;
pub(crate) mod external;
mod fingerprint;
#[doc(hidden)]
pub mod format;
mod index;
mod iter;
#[cfg(feature = "serde-json")]
mod json_codec;
mod key;
#[cfg(test)]
mod key_tests;
mod layout;
mod map;
pub(crate) mod message;
mod migrate;
#[cfg(test)]
mod migrate_tests;
mod open;
#[cfg(feature = "postcard")]
mod postcard_codec;
#[cfg(feature = "postcard")]
mod postcard_error;
mod range;
mod record;
mod row_writer;
mod scoped;
mod sequence;
mod shape;
#[cfg(test)]
mod tests;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod trace;
pub(crate) mod transfer;
mod upgrade;
mod verified;
mod view;
mod watch_event;
#[cfg(test)]
mod watch_tests;
mod watcher;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
mod write_check;

pub use crate::base::map_mismatch::MapMismatch;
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
pub use sequence::Sequence;
pub use upgrade::{MapSet, OldRows, StepOutput};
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
pub(crate) use index::{IndexCursor, IndexSet, IndexSpec, RowBounds, decode_indexed, entry_position};
pub(crate) use open::MapRequest;
pub(crate) use range::{between_prefixes, encode_prefix, encode_prefixes, prefix_range};
pub(crate) use row_writer::{RowWriter, row_bounds};
pub(crate) use upgrade::{AssembleMaps, MapRequests};
pub(crate) use watch_event::EventDecoder;
