//! Tests that a closure can change its database only through its transaction.

use super::on_another_thread;
use crate::lsm::{DB, KeyspaceOptions, TransactionOptions, WriteBatch};
use crate::{Error, ErrorKind, MapDef, Result};
use std::time::Duration;

const BALANCES: MapDef<String, i64> = MapDef::new("balances");
const OLD: MapDef<String, i64> = MapDef::new("old");

fn open() -> DB {
    DB::builder_in_memory().open().unwrap()
}

/// A call that takes a closure, as a function that runs its second argument in that closure.
type Call = fn(&DB, &dyn Fn());

const CALLS: [Call; 6] = [
    |db, inner| {
        let rolled_back = db.try_transact(|_| {
            inner();
            Err::<(), _>(Error::not_found("the closure gives up"))
        });
        assert_eq!(*rolled_back.unwrap_err().kind(), ErrorKind::NotFound);
    },
    |db, inner| db.transact(TransactionOptions::default(), |_| Ok(nothing(inner))).map(drop).unwrap(),
    |db, inner| db.fetch_update("key", |_| nothing(inner).map(|_| "")).map(drop).unwrap(),
    |db, inner| db.default_keyspace().fetch_update("key", |_| nothing(inner).map(|_| "")).map(drop).unwrap(),
    |db, inner| db.map(BALANCES).unwrap().update("ada", |_| nothing(inner)).map(drop).unwrap(),
    |db, inner| {
        let mut transaction = db.transaction(TransactionOptions::default());
        transaction.map(&db.map(BALANCES).unwrap()).update("ada", |_| nothing(inner)).unwrap();
    },
];

fn nothing(inner: &dyn Fn()) -> Option<i64> {
    inner();
    None
}

const WRITES: [fn(&DB) -> Result<()>; 17] = [
    |db| db.put("bob", ""),
    |db| db.delete("bob"),
    |db| db.clear(),
    |db| db.compare_and_set("bob", None, Some(b"")).map(drop),
    |db| db.ingest([("bob", "")]).map(drop),
    |db| db.keyspace("other", KeyspaceOptions::default())?.put("bob", ""),
    |db| db.drop_keyspace("other").map(drop),
    |db| db.map(BALANCES)?.put("bob", &1),
    |db| db.map(BALANCES)?.put_with_ttl("bob", &1, Duration::from_secs(60)),
    |db| db.map(BALANCES)?.put_if_absent("bob", &1).map(drop),
    |db| db.map(BALANCES)?.update("bob", |_| Some(1)).map(drop),
    |db| db.map(BALANCES)?.clear(),
    |db| db.drop_map(OLD).map(drop),
    |db| db.try_transact(|tx| tx.put("bob", "")),
    |db| {
        let mut transaction = db.transaction(TransactionOptions::default());
        transaction.put("bob", "")?;
        transaction.commit().map(drop)
    },
    |db| {
        let mut batch = WriteBatch::new();
        batch.put("bob", "");
        db.write(batch).map(drop)
    },
    |db| {
        let mut batch = db.ingest_batch();
        batch.put("bob", "")?;
        batch.commit().map(drop)
    },
];

#[test]
fn every_write_fails_inside_every_closure() {
    let db = open();
    db.map(BALANCES).unwrap();
    db.map(OLD).unwrap();
    let seq = db.visible_seq();
    for call in CALLS {
        for (number, write) in WRITES.iter().enumerate() {
            call(&db, &|| {
                let error = write(&db).expect_err(&format!("write {number}"));
                assert!(error.to_string().contains("inside a transaction closure"), "write {number}: {error}");
            });
        }
    }
    assert_eq!(db.visible_seq(), seq);

    for write in WRITES {
        let db = open();
        CALLS[0](&db, &|| ());
        write(&db).unwrap();
    }
}

#[test]
fn a_closure_can_draw_ids_open_maps_and_write_elsewhere() {
    let other = open();
    for call in CALLS {
        let db = open();
        call(&db, &|| {
            assert_eq!(db.sequence("ids").unwrap().next().unwrap(), 1);
            other.put("key", "").unwrap();
            on_another_thread(|| db.put("unrelated", "")).unwrap();
            assert!(db.try_transact(|tx| tx.get("unrelated")).unwrap().is_some());
            assert!(db.put("bob", "").is_err());
        });
        assert_eq!(db.sequence("ids").unwrap().next().unwrap(), 2);
    }
}

#[test]
fn closures_of_several_databases_nest() {
    fn nest(open_closures: &[&DB]) {
        assert!(open_closures.iter().all(|db| db.put("key", "").is_err()));
        if open_closures.len() < 7 {
            let db = open();
            CALLS[0](&db, &|| nest(&[open_closures, &[&db]].concat()));
            db.put("key", "").unwrap();
            assert!(open_closures.iter().all(|db| db.put("key", "").is_err()));
        }
    }
    nest(&[]);
}

#[test]
fn a_thread_can_write_again_after_its_closure_has_panicked() {
    let db = open();
    for call in CALLS {
        let call = std::panic::AssertUnwindSafe(|| call(&db, &|| panic!("on purpose")));
        assert!(std::panic::catch_unwind(call).is_err());
        db.put("other", "").unwrap();
    }
}
