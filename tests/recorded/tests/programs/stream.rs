//! A fast run of small writes to our own engine, whose WAL is then prefaulted, and synced by `msync`.
//!
//! It is here because only an optimized build is fast enough for that.

use crate::value;
use aidb::{DB, Durability};

const KEYS_PER_SYNC: u32 = 1000;

#[test]
fn a_stream_of_mapped_writes_survives() {
    let test = aidb_sim::record(|dir, log| {
        let db = DB::builder(dir).durability(Durability::Os).open()?;
        for key in 0..4 * KEYS_PER_SYNC {
            db.put(key.to_string(), value(key, 1000))?;
            if (key + 1) % KEYS_PER_SYNC == 0 {
                db.persist(Durability::Sync)?;
                log.ack(key + 1);
            }
        }
        Ok(())
    });
    test.states(200).check(|dir, acked: &[u32]| {
        let db = DB::builder(dir).open()?;
        let count = db.iter().count() as u32;
        assert!(acked.iter().all(|acked| *acked <= count), "it has {count} keys after {acked:?}");
        for key in 0..count {
            assert!(db.get(key.to_string())?.is_some_and(|found| *found == *value(key, 1000).as_bytes()));
        }
        Ok(())
    });
}
