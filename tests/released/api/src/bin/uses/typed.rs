//! `aidb::typed`. The fixtures' maps in `declared.rs` cover every key type and codec, and implement `Key` and `Codec`.

use crate::Done;
use crate::builder::DAY;
use crate::leases::shared;
use aidb::env::StdEnv;
use aidb::lsm::Scoped;
use aidb::typed::{
    CodecError, EncodeKey, EncodeValue, Json, KeyPrefix, KeyRange, KeyWriter, MapIter, MapView, Postcard,
};
use aidb::{DB, ErrorKind, Keyspace, Map, MapDef, Plain, Readable, Result, Snapshot, WriteBatch};
use std::ops::Bound;
use std::path::Path;

pub type OrderKey = (String, u64);
pub const ORDERS: MapDef<OrderKey, String> = MapDef::new("orders");
const NAME: &str = ORDERS.name();

/// An application's type that serves as a prefix, a range and a value.
struct Customer(&'static str);

impl KeyPrefix<OrderKey> for Customer {
    fn encode_prefix(&self, out: &mut KeyWriter) {
        EncodeKey::<String>::encode_key(self.0, out);
    }
}

impl KeyRange<OrderKey> for Customer {
    fn encode_bounds(&self) -> (Bound<KeyWriter>, Bound<KeyWriter>) {
        KeyRange::<OrderKey>::encode_bounds(&((self.0, 0)..=(self.0, u64::MAX)))
    }
}

impl EncodeValue<String, Plain> for Customer {
    fn encode_value(&self, out: &mut Vec<u8>) -> std::result::Result<(), CodecError> {
        out.extend(self.0.bytes());
        Ok(())
    }
}

/// Calls the write methods that maps, batches and transactions share, and leaves Ada's orders 1 and 2.
macro_rules! write_orders {
    ($orders:expr) => {
        $orders.delete_prefix(&("ada",))?;
        $orders.delete_range(("bob", 0)..)?;
        $orders.put(&("ada", 1), "tea")?;
        $orders.put_with_ttl(&("ada".to_owned(), 2), &Customer("ada"), DAY)?;
        $orders.delete(&("ada", 3))?;
    };
}

fn read(orders: &MapView<OrderKey, String, Plain, impl Readable>) -> Result<()> {
    assert_eq!(orders.name(), NAME);
    assert_eq!(orders.get(&("ada", 1))?.as_deref(), Some("tea"));
    assert!(orders.contains_key(&("ada", 2))? && orders.ttl(&("ada", 2))?.is_some() && !orders.is_empty()?);
    assert!(orders.first()? < orders.last()?);

    let scans: [MapIter<(OrderKey, String)>; 9] = [
        orders.range(..),
        orders.range(("ada", 1)..("ada", 3)),
        orders.range(..("ada", 3)),
        orders.range(..=("ada", 2)),
        orders.range((Bound::Excluded(("ada", 0)), Bound::Unbounded)),
        orders.range(Customer("ada")),
        orders.prefix(&("ada",)),
        orders.prefix(&Customer("ada")),
        orders.after(&("ada", 0)),
    ];
    assert_eq!(scans.map(Iterator::count), [2; 9]);
    let keys: MapIter<OrderKey> = orders.iter().after(&("ada", 0)).before(&("ada", 2)).keys().without_caching();
    assert_eq!(keys.rev().collect::<Result<Vec<_>>>()?, [("ada".to_owned(), 1)]);
    Ok(())
}

pub fn all(dir: &Path) -> Done {
    let db = DB::builder(dir).open()?;
    let orders: Map<OrderKey, String, Plain, StdEnv> = shared(db.map(ORDERS)?).clone();
    write_orders!(orders);
    read(&orders)?;
    read(&DB::builder(dir).open_read_only()?.map(ORDERS)?)?;
    let _: [u64; 2] = [orders.approximate_len()?, orders.approximate_bytes(..)?];

    let snapshot = db.snapshot();
    orders.clear()?;
    let before: MapView<OrderKey, String, Plain, Scoped<'_, &Snapshot>> = snapshot.map(&orders);
    read(&before)?;

    let mut batch = WriteBatch::new();
    write_orders!(batch.map(&orders));
    db.write(batch)?;
    db.try_transact(|tx| {
        assert!(tx.map(&orders).get_for_update(&("ada", 1))?.is_some());
        write_orders!(tx.map(&orders));
        read(&tx.map(&orders))
    })?;

    let raw: &Keyspace = orders.raw();
    raw.put(KeyWriter::of::<OrderKey>(&("ada", 1)), b"\xff")?;
    assert!(orders.get(&("ada", 1)).is_err_and(|error| *error.kind() == ErrorKind::Decode));
    assert!(KeyWriter::default().as_ref().is_empty());

    let bytes: Map<Vec<u8>, Vec<u8>> = db.map(MapDef::new("bytes"))?;
    bytes.put(&b"key"[..], &b"value"[..])?;
    assert_eq!(bytes.prefix(&b"k"[..]).count(), 1);
    let json: Map<String, Vec<f64>, Json> = db.map(MapDef::new("json"))?;
    json.put("key", &vec![0.5])?;
    assert_eq!(json.prefix("k").count(), 1);
    let postcard: Map<(u8, u8, u8, u8, u8), char, Postcard> = db.map(MapDef::new("postcard"))?;
    postcard.put(&(1, 2, 3, 4, 5), &'x')?;
    assert_eq!(postcard.prefix(&(1, 2, 3, 4)).count(), 1);
    Ok(db.close()?)
}
