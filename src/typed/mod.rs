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
mod key;
mod map;
mod range;
mod scoped;
#[cfg(test)]
mod tests;
mod view;

#[cfg(feature = "serde-json")]
pub use codec::Json;
#[cfg(feature = "postcard")]
pub use codec::Postcard;
pub use codec::{Codec, CodecError, EncodeValue, Plain};
pub use iter::MapIter;
pub use key::{EncodeKey, Key, KeyPrefix, KeyWriter};
pub use map::{Map, MapDef};
pub use range::KeyRange;
pub use view::MapView;

pub(crate) use codec::{decode_entry, decode_key, decode_value, encode_value};
pub(crate) use range::prefix_range;
