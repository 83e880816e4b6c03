//! Typed maps: keyspaces whose keys and values are Rust types.
//!
//! Describe a map with a [`MapDef`], and open it with [`DB::map`](crate::Engine::map) or
//! [`AsyncDb::map`](crate::AsyncDb::map). Keys implement [`Key`], whose encoding preserves their order, and a [`Codec`]
//! encodes the values. Batches, snapshots and transactions reach a map through their own `map` methods, which return a
//! [`MapView`].

mod catalog;
mod codec;
#[doc(hidden)]
pub mod format;
mod iter;
#[cfg(feature = "serde-json")]
mod json_codec;
mod key;
mod map;
#[cfg(feature = "postcard")]
mod postcard_codec;
mod range;
mod scoped;
#[cfg(test)]
mod tests;
mod view;

pub use codec::{Codec, CodecError, EncodeValue, Plain};
pub use iter::MapIter;
#[cfg(feature = "serde-json")]
pub use json_codec::Json;
pub use key::{EncodeKey, Key, KeyPrefix, KeyWriter};
pub use map::{Map, MapDef};
#[cfg(feature = "postcard")]
pub use postcard_codec::Postcard;
pub use range::KeyRange;
pub use view::MapView;

pub(crate) use codec::{decode_entry, decode_key, decode_value, encode_value};
pub(crate) use range::prefix_range;
