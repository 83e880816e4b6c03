//! A corrupt block or blob costs only the keys in it, which the application can then remove.

use super::{incompressible, pick, with_many_options};
use aidb::env::{Env, OpenMode};
use aidb::lsm::CorruptValue;
use aidb::{DB, KeyspaceOptions, Options, Result, WriteBatch};
use aidb_sim::Simulated;
use std::path::Path;

const DIR: &str = "/db";

fn corrupt_newest(env: &Env, extension: &str) {
    let paths = env.disk().list(DIR.as_ref()).unwrap().into_iter().map(|entry| Path::new(DIR).join(entry.name));
    let newest = paths.filter(|path| path.extension().is_some_and(|found| found == extension)).max().unwrap();
    let file = env.disk().open(&newest, OpenMode::ReadWrite).unwrap();
    file.write_at(b"corrupted", file.len().unwrap() / 2).unwrap();
}

#[test]
fn a_corrupt_block_is_reported_until_a_range_delete_covers_it() {
    with_many_options(|env, _| {
        let options = Options {
            block_bytes: 64,
            block_cache_bytes: 0,
            l0_compaction_files: 2,
            l0_stall_files: 3,
            ..Options::default()
        };
        let engine = DB::open_in(env.clone(), DIR, options)?;
        engine.ingest((0..9u8).map(|key| ([key], incompressible(env, 500))))?;
        corrupt_newest(env, "sst");

        engine.put([0], "")?;
        engine.put([8], "")?;
        engine.force_compaction()?;
        for _ in 0..pick(env, &[0, 8]) {
            engine.put([0], "")?;
            engine.flush()?;
        }
        assert!((2..7).any(|key| engine.get([key]).is_err_and(|error| error.is_corruption())));
        assert!(!engine.validate_integrity()?.is_sound());

        engine.delete_range(&[2][..]..&[7][..])?;
        engine.force_compaction()?;
        assert_eq!(engine.iter().keys().collect::<Result<Vec<_>>>()?.concat(), [0, 1, 7, 8]);
        assert!(engine.validate_integrity()?.to_string().ends_with("sound"));
        engine.close()
    });
}

#[test]
fn a_corrupt_blob_costs_exactly_the_listed_keys() {
    with_many_options(|env, options| {
        let engine = DB::open_in(env.clone(), DIR, options)?;
        let options = KeyspaceOptions { separated_value_bytes_min: Some(32), ..KeyspaceOptions::default() };
        let blobs = engine.keyspace("blobs", options)?;
        let value = incompressible(env, 3200);
        let mut batch = WriteBatch::new();
        batch.put_in(&blobs, "intact", &value[..100]);
        batch.put_in(&blobs, "lost", &value);
        engine.write(batch)?;
        blobs.force_compaction()?;
        corrupt_newest(env, "val");

        let names = |values: Vec<CorruptValue>| Vec::from_iter(values.into_iter().map(|it| (it.keyspace, it.key)));
        let lost = [("blobs".to_owned(), b"lost".to_vec())];
        assert_eq!(names(engine.find_corrupt_values()?), lost);
        if env.below(2) == 0 {
            assert_eq!(names(engine.discard_corrupt_values()?), lost);
        } else {
            blobs.delete("lost")?;
            engine.compact_corrupt_blob_files()?;
        }

        assert_eq!(blobs.get("lost")?, None);
        assert_eq!(blobs.get("intact")?.as_deref(), Some(&value[..100]));
        assert!(engine.corruption_errors().is_empty());
        engine.close()
    });
}
