//! [`Followed`]: what a cluster group knows about the dataset that it replicates.
//!
//! The record is stored with the group's data, so every later leader has it. Its format is in
//! [`position`](crate::psync::position). The server decides from it whether a full resync may replace the data.

use crate::command::store::Store;
use crate::psync::position::{FOLLOWED_KEY, ORDER_KEY, decode_order};
use aidb_engine::base::Result;
use aidb_engine::base::coding::{Decoder, put_u64};
use aidb_engine::lsm::WriteBatch;

const VERSION: u8 = 1;

/// The origin of a replica's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Followed {
    /// The master's ID if it is a cluster, and otherwise 0. `None` if nothing was recorded.
    pub cluster: Option<u64>,
    /// Whether an operator has chosen the master with `REPLICAOF`, and no sync has completed since.
    pub has_consent: bool,
}

impl Followed {
    /// Reads a group's record. A malformed one matches no master.
    pub(in crate::command::db) fn read(store: &dyn Store) -> Result<Followed> {
        let Some(bytes) = store.get(FOLLOWED_KEY)? else { return Ok(Followed::default()) };
        Ok(Followed::decode(&bytes, last_order(store)?).unwrap_or_default())
    }

    /// Adds the record to `writes`. Consent applies only to `order`, because an older release may apply the next one.
    pub(super) fn put(self, writes: &mut WriteBatch, order: u64) {
        writes.put(FOLLOWED_KEY, self.encode(order));
    }

    fn encode(self, order: u64) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_u64(&mut out, if self.has_consent { order } else { 0 });
        if let Some(cluster) = self.cluster {
            put_u64(&mut out, cluster);
        }
        out
    }

    fn decode(bytes: &[u8], order: u64) -> Option<Followed> {
        let mut decoder = Decoder::new(bytes);
        decoder.u8().filter(|&version| version == VERSION)?;
        let consented_order = decoder.u64()?;
        let cluster = if decoder.is_empty() { None } else { Some(decoder.u64()?) };
        decoder.is_empty().then_some(Followed { cluster, has_consent: order > 0 && consented_order == order })
    }
}

/// Returns the number of the last `REPLICAOF` that a group has applied, or 0.
pub(in crate::command::db) fn last_order(store: &dyn Store) -> Result<u64> {
    Ok(store.get(ORDER_KEY)?.and_then(|bytes| decode_order(&bytes)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let followed = Followed { cluster: Some(0x0102), has_consent: true };
        let bytes = b"\x01\x07\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0";
        assert_eq!(followed.encode(7), bytes);
        assert_eq!(Followed::decode(bytes, 7), Some(followed));
        assert_eq!(Followed::decode(bytes, 8), Some(Followed { has_consent: false, ..followed }));
        assert_eq!(Followed::decode(&bytes[..9], 7), Some(Followed { cluster: None, ..followed }));
        assert_eq!(Followed::decode(&bytes[..12], 7), None);
    }
}
