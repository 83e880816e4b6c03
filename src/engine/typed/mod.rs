//! Typed maps: keyspaces whose keys and values are Rust types. The module `aidb::typed` has the overview.

mod builder;
mod catalog;
mod codec;
mod context;
pub mod external;
pub mod format;
mod index;
mod iter;
#[cfg(feature = "serde-json")]
mod json;
mod key;
#[cfg(test)]
mod key_tests;
mod layout;
pub mod map;
pub mod message;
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
pub mod shape;
mod survey;
#[cfg(test)]
mod tests;
pub mod transfer;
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
pub use range::{between_prefixes, encode_prefix, encode_prefixes, prefix_range};
pub(crate) use row_writer::{RowWriter, row_bounds};
pub(crate) use upgrade::{AssembleMaps, MapRequests};
pub(crate) use watch_event::EventDecoder;
