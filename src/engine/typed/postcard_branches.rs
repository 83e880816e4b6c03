//! [`Branches`]: decides which [`Postcard`](super::Postcard) writes have to be decoded.
//!
//! A schema does not prove that a type can read what it writes: a field's `Deserialize` may need a self-describing
//! format, as that of a decimal number often does. Decoding every write would be slow, so the process decodes only the
//! first write that takes each [branch](Observer::branch) of a type.
//!
//! **Checked by** `a_field_that_cannot_be_read_back_is_refused_wherever_it_is`.

use super::serializer::{Hazard, Observer};
use crate::base::hash::scatter;
use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The branches of all types that have been decoded, in a two-way cache. Losing one only costs another decode.
static DECODED: [[AtomicU64; 2]; 2048] = [const { [const { AtomicU64::new(0) }; 2] }; 2048];

/// Observes one write.
pub(super) struct Branches {
    /// Stands for the type, or is `None` if no write is decoded.
    type_id: Option<u64>,
    new: RefCell<Vec<u64>>,
    /// Postcard drops the messages of custom errors, so they are kept here.
    pub(super) hazard: Cell<Option<(&'static str, Hazard)>>,
}

fn slots(id: u64) -> &'static [AtomicU64; 2] {
    &DECODED[id as usize % DECODED.len()]
}

impl Branches {
    #[inline]
    pub(super) fn of(type_id: Option<u64>) -> Branches {
        let branches = Branches { type_id, new: RefCell::default(), hazard: Cell::new(None) };
        branches.branch(0);
        branches
    }

    /// Calls `decode` if the write has taken a new branch.
    #[inline]
    pub(super) fn check<E>(self, decode: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let new = self.new.into_inner();
        if !new.is_empty() {
            decode()?;
        }
        for id in new {
            let [first, second] = slots(id);
            if first.load(Relaxed) != id {
                second.store(first.swap(id, Relaxed), Relaxed);
            }
        }
        Ok(())
    }
}

impl Observer for Branches {
    fn hazard(&self, field: &'static str, hazard: Hazard) {
        self.hazard.set(Some((field, hazard)));
    }

    #[inline]
    fn branch(&self, path: u64) {
        let Some(type_id) = self.type_id else { return };
        let id = scatter(type_id ^ path);
        if slots(id).iter().all(|slot| slot.load(Relaxed) != id) {
            self.new.borrow_mut().push(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::typed::{Codec, Postcard};
    use postcard_schema::Schema;
    use postcard_schema::schema::DataModelType;
    use serde::de::IgnoredAny;
    use serde::{Deserialize, Deserializer, Serialize};
    use std::collections::BTreeMap;

    /// Is written as a string, but asks the format what it reads.
    #[derive(Serialize)]
    struct Decimal(String);

    impl<'de> Deserialize<'de> for Decimal {
        fn deserialize<D: Deserializer<'de>>(format: D) -> Result<Decimal, D::Error> {
            format.deserialize_any(IgnoredAny).map(|_| Decimal(String::new()))
        }
    }

    impl Schema for Decimal {
        const SCHEMA: &'static DataModelType = String::SCHEMA;
    }

    #[derive(Serialize, Deserialize, Schema)]
    enum Payment {
        Free(u8),
        Card(Decimal),
        Cash { amount: Decimal },
    }

    type Order = (Option<u8>, Option<Decimal>, Vec<Payment>, BTreeMap<Option<u8>, Option<Decimal>>);

    #[test]
    fn a_field_that_cannot_be_read_back_is_refused_wherever_it_is() {
        let price = || Decimal("1.5".into());
        let free = || (Some(1), None, vec![Payment::Free(0)], BTreeMap::from([(Some(1), None)]));
        let changes: [&dyn Fn(&mut Order); 4] = [
            &|order| order.1 = Some(price()),
            &|order| order.2.push(Payment::Card(price())),
            &|order| order.2.push(Payment::Cash { amount: price() }),
            &|order| drop(order.3.insert(Some(2), Some(price()))),
        ];
        for change in [changes; 2].concat() {
            let mut order: Order = free();
            Postcard::encode(&order, &mut Vec::new()).unwrap();
            change(&mut order);
            let error = Postcard::encode(&order, &mut Vec::new()).unwrap_err();
            assert!(error.to_string().contains("self-describing"), "{error}");
        }
        Postcard::encode(&price(), &mut Vec::new()).unwrap_err();
    }
}
