//! [`Contents`]: the model of the shop's maps, which goes through the releases one by one.

use super::releases::{Definition, Release};
use crate::check::value::StepId;
use aidb_sim::base::chooser::Salted;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const KEYS: u32 = 64;
/// The lifetime of a row that does not expire.
pub(super) const FOREVER: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shelf {
    Front,
    Back,
}
aidb::key_enum!(Shelf { Front = 0, Back = 1 });

pub(super) type ItemKey = (Shelf, Reverse<u8>);
/// Each item has a lifetime, in units that outlast the run.
pub(super) type Rows = BTreeMap<ItemKey, (Item, u32)>;

fn item_key(number: u32) -> ItemKey {
    ([Shelf::Front, Shelf::Back][number as usize % 2], Reverse((number % KEYS / 2) as u8))
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, postcard_schema::Schema)]
pub(super) struct Item {
    pub(super) amount: u32,
    /// A random number from a step, or 0. Other steps copy it, but nothing else depends on it.
    token: u64,
    /// It can make the value large enough for a blob file.
    pub(super) padding: Vec<u8>,
}

impl Item {
    /// Combines two items with the same key. The result shows their order.
    pub(super) fn merge(self, later: Item) -> Item {
        Item { amount: self.amount.wrapping_mul(31).wrapping_add(later.amount), token: later.token, ..self }
    }
}

/// What a step makes of each row.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    Reprice,
    /// Returns another token each time it runs.
    Randomize,
    /// Changes the order of the keys.
    Permute,
    /// Gives pairs of rows the same key.
    Halve,
    /// Makes none, one or two rows.
    FanOut,
    Select {
        is_odd: bool,
    },
    /// Merges the item with the first one from its key on in another map.
    Read(Definition),
}

impl Rule {
    /// Converts a value. `other` is the item that the rule has read, if any.
    pub(super) fn value(self, item: Item, other: Option<Item>, random: impl FnOnce() -> u64) -> Item {
        let item = Item { amount: item.amount.wrapping_mul(3).wrapping_add(1), ..item };
        match (self, other) {
            (Rule::Randomize, _) => Item { token: random(), ..item },
            (_, Some(other)) => item.merge(other),
            (_, None) => item,
        }
    }

    /// Returns the keys under which the converted `item` is written.
    pub(super) fn keys(self, (shelf, Reverse(position)): ItemKey, item: &Item) -> Vec<ItemKey> {
        let number = u32::from(position) * 2 + shelf as u32;
        let numbers = match self {
            Rule::Reprice | Rule::Randomize | Rule::Read(_) => vec![number],
            Rule::Permute => vec![number * 5 + 3],
            Rule::Halve => vec![number / 2],
            Rule::FanOut => (0..item.amount / 8 % 3).map(|at| number + 2 * at).collect(),
            Rule::Select { is_odd } => Vec::from_iter(((item.amount % 2 == 1) == is_odd).then_some(number)),
        };
        numbers.into_iter().map(item_key).collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Contents {
    pub(super) release: u32,
    pub(super) maps: BTreeMap<Definition, Rows>,
}

impl Contents {
    /// Returns the contents once the next release has started.
    pub(super) fn upgraded(mut self, release: &Release) -> Contents {
        let mut tokens = Salted::new(release.number.into());
        for conversion in &release.conversions {
            let mut rows = Rows::new();
            for step in &conversion.steps {
                for (key, (item, lifetime)) in &self.maps[&step.from] {
                    let other =
                        if let Rule::Read(map) = step.rule { self.maps[&map].range(key..).next() } else { None };
                    let item = step.rule.value(item.clone(), other.map(|(_, row)| row.0.clone()), || tokens.bits());
                    for key in step.rule.keys(*key, &item) {
                        let row = match rows.remove(&key) {
                            Some((earlier, longest)) => (earlier.merge(item.clone()), longest.max(*lifetime)),
                            None => (item.clone(), *lifetime),
                        };
                        rows.insert(key, row);
                    }
                }
            }
            self.maps.insert(conversion.to, rows);
        }

        let definitions = release.maps.iter().map(|map| map.definition);
        let maps = definitions.map(|definition| (definition, self.maps.remove(&definition).unwrap_or_default()));
        Contents { release: release.number, maps: maps.collect() }
    }

    /// Numbers the tokens in the order of their first use. The model cannot know them, but it knows which are equal.
    pub(super) fn normalized(mut self) -> Contents {
        let mut numbers = BTreeMap::from([(0, 0)]);
        for (item, _) in self.maps.values_mut().flat_map(BTreeMap::values_mut) {
            let next = numbers.len() as u64;
            item.token = *numbers.entry(item.token).or_insert(next);
        }
        self
    }

    /// Returns the contents after the transaction of step `id`.
    pub(super) fn changed(mut self, id: StepId) -> Contents {
        let mut random = Salted::new(id.into());
        for rows in self.maps.values_mut() {
            for _ in 0..random.pick(&[0, 1, 4, 4, 30]) {
                let amount = random.bits() as u32;
                let item = Item { amount, token: 0, padding: vec![amount as u8; random.pick(&[0, 3, 70])] };
                let number = random.below(KEYS.into()) as u32;
                rows.insert(item_key(number), (item, random.pick(&[1, 2, FOREVER, FOREVER])));
                rows.remove(&item_key(number + 1));
            }
        }
        self
    }
}
