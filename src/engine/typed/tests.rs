//! Key encodings, the catalog, and maps inside batches, snapshots and transactions.

use super::format::decode_exact;
use super::*;
use crate::base::fixtures::read_golden;
use crate::{DB, Error, ErrorKind, KeyspaceOptions, Readable, Result, TransactionOptions, WriteBatch};
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;

const NAMES: MapDef<u64, String> = MapDef::new("names");
const HOUR: Duration = Duration::from_secs(3600);

fn open() -> (DB, Map<u64, String>) {
    let db = DB::builder_in_memory().open().unwrap();
    let names = db.map(NAMES).unwrap();
    (db, names)
}

fn all<T>(items: impl Iterator<Item = Result<T>>) -> Vec<T> {
    items.map(Result::unwrap).collect()
}

#[test]
fn encodings_match_the_golden_bytes() {
    fn line<K: Key>(key: K) -> String {
        let hex: Vec<String> = KeyWriter::of(&key).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{} = {}", K::format_id(), hex.concat())
    }
    let lines = [
        line((1u8, 2u16, 3u32, 4u64)),
        line((i8::MIN, -2i16, 0i32, i64::MAX)),
        line((256u128, -1i128)),
        line((true, None::<u8>, Some(7u8), ())),
        line("a\0é".to_owned()),
        line((vec![0, 1, 2, 255], [0u8, 1])),
    ];
    let golden = String::from_utf8(read_golden("typed_keys.txt")).unwrap();
    assert_eq!(Vec::from_iter(golden.lines()), lines);

    let (db, names) = open();
    names.put(&1, "a\0").unwrap();
    assert_eq!(names.raw().first().unwrap().unwrap().value, b"a\0");
    assert_eq!(db.catalog().unwrap().get("names\0").unwrap().unwrap(), b"\0\0\0\x01u64\0plain string\0");
    assert_eq!(db.catalog().unwrap().get("names\0layout\0").unwrap().unwrap(), b"\0\0\0\x01\0");
}

type Composite = (Vec<u8>, i16, Option<String>);

fn composite() -> impl Strategy<Value = Composite> {
    let bytes = prop::collection::vec(prop::sample::select(vec![0, 1, 2, 255]), 0..3);
    (bytes, prop_oneof![-1i16..2, any::<i16>()], prop::option::of("[\0\u{1}aé]{0,2}"))
}

proptest! {
    #[test]
    fn encoded_keys_sort_and_round_trip(a in composite(), b in composite()) {
        let (encoded_a, encoded_b) = (KeyWriter::of(&a), KeyWriter::of(&b));
        prop_assert_eq!(encoded_a.as_ref().cmp(encoded_b.as_ref()), a.cmp(&b));
        prop_assert_eq!(encoded_a.as_ref().starts_with(encoded_b.as_ref()), a == b);
        prop_assert_eq!(prefix_range::<Composite>(&(&b.0,)).contains(&encoded_a.as_ref().to_vec()), a.0 == b.0);
        prop_assert_eq!(decode_exact(encoded_a.as_ref()), Some(a));
    }
}

#[test]
fn ranges_match_a_btree_set_in_both_directions() {
    let (db, _) = open();
    let set = db.map(MapDef::<i8, ()>::new("set")).unwrap();
    let model = BTreeSet::from([i8::MIN, -1, 0, 1, i8::MAX]);
    for key in &model {
        set.put(key, &()).unwrap();
    }

    let ends = model.iter().flat_map(|key| [Bound::Included(*key), Bound::Excluded(*key)]).chain([Bound::Unbounded]);
    for range in ends.clone().flat_map(|low| ends.clone().map(move |high| (low, high))) {
        let expected = || model.iter().copied().filter(|key| range.contains(key));
        assert_eq!(all(set.range(range).keys()), Vec::from_iter(expected()));
        assert_eq!(all(set.range(range).keys().rev()), Vec::from_iter(expected().rev()));
        assert_eq!(all(set.range(range).after(&-1).before(&1).keys()).len(), usize::from(range.contains(&0)));
    }

    let mut started = set.iter();
    assert!(started.nth(1).is_some() && started.next_back().is_some());
    assert_eq!(all(started.after(&i8::MIN).keys()), [0, 1], "narrowing repeats no entry");
    set.clear().unwrap();
    assert!(set.is_empty().unwrap());
}

#[test]
fn a_map_rejects_other_types_until_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let builder = DB::builder(&dir);
    builder.clone().open().unwrap().map(NAMES).unwrap().put(&1, "Ada").unwrap();

    let signed = MapDef::<i64, String>::new("names");
    let reader = builder.clone().open_read_only().unwrap();
    let db = builder.open().unwrap();
    let other_values = db.map(MapDef::<u64, Vec<u8>>::new("names")).unwrap_err();
    for error in [db.map(signed).unwrap_err(), reader.map(signed).unwrap_err(), other_values] {
        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("map \"names\" has `u64` keys"), "{error}");
    }
    assert_eq!(reader.map(NAMES).unwrap().get(&1).unwrap().unwrap(), "Ada");
    assert_eq!([db.keyspaces(), reader.keyspaces()], [["names"], ["names"]]);

    db.drop_keyspace("names").unwrap();
    db.map(signed).unwrap();
    db.map(NAMES).unwrap_err();
}

#[test]
fn an_untyped_keyspace_is_adopted_only_if_it_decodes() {
    let (db, _) = open();
    db.keyspace("old", KeyspaceOptions::default()).unwrap().put([0, 7], "Ada").unwrap();
    assert_eq!(db.map(MapDef::<u64, String>::new("old")).unwrap_err().kind(), &ErrorKind::InvalidArgument);
    assert_eq!(db.map(MapDef::<u16, String>::new("old")).unwrap().get(&7).unwrap().unwrap(), "Ada");
}

#[test]
fn an_undecodable_entry_affects_no_other() {
    let (_db, names) = open();
    names.raw().put(KeyWriter::of(&7u64), [0xff]).unwrap();
    names.put(&8, "Ada").unwrap();
    names.raw().put("stray", "").unwrap();

    let error = names.get(&7).unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::Decode);
    assert!(error.to_string().contains("key 7 in map \"names\""), "{error}");
    assert_eq!(std::io::Error::from(error).kind(), std::io::ErrorKind::InvalidData);
    assert_eq!(Vec::from_iter(names.iter().map(|entry| entry.is_ok())), [false, true, false]);
    assert_eq!(all(names.range(..9).keys()), [7, 8]);
}

#[test]
fn an_oversized_key_fails_its_whole_batch() {
    let (db, _) = open();
    let ids = db.map(MapDef::<String, u8>::new("ids")).unwrap();
    let oversized = "x".repeat(65_535);
    let mut batch = WriteBatch::new();
    batch.map(&ids).put("small", &1).unwrap();
    assert_eq!(batch.map(&ids).put(&oversized, &2).unwrap_err().kind(), &ErrorKind::InvalidArgument);
    db.write(batch).unwrap_err();
    assert!(ids.is_empty().unwrap() && ids.get(&oversized).unwrap().is_none());
}

#[test]
fn every_view_reads_its_own_state() {
    /// Returns the keys, and whether each of them expires.
    fn state(names: &MapView<u64, String, Plain, impl Readable>) -> Vec<(u64, bool)> {
        all(names.iter().keys()).into_iter().map(|key| (key, names.ttl(&key).unwrap().is_some())).collect()
    }
    let (db, names) = open();
    let mut batch = WriteBatch::new();
    for key in 1..=3 {
        batch.map(&names).put_with_ttl(&key, "old", HOUR).unwrap();
    }
    db.write(batch).unwrap();
    let snapshot = db.snapshot();

    let mut tx = db.transaction(TransactionOptions::default());
    tx.map(&names).delete_range(..2).unwrap();
    tx.map(&names).put(&2, "new").unwrap();
    tx.map(&names).put_with_ttl(&4, "new", HOUR).unwrap();
    assert_eq!([1, 4].map(|key| tx.map(&names).ttl(&key).unwrap()), [None, Some(HOUR)]);
    assert_eq!(state(&tx.map(&names)), [(2, false), (3, true), (4, true)]);
    tx.commit().unwrap();

    assert_eq!(state(&names), [(2, false), (3, true), (4, true)]);
    assert_eq!(state(&snapshot.map(&names)), [(1, true), (2, true), (3, true)]);
    assert_eq!(snapshot.map(&open().1).get(&1).unwrap_err().kind(), &ErrorKind::InvalidArgument);
}

#[test]
fn try_transact_retries_conflicts_but_not_errors_or_panics() {
    let (db, names) = open();
    let mut runs = 0;
    let rejected = db.try_transact(|tx| {
        runs += 1;
        tx.map(&names).put(&2, "never committed")?;
        if tx.map(&names).contains_key(&1)? {
            return Err(Error::conflict("the application's own error"));
        }
        std::thread::scope(|scope| scope.spawn(|| names.put(&1, "a concurrent write")).join().unwrap())
    });
    assert!(rejected.unwrap_err().to_string().contains("own error"));
    assert_eq!(runs, 2);

    let panicked: Result<()> = db.try_transact(|tx| {
        tx.map(&names).delete(&1)?;
        panic!("a bug")
    });
    assert_eq!(panicked.unwrap_err().kind(), &ErrorKind::Panicked);
    assert_eq!(all(names.iter().keys()), [1]);
}

#[test]
#[allow(clippy::disallowed_types, reason = "two real threads meet at a barrier")]
fn try_transact_retries_a_deadlock_that_the_closure_hides() {
    let (db, names) = open();
    let both_locked = std::sync::Barrier::new(2);
    let options = TransactionOptions { pessimistic: true, lock_timeout: HOUR, ..TransactionOptions::default() };
    let write_both = |first: u64, second: u64| {
        let mut is_first_run = true;
        let done = db.try_transact_with(options, |tx| {
            tx.map(&names).put(&first, &first.to_string())?;
            if std::mem::take(&mut is_first_run) {
                both_locked.wait();
            }
            tx.map(&names).put(&second, &first.to_string()).map_err(|_| CodecError::from("opaque"))
        });
        done.unwrap();
    };
    std::thread::scope(|scope| {
        scope.spawn(|| write_both(1, 2));
        write_both(2, 1);
    });
    assert_eq!(names.get(&1).unwrap(), names.get(&2).unwrap());
}

#[cfg(all(feature = "serde-json", feature = "postcard"))]
#[test]
fn json_values_can_gain_fields_and_postcard_detects_lost_ones() {
    #[derive(Debug, serde::Serialize, serde::Deserialize, postcard_schema::Schema)]
    struct User {
        age: u8,
    }
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize, postcard_schema::Schema)]
    struct Account {
        age: u8,
        #[serde(default)]
        is_admin: bool,
    }

    let (db, _) = open();
    db.map(MapDef::<u8, User, Json>::new("json")).unwrap().put(&1, &User { age: 36 }).unwrap();
    let account = db.map(MapDef::<u8, Account, Json>::new("json")).unwrap().get(&1).unwrap().unwrap();
    assert_eq!(account, Account { age: 36, is_admin: false });
    db.map(MapDef::<u8, User, Postcard>::new("json")).unwrap_err();

    let accounts = db.map(MapDef::<u8, Account, Postcard>::new("postcard")).unwrap();
    accounts.put(&1, &account).unwrap();
    assert_eq!(accounts.get(&1).unwrap(), Some(account));
    db.map(MapDef::<u8, User, Postcard>::new("postcard")).unwrap_err();
}

#[cfg(feature = "serde-json")]
#[test]
fn json_rejects_values_that_it_could_not_read_back() {
    let (db, _) = open();
    let map = db.map(MapDef::<u8, (f64, serde_json::Value), Json>::new("json")).unwrap();
    let nested = |depth: usize| (1..depth).fold(serde_json::json!(0), |inner, _| vec![inner].into());
    map.put(&1, &(0.5, serde_json::Value::Null)).unwrap();
    map.put(&1, &(0.5, nested(127))).unwrap();

    for unreadable in [(f64::NAN, nested(1)), (0.5, nested(128))] {
        assert_eq!(map.put(&1, &unreadable).unwrap_err().kind(), &ErrorKind::InvalidArgument);
    }
    assert_eq!(map.get(&1).unwrap(), Some((0.5, nested(127))));
}

#[cfg(all(feature = "serde-json", not(loom)))]
#[tokio::test]
async fn every_write_is_checked_unless_the_map_opts_out() {
    let async_db = DB::builder_in_memory().open_async().await.unwrap();
    let async_map = async_db.map(MapDef::<u8, Option<f64>, Json>::new("json")).await.unwrap();
    let (db, map) = (async_db.engine.target(), async_map.as_ref());
    map.put(&1, &Some(0.5)).unwrap();

    let lossy = Some(f64::INFINITY);
    let mut batch = WriteBatch::new();
    let mut tx = db.transaction(TransactionOptions::default());
    let results = [
        map.put(&1, &lossy),
        map.put_with_ttl(&1, &lossy, HOUR),
        batch.map(map).put(&1, &lossy),
        batch.map(map).put_with_ttl(&1, &lossy, HOUR),
        tx.map(map).put(&1, &lossy),
        tx.map(map).put_with_ttl(&1, &lossy, HOUR),
        async_map.put(&1, &lossy).await,
        async_map.put_with_ttl(&1, &lossy, HOUR).await,
    ];
    for result in results {
        assert_eq!(result.unwrap_err().kind(), &ErrorKind::InvalidArgument);
    }
    tx.commit().unwrap();
    db.write(batch).unwrap();
    assert_eq!(map.get(&1).unwrap(), Some(Some(0.5)));

    db.map(MapDef::<u8, Option<f64>, Unchecked<Json>>::new("json")).unwrap().put(&1, &lossy).unwrap();
    assert_eq!(map.get(&1).unwrap(), Some(None));
}

#[derive(Debug, PartialEq)]
struct Newtype<K>(K);

impl<K: Key> EncodeKey for Newtype<K> {
    fn encode_key(&self, out: &mut KeyWriter) {
        self.0.encode_key(out);
    }
}

impl<K: Key> Key for Newtype<K> {
    fn format_id() -> String {
        K::format_id()
    }

    fn decode_key(input: &mut &[u8]) -> Option<Self> {
        K::decode_key(input).map(Newtype)
    }
}

#[test]
fn a_newtype_and_its_inner_type_do_not_share_a_map() {
    fn assert_exclusive<V: Key + PartialEq, Other: Key>(value: V) {
        let dir = tempfile::tempdir().unwrap();
        let db = DB::builder(&dir).open().unwrap();
        let (own, other) = (MapDef::<u8, V>::new("map"), MapDef::<u8, Other>::new("map"));
        let map = db.map(own).unwrap();
        db.map(other).unwrap_err();
        map.put(&1, &value).unwrap();

        let reader = DB::builder(&dir).open_read_only().unwrap();
        for error in [db.map(other).unwrap_err(), reader.map(other).unwrap_err()] {
            assert!(error.to_string().contains("encoded differently"), "{error}");
        }
        assert_eq!(reader.map(own).unwrap().get(&1).unwrap(), Some(value));
        db.drop_keyspace("map").unwrap();
        db.map(other).unwrap();
    }
    assert_exclusive::<_, String>(Newtype("Ada".to_owned()));
    assert_exclusive::<_, Newtype<Vec<u8>>>(vec![7, 0]);

    let (db, _) = open();
    db.map(MapDef::<String, u8>::new("ids")).unwrap().put("Ada", &7).unwrap();
    let wrapped = db.map(MapDef::<Newtype<String>, Newtype<u8>>::new("ids")).unwrap();
    assert_eq!(all(wrapped.iter()), [(Newtype("Ada".into()), Newtype(7))]);
}

#[test]
fn maps_without_a_layout_stay_readable() {
    const WRAPPED: MapDef<u64, Newtype<String>> = MapDef::new("names");
    let as_released = |values: &[&str]| {
        let (db, names) = open();
        db.catalog().unwrap().delete("names\0layout\0").unwrap();
        for (key, value) in (0u64..).zip(values) {
            names.raw().put(KeyWriter::of(&key), value).unwrap();
        }
        db
    };

    let verbatim = as_released(&["Ada"]);
    verbatim.map(WRAPPED).unwrap_err();
    assert_eq!(verbatim.map(NAMES).unwrap().get(&0).unwrap().unwrap(), "Ada");

    // Either type could have stored this, until the newtype claims the map.
    let terminated = as_released(&["Ada\0"]);
    assert_eq!(terminated.map(NAMES).unwrap().get(&0).unwrap().unwrap(), "Ada\0");
    assert_eq!(terminated.map(WRAPPED).unwrap().get(&0).unwrap().unwrap().0, "Ada");
    terminated.map(NAMES).unwrap_err();

    let mixed = as_released(&["Ada", "Grace\0", "Edsger"]);
    for _ in 0..2 {
        assert_eq!(mixed.map(NAMES).unwrap().get(&0).unwrap().unwrap(), "Ada");
        assert_eq!(mixed.map(WRAPPED).unwrap().get(&1).unwrap().unwrap().0, "Grace");
    }
}
