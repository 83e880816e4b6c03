//! Stores values whose serde attributes hide their structure from the write check.
//!
//! **Invariant:** `Json` accepts a value if and only if it decodes and JSON loses none of it, and `Verified<Json>` if
//! and only if it reads back equal. A rejected value leaves the map as it was.

use super::{pick, with_many_options};
use aidb::{DB, Json, MapDef, Options, Result, Verified};
use aidb_env::Env;
use aidb_sim::Simulated;
use serde::{Deserialize, Serialize, Serializer};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

const PUTS: u32 = 40;
const DOCUMENTS: MapDef<u8, Document, Json> = MapDef::new("documents");
const VERIFIED_DOCUMENTS: MapDef<u8, Document, Verified<Json>> = MapDef::new("documents");

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Document {
    Dynamic(serde_json::Value),
    Tagged(Tagged),
    Untagged(Untagged),
    Flattened {
        #[serde(alias = "title")]
        name: String,
        #[serde(flatten)]
        rest: BTreeMap<String, String>,
    },
    Aliased {
        #[serde(alias = "old", default, skip_serializing_if = "Option::is_none")]
        new: Option<Wrapped>,
        marker: Marker,
    },
    Hosts(BTreeMap<Ipv4Addr, BTreeSet<u16>>),
    Custom(Lowercase),
    Ratio(Option<f64>),
    Sealed(Nonce, Box<Document>),
    List(Vec<Document>),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged {
    Narrow { number: u64 },
    Wide { number: u128 },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Short { x: u8 },
    Long { x: u8, y: u8 },
    Text(String),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Wrapped(Option<u8>);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Marker;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "String")]
struct Lowercase(String);

impl From<String> for Lowercase {
    fn from(text: String) -> Lowercase {
        Lowercase(text.to_lowercase())
    }
}

/// Serializes differently each time, and is not part of the value.
#[derive(Debug, Deserialize)]
struct Nonce(Cell<u64>);

impl Serialize for Nonce {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.0.replace(self.0.get() + 1))
    }
}

impl PartialEq for Nonce {
    fn eq(&self, _: &Nonce) -> bool {
        true
    }
}

impl Document {
    fn is_lost_in_json(&self) -> bool {
        match self {
            Document::Aliased { new: Some(Wrapped(None)), .. } => true,
            // It would read back as `Short`.
            Document::Untagged(Untagged::Long { .. }) => true,
            Document::Ratio(Some(ratio)) => !ratio.is_finite(),
            Document::Sealed(_, document) => document.is_lost_in_json(),
            Document::List(documents) => documents.iter().any(Document::is_lost_in_json),
            _ => false,
        }
    }
}

fn document(env: &Env) -> Document {
    let text = pick(env, &["", "name", "title", "Ada"]).to_owned();
    let number = env.bits();
    let x = number as u8;
    match env.below(13) {
        0 => Document::Dynamic(serde_json::json!({ text: [number, null, 0.1] })),
        1 => Document::Tagged(Tagged::Narrow { number }),
        2 => Document::Tagged(Tagged::Wide { number: number.into() }),
        3 => Document::Untagged(Untagged::Short { x }),
        4 => Document::Untagged(Untagged::Long { x, y: 1 }),
        5 => Document::Untagged(Untagged::Text(text)),
        6 => Document::Flattened { name: text.clone(), rest: BTreeMap::from([(text, String::new())]) },
        7 => Document::Aliased { new: pick(env, &[None, Some(None), Some(Some(x))]).map(Wrapped), marker: Marker },
        8 => Document::Hosts((0..x % 3).map(|host| (Ipv4Addr::new(10, 0, x, host), [80, 443].into())).collect()),
        9 => Document::Custom(Lowercase(text)),
        10 => Document::Ratio(pick(env, &[None, Some(number as f64 / 7.0), Some(f64::INFINITY)])),
        11 => Document::Sealed(Nonce(Cell::new(0)), Box::new(document(env))),
        _ => Document::List((0..x % 3).map(|_| document(env)).collect()),
    }
}

#[test]
fn a_value_is_rejected_only_if_json_would_lose_it() {
    with_many_options(run);
}

fn run(env: &Env, options: Options) -> Result<()> {
    let engine = DB::open_in(env.clone(), "/documents", options)?;
    let map = engine.map(DOCUMENTS)?;
    let verified = engine.map(VERIFIED_DOCUMENTS)?;
    let mut stored = None;
    for _ in 0..PUTS {
        let document = document(env);
        let copy = || serde_json::from_slice::<Document>(&serde_json::to_vec(&document).ok()?).ok();

        for is_verified in [true, false] {
            let (put, is_valid) = match is_verified {
                true => (verified.put(&7, &document), copy().as_ref() == Some(&document)),
                false => (map.put(&7, &document), copy().is_some() && !document.is_lost_in_json()),
            };
            assert_eq!(put.is_ok(), is_valid, "storing {document:?} ({put:?})");
            if is_valid {
                stored = copy();
            }
            assert_eq!(map.get(&7)?, stored);
        }
    }

    engine.force_compaction()?;
    let sizes = (map.approximate_len()?, map.approximate_bytes(..)? > 0);
    assert_eq!(sizes, (stored.is_some().into(), stored.is_some()));
    map.raw().put([7], "{")?;
    assert!(map.get(&7).unwrap_err().to_string().contains('7'), "a decode error must name its key");
    engine.close()
}
