//! Opening a map keeps out of application code, and still refuses a changed type.

use super::tests::legacy;
use crate::typed::record::{self, EncodedShapes};
use crate::{DB, ErrorKind, MapDef, Postcard, Unchecked, typed::KeyWriter};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use tempfile::TempDir;

/// The number of times that application code has started, for each test.
static CALLS: [AtomicU32; 7] = [const { AtomicU32::new(0) }; 7];

/// Stands for an interned string, whose `Deserialize` takes a lock.
#[derive(Debug, Serialize)]
struct Tag<const TEST: usize>(String);

impl<'de, const TEST: usize> Deserialize<'de> for Tag<TEST> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        CALLS[TEST].fetch_add(1, Relaxed);
        Ok(Tag(String::deserialize(deserializer).unwrap()))
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Post<T, Likes = u64, Age = u64> {
    tag: T,
    author: Author<T, Age>,
    likes: Likes,
}

#[derive(Debug, Serialize, Deserialize)]
struct Author<T, Age> {
    teams: Vec<T>,
    age: Age,
}

fn post<T>(tag: impl Fn() -> T) -> Post<T> {
    Post { tag: tag(), author: Author { teams: vec![tag(), tag()], age: 36 }, likes: 1000 }
}

fn posts<V: Serialize + DeserializeOwned>(is_versioned: bool) -> MapDef<'static, u8, V, Postcard> {
    if is_versioned { MapDef::new("posts").version(1) } else { MapDef::new("posts") }
}

#[derive(Clone, Copy, Debug)]
enum Record {
    Current,
    Legacy,
    Missing,
}

/// Returns a closed database with one post. A legacy record describes tags that are read as strings.
fn stored<T: Serialize + DeserializeOwned>(post: &Post<T>, record: Record) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let db = DB::builder(&dir).open().unwrap();
    let unrecorded = db.map(MapDef::<u8, Post<T>, Unchecked<Postcard>>::new("posts")).unwrap();
    match record {
        Record::Current => db.map(posts(false)).unwrap().put(&1, post).unwrap(),
        Record::Legacy | Record::Missing => unrecorded.put(&1, post).unwrap(),
    }
    if let Record::Legacy = record {
        let root =
            [(".tag", "string", 1), (".author.teams", "list", 2), (".author.age", "u64", 0), (".likes", "u64", 0)];
        let shapes = EncodedShapes(legacy(&[&root, &[("", "u8", 0)], &[("", "string", 1)]]).legacy);
        let shapes = KeyWriter::of(&(unrecorded.raw().id(), shapes));
        db.catalog().unwrap().put(record::legacy_shapes_key("posts", 1), shapes).unwrap();
    }
    dir
}

#[test]
fn opening_runs_no_application_code() {
    use Record::*;
    for (record, is_versioned) in [(Current, true), (Legacy, true), (Current, false), (Legacy, false), (Missing, false)]
    {
        let post = post(|| Tag::<0>("rust".into()));
        let dir = stored(&post, record);
        // The second round finds the record that the first has written.
        for _ in 0..2 {
            CALLS[0].store(0, Relaxed);
            let db = DB::builder(&dir).open().unwrap();
            let map = db.map(posts::<Post<Tag<0>>>(is_versioned)).unwrap();
            DB::builder(&dir).open_read_only().unwrap().map(posts::<Post<Tag<0>>>(is_versioned)).unwrap();
            assert_eq!(CALLS[0].load(Relaxed), 0, "{record:?}, {is_versioned}");

            assert_eq!(map.get(&1).unwrap().unwrap().likes, 1000);
            map.put(&2, &post).unwrap();
        }
    }
}

#[test]
fn opening_keeps_out_of_application_code_inside_or_around_other_types() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "Author<u8, u8>")]
    struct Converted(Author<u8, u8>);
    impl From<Author<u8, u8>> for Converted {
        fn from(author: Author<u8, u8>) -> Converted {
            CALLS[1].fetch_add(1, Relaxed);
            Converted(author)
        }
    }
    fn assert_no_calls<T: Serialize + DeserializeOwned>(tag: impl Fn() -> T) {
        let dir = stored(&post(tag), Record::Current);
        CALLS[1].store(0, Relaxed);
        DB::builder(&dir).open().unwrap().map(posts::<Post<T>>(true)).unwrap();
        assert_eq!(CALLS[1].load(Relaxed), 0, "{}", std::any::type_name::<T>());
    }
    assert_no_calls(|| Some(Box::new(Tag::<1>("rust".into()))));
    assert_no_calls(|| (1u8, std::cell::RefCell::new(Tag::<1>("rust".into()))));
    assert_no_calls(|| Converted(Author { teams: vec![1], age: 2 }));
}

#[test]
fn opening_keeps_out_of_new_application_code() {
    for is_versioned in [false, true] {
        let dir = stored(&post(|| "rust".to_owned()), Record::Current);
        CALLS[4].store(0, Relaxed);
        let map = DB::builder(&dir).open().unwrap().map(posts::<Post<Tag<4>>>(is_versioned)).unwrap();
        assert_eq!(CALLS[4].load(Relaxed), 0);
        assert_eq!(map.get(&1).unwrap().unwrap().tag.0, "rust");
    }
}

#[test]
fn opening_does_not_complete_unknown_application_code_around_a_derived_struct() {
    #[derive(Debug, Serialize)]
    struct Interned(Author<String, u64>);
    impl<'de> Deserialize<'de> for Interned {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let author = Author::deserialize(deserializer);
            CALLS[5].fetch_add(1, Relaxed);
            author.map(Interned)
        }
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Changed<Likes> {
        tag: String,
        author: Interned,
        likes: Likes,
    }

    for (record, is_versioned) in [(Record::Current, false), (Record::Current, true), (Record::Legacy, true)] {
        let dir = stored(&post(|| "rust".to_owned()), record);
        CALLS[5].store(0, Relaxed);
        let db = DB::builder(&dir).open().unwrap();
        let map = db.map(posts::<Changed<u64>>(is_versioned)).unwrap();
        db.map(posts::<Changed<i64>>(true)).unwrap_err();
        assert_eq!(CALLS[5].load(Relaxed), 0, "{record:?}, {is_versioned}");
        assert_eq!(map.get(&1).unwrap().unwrap().likes, 1000);
    }
}

#[test]
fn an_unversioned_map_refuses_a_change_next_to_a_derived_newtype_on_opening() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Id(u64);

    let dir = stored(&post(|| Id(1)), Record::Current);
    DB::builder(&dir).open().unwrap().map(posts::<Post<Id, i64>>(false)).unwrap_err();
}

#[test]
fn an_unchecked_write_runs_no_deserialize() {
    let definition = MapDef::<u8, Post<Tag<6>>, Unchecked<Postcard>>::new("posts").version(1);
    let post = post(|| Tag::<6>("rust".into()));
    let legacy = stored(&post, Record::Legacy);
    for dir in [tempfile::tempdir().unwrap(), legacy, stored(&post, Record::Current)] {
        CALLS[6].store(0, Relaxed);
        for key in [2, 3] {
            DB::builder(&dir).open().unwrap().map(definition).unwrap().put(&key, &post).unwrap();
        }
        assert_eq!(CALLS[6].load(Relaxed), 0);
    }
}

#[test]
fn a_versioned_map_refuses_a_change_next_to_application_code_on_opening() {
    for record in [Record::Current, Record::Legacy] {
        let dir = stored(&post(|| Tag::<2>("rust".into())), record);
        CALLS[2].store(0, Relaxed);
        let db = DB::builder(&dir).open().unwrap();
        let refusals = [
            (db.map(posts::<Post<Tag<2>, i64, u64>>(true)).unwrap_err(), "`value.likes` has i64"),
            (db.map(posts::<Post<Tag<2>, u64, i64>>(true)).unwrap_err(), "`value.age` has i64"),
            (db.map(posts::<(u64, Tag<2>)>(true)).unwrap_err(), "has u64 in place of string"),
        ];
        for (error, message) in refusals {
            assert!(*error.kind() == ErrorKind::InvalidArgument && error.to_string().contains(message), "{error}");
        }
        assert_eq!(CALLS[2].load(Relaxed), 0);
    }
}

#[test]
fn a_change_inside_application_code_fails_at_the_first_read_or_write() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(transparent)]
    struct Id<T>(T);

    let dir = stored(&post(|| Id(1000u64)), Record::Current);
    let db = DB::builder(&dir).open().unwrap();
    let map = db.map(posts::<Post<Id<i64>>>(true)).unwrap();
    assert_eq!(*map.put(&2, &post(|| Id(-1))).unwrap_err().kind(), ErrorKind::InvalidArgument);
    assert_eq!(*map.get(&1).unwrap_err().kind(), ErrorKind::Decode);
}

#[test]
fn the_first_read_records_the_rows_of_an_earlier_release() {
    let dir = stored(&post(|| Tag::<3>("rust".into())), Record::Missing);
    let db = DB::builder(&dir).open().unwrap();
    let map = db.map(posts::<Post<Tag<3>>>(false)).unwrap().clone();
    let later = db.map(posts::<(String, Vec<String>, u64, i64)>(false)).unwrap();
    assert_eq!(*later.get(&1).unwrap_err().kind(), ErrorKind::Decode);
    map.get(&1).unwrap();
    drop((map, later, db));

    let db = DB::builder(&dir).open().unwrap();
    assert_eq!(*db.map(posts::<Post<Tag<3>, i64>>(false)).unwrap().get(&1).unwrap_err().kind(), ErrorKind::Decode);
}

#[test]
fn an_unused_watch_does_not_keep_the_database_open() {
    let dir = stored(&post(String::new), Record::Missing);
    let db = DB::builder(&dir).open().unwrap();
    let (_, _watcher) = db.map(posts::<Post<String>>(false)).unwrap().watch(..).unwrap();
    drop(db);
    DB::builder(&dir).open().unwrap();
}
