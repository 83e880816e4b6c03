//! [`RowWriter`]: the writes that need a transaction, because of a condition, the old row's expiry or an index.

use super::index::{IndexSet, RowBounds};
use super::{Codec, Key, KeyWriter, MapContext, decode_value};
use crate::base::Result;
use crate::lsm::{Keyspace, Lifetime, Transaction};
use aidb_env::planted;
use std::borrow::Cow;
use std::ops::RangeBounds;

/// Writes one row, with its index entries.
pub(crate) struct RowWriter<'a> {
    pub(crate) context: &'a MapContext,
    /// If `None`, the write runs in a transaction of its own.
    pub(crate) transaction: Option<&'a mut Transaction>,
    pub(crate) rows: &'a Keyspace,
    pub(crate) indexes: Option<&'a IndexSet<Keyspace>>,
}

/// A row's value and lifetime, or `None` if it does not exist.
pub(super) type RowState<'a> = Option<(&'a [u8], Lifetime)>;

enum RowChange<'a> {
    Keep,
    Delete,
    Put(Cow<'a, [u8]>, Lifetime),
}

type Decide<'a, 'v> = &'a mut dyn FnMut(RowState<'_>) -> Result<RowChange<'v>>;

/// Whether a write depends on the old row. One that does not can replace a corrupt row.
#[derive(PartialEq, Eq)]
enum OldRow {
    Read,
    Ignored,
}

pub(crate) fn row_bounds<T: AsRef<[u8]>>(range: impl RangeBounds<T>) -> RowBounds {
    (range.start_bound().map(|key| key.as_ref().to_vec()), range.end_bound().map(|key| key.as_ref().to_vec()))
}

impl RowWriter<'_> {
    pub(crate) fn put(self, key: &KeyWriter, value: &[u8], lifetime: Lifetime) -> Result<()> {
        self.write(key.as_ref(), OldRow::Ignored, &mut |_| Ok(RowChange::Put(Cow::Borrowed(value), lifetime))).map(drop)
    }

    pub(crate) fn delete(self, key: &KeyWriter) -> Result<()> {
        self.write(key.as_ref(), OldRow::Ignored, &mut |_| Ok(RowChange::Delete)).map(drop)
    }

    pub(crate) fn put_if_absent(self, key: &KeyWriter, value: &[u8]) -> Result<bool> {
        self.write(key.as_ref(), OldRow::Read, &mut |old| {
            Ok(if old.is_some() { RowChange::Keep } else { RowChange::Put(Cow::Borrowed(value), Lifetime::Forever) })
        })
    }

    pub(crate) fn update<K: Key, V, C: Codec<V>>(
        self,
        key: &KeyWriter,
        update: &mut dyn FnMut(Option<V>) -> Option<V>,
    ) -> Result<Option<V>> {
        let (context, key) = (self.context, key.as_ref());
        let db = self.rows.engine();
        let mut updated = None;
        self.write(key, OldRow::Read, &mut |old| {
            let _in_closure = db.enter_closure();
            updated = update(old.map(|(value, _)| decode_value::<K, V, C>(context, key, value)).transpose()?);
            let lifetime = old.map_or(Lifetime::Forever, |(_, lifetime)| lifetime);
            Ok(match &updated {
                Some(value) => RowChange::Put(Cow::Owned(context.encode::<V, C>(value)?), lifetime),
                None if old.is_some() => RowChange::Delete,
                None => RowChange::Keep,
            })
        })?;
        Ok(updated)
    }

    #[inline(never)]
    pub(crate) fn delete_range(self, range: &RowBounds) -> Result<()> {
        let indexes = self.indexes.expect("other maps delete ranges without a transaction");
        self.run(&mut |transaction| indexes.delete_range(transaction, range).map(|()| true)).map(drop)
    }

    /// Returns true if the row was written.
    #[inline(never)]
    fn write(self, key: &[u8], old_row: OldRow, decide: Decide<'_, '_>) -> Result<bool> {
        let RowWriter { rows, indexes, .. } = self;
        self.run(&mut |transaction| {
            let old = if old_row == OldRow::Read { transaction.get_with_lifetime(rows, key)? } else { None };
            let old = old.as_ref().map(|(value, lifetime)| (&**value, *lifetime));
            let change = decide(old)?;
            let new = match &change {
                RowChange::Keep => return Ok(false),
                RowChange::Delete => None,
                RowChange::Put(value, lifetime) => Some((&**value, *lifetime)),
            };
            planted!("map_update_drops_expiry" => let new = match new {
                Some((value, Lifetime::Until(_))) => Some((value, Lifetime::Forever)),
                other => other,
            });

            if let Some(indexes) = indexes {
                indexes.replace_entries(transaction, key, new)?;
            }
            match new {
                Some((value, lifetime)) => transaction.put_for(rows, key, value, lifetime)?,
                None => transaction.delete_row(rows, key)?,
            }
            Ok(true)
        })
    }

    /// After an error, the transaction has none of the writes of `body`.
    fn run(self, body: &mut dyn FnMut(&mut Transaction) -> Result<bool>) -> Result<bool> {
        match self.transaction {
            Some(transaction) => transaction.atomically(body),
            None => self.rows.engine().try_transact(body),
        }
    }
}
