//! Typed maps under crashes and disk faults: their values, and the catalog that records their types.

use aidb::typed::{EncodeKey, Key, KeyWriter};
use aidb::{Engine, ErrorKind, Json, MapDef, Options, Result, WriteBatch};
use aidb_sim::SimEnv;
use std::cell::Cell;

const ORDERS: u32 = 8;
const PRICES: MapDef<u32, Vec<Option<f64>>, Json> = MapDef::new("prices");
const BUYERS: MapDef<u32, Email> = MapDef::new("buyers");

#[derive(Debug, PartialEq)]
struct Email(String);

impl EncodeKey for Email {
    fn encode_key(&self, out: &mut KeyWriter) {
        self.0.encode_key(out);
    }
}

impl Key for Email {
    fn format_id() -> String {
        String::format_id()
    }

    fn decode_key(input: &mut &[u8]) -> Option<Email> {
        String::decode_key(input).map(Email)
    }
}

fn prices_of(order: u32) -> Vec<Option<f64>> {
    (0..1 << order).map(|cents| Some(f64::from(cents) / 100.0 * 1.19)).collect()
}

fn buyer_of(order: u32) -> Email {
    Email(format!("buyer\0{order}@example.org"))
}

/// Writes each order to both maps atomically, together with a put that the codec rejects.
fn place_orders(env: &SimEnv, acknowledged: &Cell<u32>) -> Result<()> {
    let db = Engine::open_in(env.clone(), "/db", Options::default())?;
    let (prices, buyers) = (db.map(PRICES)?, db.map(BUYERS)?);
    let lossy = vec![Some(f64::INFINITY)];
    for order in acknowledged.get()..ORDERS {
        if env.below(2) == 0 {
            let mut batch = WriteBatch::new();
            batch.map(&prices).put(&order, &prices_of(order))?;
            batch.map(&prices).put(&order, &lossy).unwrap_err();
            batch.map(&buyers).put(&order, &buyer_of(order))?;
            db.write(batch)?;
        } else {
            db.try_transact(|tx| {
                tx.map(&prices).put(&order, &prices_of(order))?;
                tx.map(&prices).put(&order, &lossy).unwrap_err();
                tx.map(&buyers).put(&order, &buyer_of(order))
            })?;
        }
        acknowledged.set(order + 1);
        if env.below(8) == 0 {
            db.flush()?;
        }
    }
    db.close()
}

fn check_orders(env: &SimEnv, acknowledged: &Cell<u32>) -> Result<()> {
    let db = Engine::open_in(env.clone(), "/db", Options::default())?;
    // These types would decode the data, so only the catalog can refuse them. Try them before it can be rewritten.
    if acknowledged.get() > 0 {
        for name in [PRICES.name(), BUYERS.name()] {
            let error = db.map(MapDef::<u32, String>::new(name)).expect_err("the catalog lost a record");
            if *error.kind() != ErrorKind::InvalidArgument {
                return Err(error);
            }
        }
    }

    let prices: Vec<_> = db.map(PRICES)?.iter().collect::<Result<_>>()?;
    let buyers: Vec<_> = db.map(BUYERS)?.iter().collect::<Result<_>>()?;
    let stored = prices.len() as u32;
    assert!(stored >= acknowledged.get(), "an acknowledged order was lost");
    assert_eq!(prices, Vec::from_iter((0..stored).map(|order| (order, prices_of(order)))));
    assert_eq!(buyers, Vec::from_iter((0..stored).map(|order| (order, buyer_of(order)))));
    db.close()
}

#[test]
fn crashes_change_neither_the_values_nor_the_types_of_a_map() {
    aidb_sim::test(0..20).run(place_orders, check_orders);
}
