//! The declared keyspaces, prefix filters and typed maps of the fixtures that have a `declared` file.
//!
//! Released fixtures contain exactly these maps and entries, so they must not change.

use crate::{Failure, keyspace_options};
use aidb::typed::{Codec, CodecError, EncodeKey, Key, KeyWriter};
use aidb::{Builder, DB, Json, MapDef, Options, Plain, Postcard, PrefixFilter};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

pub const FILE: &str = "declared";
/// A keyspace that is declared but never written.
pub const EMPTY_KEYSPACE: &str = "only declared";
/// A map that was dropped and created again with other types.
pub const RECREATED_MAP: &str = "recreated";
pub const PREFIX_BYTES: usize = 7;
pub const DELIMITER: u8 = b':';

pub fn builder(dir: &Path, options: Options) -> Builder {
    let mut builder = DB::builder(dir).options(options);
    for name in ["joined", "largest", "smallest", EMPTY_KEYSPACE] {
        builder = builder.keyspace(name, keyspace_options(name));
    }
    builder
        .prefix_filter("", PrefixFilter::fixed(PREFIX_BYTES))
        .prefix_filter("joined", PrefixFilter::delimited(DELIMITER))
        .prefix_filter("json", PrefixFilter::fixed(PREFIX_BYTES))
}

/// An application's own key type, which sorts in descending order.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Descending(u32);

impl EncodeKey for Descending {
    fn encode_key(&self, out: &mut KeyWriter) {
        out.write(&(!self.0).to_be_bytes());
    }
}

impl Key for Descending {
    fn format_id() -> String {
        "descending u32".into()
    }

    fn decode_key(input: &mut &[u8]) -> Option<Descending> {
        u32::decode_key(input).map(|stored| Descending(!stored))
    }
}

/// An application's own codec.
struct Float;

impl Codec<f64> for Float {
    fn format_id() -> String {
        "f64-le".into()
    }

    fn encode(value: &f64, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend(value.to_le_bytes());
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<f64, CodecError> {
        Ok(f64::from_le_bytes(bytes.try_into()?))
    }
}

#[derive(Debug, Deserialize, PartialEq, Serialize, postcard_schema::Schema)]
enum Status {
    Open,
    Paid(i64),
    Shipped { weight: f64 },
}

#[derive(Debug, Deserialize, PartialEq, Serialize, postcard_schema::Schema)]
struct Order {
    id: u64,
    note: Option<String>,
    items: BTreeMap<String, u16>,
    history: Vec<Status>,
}

fn order(n: u16) -> ((String, u16), Order) {
    let order = Order {
        id: u64::MAX >> n,
        // The longer notes go to blob files.
        note: (n % 2 == 1).then(|| "\"größe\"\n".repeat(usize::from(n) * 10)),
        items: (0..n % 4).map(|item| (format!("item {item}"), n * 1000)).collect(),
        history: vec![Status::Open, Status::Paid(-i64::from(n)), Status::Shipped { weight: f64::from(n) / 4.0 }],
    };
    ((format!("buyer {}", n / 4), n), order)
}

pub trait MapVisitor {
    /// Receives a map and its entries in key order.
    fn visit<K: Key + PartialEq, V: Debug + PartialEq, C: Codec<V>>(
        &mut self,
        map: MapDef<'_, K, V, C>,
        entries: Vec<(K, V)>,
    ) -> Result<(), Failure>;
}

/// Visits a map from each key to itself, which covers the type both as a key and as a plain value.
fn visit_keys<K: Key + Clone + Ord>(visitor: &mut impl MapVisitor, name: &str, keys: &[K]) -> Result<(), Failure> {
    let entries: BTreeMap<K, K> = keys.iter().map(|key| (key.clone(), key.clone())).collect();
    visitor.visit(MapDef::<K, K, Plain>::new(name), entries.into_iter().collect())
}

/// Visits a map for every key type and codec.
pub fn visit_maps(visitor: &mut impl MapVisitor) -> Result<(), Failure> {
    macro_rules! integers {
        ($($type:ident)*) => {
            $(visit_keys::<$type>(visitor, stringify!($type), &[$type::MIN, !0, 0, 1, 100, $type::MAX])?;)*
        };
    }
    integers!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128);

    let strings = ["", "\0", "\u{1}", "a", "a\0", "a\0b", "ab", "größe ☃"].map(String::from);
    visit_keys(visitor, "string", &strings)?;
    visit_keys(visitor, "bytes", &[vec![], vec![0], vec![1, 1], vec![255], (0..=u8::MAX).collect()])?;
    visit_keys(visitor, "bool", &[false, true])?;
    visit_keys(visitor, "unit", &[()])?;
    visit_keys(visitor, "option", &[None, Some(None), Some(Some(-1i16))])?;
    visit_keys(visitor, "array", &[[0u8, 1, 2], [255, 0, 0]])?;
    let tuple = |text: String| (text.clone(), -7i32, (true,), text.into_bytes(), (1u8, 2u16, 3u64), [Some(9u8), None]);
    visit_keys(visitor, "tuple", &strings.map(tuple))?;
    visit_keys(visitor, RECREATED_MAP, &[-1i64, 1])?;

    visitor.visit(MapDef::<_, _, Json>::new("json"), (0..20).map(order).collect())?;
    visitor.visit(MapDef::<_, _, Postcard>::new("postcard"), (0..20).map(order).collect())?;
    visitor.visit(MapDef::<_, _, Float>::new("custom"), vec![(Descending(9), 0.1), (Descending(2), f64::INFINITY)])
}
