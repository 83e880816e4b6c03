//! The releases of the shop: what each one declares, and [`Contents`], the model of its upgrade.
//!
//! A release's number is the version of its maps. Each one converts every price, and moves, drops and adds rows of the
//! stock, depending on the old prices.

use crate::SimEnv;
use crate::check::value::StepId;
use aidb::{Engine, Index, IndexedMap, Map, MapDef, Plain, Postcard, Result, Transaction};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

const ITEMS: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Shelf {
    Front,
    Back,
}
aidb::key_enum!(Shelf { Front = 0, Back = 1 });

type StockKey = (Shelf, Reverse<u8>);
/// An amount, and padding that can make the value large enough for a blob file.
type Price = (u32, Vec<u8>);

const BY_AMOUNT: Index<(u8, Price), (u32, u8)> = Index::unique("amount", |(item, price)| Some((price.0, *item)));
const BY_PADDING: Index<Price, u16> = Index::new("padding", |price| Some(price.1.len() as u16));

fn prices(version: u32) -> MapDef<'static, u8, Price, Postcard> {
    MapDef::new("prices").version(version)
}

fn stock(version: u32) -> MapDef<'static, StockKey, u32> {
    MapDef::new("stock").version(version)
}

fn next_price((amount, padding): Price) -> Price {
    (amount.wrapping_mul(3).wrapping_add(1), padding)
}

fn next_stock((shelf, Reverse(item)): StockKey, count: u32, price: Option<&Price>) -> Vec<(StockKey, u32)> {
    let moved = Reverse(((u32::from(item) * 5 + 3) % ITEMS) as u8);
    let shelves = match count % 7 {
        _ if shelf == Shelf::Back => &[][..],
        0 => &[],
        1 | 2 => &[Shelf::Back, Shelf::Front],
        _ => &[Shelf::Front],
    };
    shelves.iter().map(|shelf| ((*shelf, moved), count.wrapping_add(price.map_or(1, |price| price.0)))).collect()
}

/// Both maps. They do not exist before release 1.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Contents {
    pub(super) release: u32,
    prices: BTreeMap<u8, Price>,
    stock: BTreeMap<StockKey, u32>,
}

impl Contents {
    pub(super) fn upgraded(&self, release: u32) -> Contents {
        let mut new = self.clone();
        while new.release < release {
            let convert = |(key, count): (StockKey, u32)| next_stock(key, count, self.prices.get(&key.1.0));
            new = Contents {
                release: new.release + 1,
                prices: new.prices.into_iter().map(|(item, price)| (item, next_price(price))).collect(),
                stock: new.stock.into_iter().flat_map(convert).collect(),
            };
        }
        new
    }

    /// Returns the contents after the transaction of step `id`.
    pub(super) fn changed(&self, id: StepId) -> Contents {
        let mut new = self.clone();
        for at in 0..[1, 4, 30][id as usize % 3] {
            let number = id.wrapping_add(at).wrapping_mul(0x9e37_79b9) >> 8;
            let item = (number % ITEMS) as u8;
            new.prices.insert(item, (number, vec![item; [0, 3, 70][number as usize % 3]]));
            new.prices.remove(&(item + 1));
            new.stock.insert((Shelf::Front, Reverse(item)), number / ITEMS);
        }
        new
    }
}

/// Makes the stock's step fail at one of its calls.
pub(super) struct RejectedRow {
    position: Option<u32>,
    calls: AtomicU32,
}

impl RejectedRow {
    pub(super) fn new(position: Option<u32>) -> Self {
        RejectedRow { position, calls: AtomicU32::new(0) }
    }

    fn is_next(&self) -> bool {
        self.position == Some(self.calls.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn was_reached(&self) -> bool {
        self.position.is_some_and(|position| position < self.calls.load(Ordering::Relaxed))
    }
}

/// Returns the versions of the prices and the stock, or 0 for a missing map.
pub(super) fn stored_versions(engine: &Engine<SimEnv>) -> Result<[u32; 2]> {
    Ok([engine.map_version("prices")?.unwrap_or(0), engine.map_version("stock")?.unwrap_or(0)])
}

pub(super) struct Maps {
    prices: IndexedMap<u8, Price, Postcard, SimEnv>,
    stock: Map<StockKey, u32, Plain, SimEnv>,
}

impl Maps {
    /// Opens the maps as `release`, which has steps from all earlier ones.
    pub(super) fn open(engine: &Engine<SimEnv>, stored: u32, release: u32, rejected: &RejectedRow) -> Result<Maps> {
        let mut new_prices = engine.migrate(prices(release)).with_keyed(BY_AMOUNT);
        let mut new_stock = engine.migrate(stock(release));
        for old in 1..release {
            new_prices = new_prices.from(old, next_price);
            new_stock = new_stock.convert(stock(old), stock(old + 1), move |key, count, output| {
                if rejected.is_next() {
                    return Err("the row is rejected".into());
                }
                let price = output.old(prices(stored))?.get(&key.1.0)?;
                for (key, count) in next_stock(key, count, price.as_ref()) {
                    output.put(&key, &count)?;
                }
                Ok(())
            });
        }

        // A release that finds the maps up to date has one more index, which it builds beside the other.
        let new_prices = if stored == release { new_prices.with(BY_PADDING) } else { new_prices.without("padding") };
        let (prices, stock) = engine.upgrade((new_prices, new_stock))?;
        Ok(Maps { prices, stock })
    }

    pub(super) fn read(&self, release: u32) -> Result<Contents> {
        let prices = self.prices.iter().collect::<Result<_>>()?;
        let stock = self.stock.iter().collect::<Result<Vec<_>>>()?;
        assert!(stock.is_sorted(), "wrong order: {stock:?}");
        Ok(Contents { release, prices, stock: stock.into_iter().collect() })
    }

    pub(super) fn index_problems(&self, contents: &Contents) -> Result<Vec<String>> {
        let mut problems = Vec::from_iter(self.prices.check_indexes()?.problems.iter().map(ToString::to_string));
        let indexed = self.prices.by_keyed(BY_AMOUNT).iter().collect::<Result<Vec<_>>>()?;
        if indexed.len() != contents.prices.len() || !indexed.is_sorted_by_key(|(_, price)| price.0) {
            problems.push(format!("the index returns {indexed:?}"));
        }
        Ok(problems)
    }

    /// Makes the changes from `old` to `new`.
    pub(super) fn write(&self, transaction: &mut Transaction<SimEnv>, old: &Contents, new: &Contents) -> Result<()> {
        for item in old.prices.keys().filter(|item| !new.prices.contains_key(item)) {
            transaction.map(&self.prices).delete(item)?;
        }
        for (item, price) in new.prices.iter().filter(|(item, price)| old.prices.get(item) != Some(price)) {
            transaction.map(&self.prices).put(item, price)?;
        }
        for (key, count) in new.stock.iter().filter(|(key, count)| old.stock.get(key) != Some(count)) {
            transaction.map(&self.stock).put(key, count)?;
        }
        Ok(())
    }
}
