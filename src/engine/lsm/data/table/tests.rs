//! Table tests: building, opening, lookups, iteration and corruption.
#![allow(clippy::disallowed_methods, reason = "damages files behind the engine's back")]

use super::format::BlockHandle;
use super::lookup::Resident;
use super::salvage::Salvage;
use super::*;
use crate::base::hash::hash64;
use crate::base::key::{ValueKind, compare};
use crate::base::limits::KEY_BYTES_MAX;
use crate::base::test_scale::scaled;
use crate::base::{Error, ErrorKind};
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::internal_iterator::testing::{VecIterator, steps, walk};
use crate::lsm::data::ranges::Limits;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::reads::value::Value;
use aidb_env::{Env, OpenMode};
use proptest::prelude::*;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

type Entries = Vec<(Vec<u8>, Tag, Vec<u8>)>;

fn put(seq: u64) -> Tag {
    Tag::new(SeqNum(seq), ValueKind::Put)
}

fn path(dir: &TempDir) -> PathBuf {
    dir.path().join("000007.sst")
}

fn write(path: &Path, options: TableOptions, entries: &Entries) -> TableInfo {
    write_partitioned(path, options, None, entries)
}

/// Writes a table that has partitions if its index and filter exceed `whole_bytes_max`.
fn write_partitioned(
    path: &Path,
    options: TableOptions,
    whole_bytes_max: Option<usize>,
    entries: &Entries,
) -> TableInfo {
    let mut builder = TableBuilder::create(&Env::current(), path, 7, options).unwrap();
    if let Some(bytes_max) = whole_bytes_max {
        builder.partition_above(bytes_max);
    }
    for (key, tag, value) in entries {
        builder.add(key, *tag, value).unwrap();
        assert_eq!(builder.last_key(), Some((&key[..], *tag)));
    }
    assert_eq!(builder.entries(), entries.len() as u64);
    builder.finish().unwrap()
}

/// Returns the position of each data block.
fn blocks(table: &Table) -> Vec<BlockHandle> {
    let Resident::Whole(whole) = table.resident() else { panic!("the table has partitions") };
    whole.blocks().map(|at| whole.block(at)).collect()
}

/// Returns the position of each partition.
fn partitions(table: &Table) -> Vec<BlockHandle> {
    let Resident::Top(top) = table.resident() else { panic!("the table is not partitioned") };
    (0..top.len()).map(|number| top.index.block(number)).collect()
}

fn ring() -> KeyRing {
    KeyRing::new(3, [(3, [3; 32])]).unwrap()
}

fn open(path: &Path, cache_bytes: u64) -> Result<Arc<Table>, Error> {
    Table::open(&Env::current(), path, 7, Some(&ring()), BlockCache::new(cache_bytes)).map(Arc::new)
}

/// Entries whose keys have long common prefixes. Some keys have several versions, and values vary in length.
fn sample_entries(count: u64) -> Entries {
    let mut entries = Entries::new();
    for number in 0..count {
        let hash = hash64(&[number as u8, (number >> 8) as u8], 1);
        let key = format!("table:{:04}:{number:05}", number / 40).into_bytes();
        for seq in (0..1 + hash % 3).rev() {
            let tag = if hash % 7 == seq { Tag::new(SeqNum(10 * seq), ValueKind::Delete) } else { put(10 * seq + 1) };
            let value = if tag.kind() == ValueKind::Delete { Vec::new() } else { vec![hash as u8; hash as usize % 60] };
            entries.push((key.clone(), tag, value));
        }
    }
    entries
}

fn any_options() -> impl Strategy<Value = TableOptions> {
    let compression =
        prop::sample::select(vec![Compression::None, Compression::Lz4, Compression::Snappy, Compression::Zstd]);
    let sizes = prop::sample::select(vec![64usize, 100, 300, 4096]);
    let bits = prop::sample::select(vec![0u8, 1, 15]);
    (sizes, compression, bits, any::<bool>()).prop_map(|(block_bytes, compression, filter_bits_per_key, encrypted)| {
        TableOptions { block_bytes, compression, filter_bits_per_key, encryption: encrypted.then(ring) }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(32, 128) as u32))]
    #[test]
    fn matches_a_sorted_vec(
        raw in prop::collection::vec((prop::collection::vec(0u8..3, 0..4), 0u64..6, any::<bool>()), 1..120),
        options in any_options(), cache_bytes in prop::sample::select(vec![0u64, 500, 1 << 20]),
        steps in steps(), fill_cache: bool, whole_bytes_max in prop::option::of(0usize..600),
    ) {
        let entries = VecIterator::sorted(raw, 3);
        let dir = TempDir::new().unwrap();
        let written = write_partitioned(&path(&dir), options, whole_bytes_max, &entries);
        let table = open(&path(&dir), cache_bytes).unwrap();
        prop_assert_eq!(table.info(), &written);
        prop_assert_eq!(&table.verify().unwrap(), &written);
        prop_assert_eq!(written.file_bytes, std::fs::metadata(path(&dir)).unwrap().len());
        for (key, _, _) in &entries {
            prop_assert!(table.may_contain(key));
            for seq in 0..7 {
                let seek = Tag::seek(SeqNum(seq));
                let wanted = entries.iter().find(|entry| entry.0 == *key && entry.1 <= seek);
                let found = table.get(key, SeqNum(seq)).unwrap();
                let found = found.as_ref().map(|(tag, value)| (*tag, value.as_slice()));
                prop_assert_eq!(found, wanted.map(|entry| (entry.1, &entry.2[..])));
            }
            prop_assert_eq!(table.get(&[&key[..], &[9]].concat(), SeqNum::MAX).unwrap(), None);
        }
        walk(&mut table.iter(fill_cache), &mut VecIterator::new(entries), &steps);
    }
}

#[test]
fn scans_read_ahead_and_see_everything_both_ways() {
    let entries = sample_entries(6000);
    let dir = TempDir::new().unwrap();
    let options = TableOptions { block_bytes: 512, ..TableOptions::default() };
    write(&path(&dir), options, &entries);
    let table = open(&path(&dir), 1 << 16).unwrap();
    for fill_cache in [true, false] {
        let mut iter = table.iter(fill_cache);
        iter.seek_to_first().unwrap();
        for (key, tag, value) in &entries {
            assert_eq!((iter.key(), iter.tag(), iter.value()), (&key[..], *tag, &value[..]));
            iter.next().unwrap();
        }

        assert!(!iter.valid());
        iter.seek_to_last().unwrap();
        for (key, tag, value) in entries.iter().rev() {
            assert_eq!((iter.key(), iter.tag(), iter.value()), (&key[..], *tag, &value[..]));
            iter.prev().unwrap();
        }
        assert!(!iter.valid());
    }
}

#[test]
fn versions_of_one_key_span_blocks() {
    let entries: Entries = (1..200u64).rev().map(|seq| (b"hot".to_vec(), put(seq), vec![seq as u8; 30])).collect();
    let dir = TempDir::new().unwrap();
    let options = TableOptions { block_bytes: 128, ..TableOptions::default() };
    let info = write(&path(&dir), options, &entries);
    assert_eq!((info.seq_min, info.seq_max), (SeqNum(1), SeqNum(199)));
    let table = open(&path(&dir), 0).unwrap();
    assert!(table.blocks() > 30);
    assert_eq!(table.get(b"hot", SeqNum(0)).unwrap(), None);
    for seq in 1..200 {
        assert_eq!(table.get(b"hot", SeqNum(seq)).unwrap(), Some((put(seq), vec![seq as u8; 30].into())));
    }
}

#[test]
fn all_block_and_value_sizes_round_trip() {
    for block_bytes in [TableOptions::BLOCK_BYTES_MIN, 4096, 48 << 10, TableOptions::BLOCK_BYTES_MAX] {
        for value_bytes in [0, 100, 1000, 13_000, 40_000] {
            let count = 150_000 / (value_bytes as u64 + 50);
            let entries: Entries = (0..count)
                .map(|number| (format!("{number:08}").into_bytes(), put(number), vec![number as u8; value_bytes]))
                .collect();
            let dir = TempDir::new().unwrap();
            let options = TableOptions { block_bytes, ..TableOptions::default() };
            let written = write(&path(&dir), options, &entries);
            assert_eq!(open(&path(&dir), 0).unwrap().verify().unwrap(), written);
        }
    }
}

#[test]
fn losing_a_long_common_prefix_starts_a_new_block() {
    let long = |number: u64| [&[b'a'; 900][..], format!("{number:04}").as_bytes()].concat();
    let mut entries: Entries = (0..150).map(|number| (long(number), put(1), Vec::new())).collect();
    entries.push((b"b".to_vec(), put(2), Vec::new()));
    let dir = TempDir::new().unwrap();
    let written = write(&path(&dir), TableOptions::default(), &entries);
    let table = open(&path(&dir), 0).unwrap();
    assert_eq!(table.verify().unwrap(), written);
    assert_eq!(table.get(b"b", SeqNum::MAX).unwrap(), Some((put(2), Value::default())));
}

#[test]
fn jumbo_entries_have_a_block_each_and_are_not_copied() {
    let noise = |bytes: usize| -> Vec<u8> {
        (0..bytes).map(|at| hash64(&[at as u8, (at >> 8) as u8, (at >> 16) as u8], 0) as u8).collect()
    };
    let entries: Entries = vec![
        (b"a".to_vec(), put(1), noise(10)),
        (b"b".to_vec(), put(9), noise(3 << 20)),
        (b"b".to_vec(), put(8), vec![0; 5 << 20]),
        (b"c".to_vec(), put(2), noise(64 * 1024 - 40)),
        (vec![b'd'; KEY_BYTES_MAX], put(3), Vec::new()),
        (b"e".to_vec(), put(4), noise(2000)),
    ];

    for compression in [Compression::None, Compression::Lz4, Compression::Snappy, Compression::Zstd] {
        let dir = TempDir::new().unwrap();
        write(&path(&dir), TableOptions { compression, ..TableOptions::default() }, &entries);
        let table = open(&path(&dir), 64 << 20).unwrap();
        table.verify().unwrap();
        assert_eq!(table.blocks(), 6);
        let mut iter = table.iter(true);
        iter.seek_to_first().unwrap();
        for (key, tag, value) in &entries {
            assert_eq!(table.get(key, tag.seq()).unwrap(), Some((*tag, Value::from(&value[..]))));
            assert!(iter.key() == key && iter.value() == value);
            iter.next().unwrap();
        }

        let first = table.get(b"b", SeqNum(9)).unwrap().unwrap().1;
        let second = table.get(b"b", SeqNum(9)).unwrap().unwrap().1;
        assert_eq!(first.as_ptr(), second.as_ptr(), "both are slices of the cached block");
    }
}

#[test]
fn every_flipped_byte_is_found_and_never_returned() {
    let entries = sample_entries(40);
    for (compression, encryption) in
        [(Compression::None, None), (Compression::Lz4, None), (Compression::Lz4, Some(ring()))]
    {
        let dir = TempDir::new().unwrap();
        let path = path(&dir);
        write(&path, TableOptions { block_bytes: 256, compression, encryption, ..TableOptions::default() }, &entries);
        let intact = std::fs::read(&path).unwrap();

        // Modify the file in place, because some file systems flush a fully rewritten file on close.
        let file = Env::current().disk().open(&path, OpenMode::ReadWrite).unwrap();
        for at in crate::base::test_scale::sampled(0..intact.len() as u64, 120) {
            let byte = &intact[at as usize];
            let flip = 1 << (hash64(&[at as u8, (at >> 8) as u8], 5) % 8);
            file.write_at(&[byte ^ flip], at).unwrap();
            assert_corruption_detected(&path, at, &entries);
            file.write_at(&[*byte], at).unwrap();
        }
        open(&path, 0).unwrap().verify().unwrap();
    }
}

#[test]
fn recovery_flags_a_corrupt_filter_and_reads_every_entry() {
    let entries = sample_entries(40);
    let dir = TempDir::new().unwrap();
    let path = path(&dir);
    write(&path, TableOptions::default(), &entries);
    let info = open(&path, 0).unwrap().info().clone();
    let mut bytes = std::fs::read(&path).unwrap();
    let footer = &bytes[bytes.len() - format::FOOTER_BYTES..];
    let (footer, _) = format::Footer::decode_with_version(footer, info.file_no, info.file_bytes).unwrap();
    let mut recover_with_flip_at = |offset: u64| {
        bytes[offset as usize] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        Table::recover(&Env::current(), &path, &info, None, &BlockCache::new(0))
    };

    let table = recover_with_flip_at(footer.filter.offset).unwrap();
    assert!(table.corruption.get().is_some() && table.verify().unwrap_err().is_corruption());
    for (key, tag, value) in &entries {
        assert_eq!(table.get(key, tag.seq()).unwrap(), Some((*tag, Value::from(&value[..]))));
    }
    assert!(recover_with_flip_at(footer.index.offset).unwrap_err().is_corruption());
}

/// Checks that a table with a corrupt byte at `at` reports the corruption and never returns wrong data.
fn assert_corruption_detected(path: &Path, at: u64, entries: &Entries) {
    let reported_offset = |error: &Error| match error.kind() {
        ErrorKind::Corruption { file, offset } => {
            assert_eq!(file, path);
            assert!(*offset <= at, "byte {at} blamed on a later block at {offset}");
            *offset
        }
        kind => panic!("byte {at}: {kind:?}"),
    };

    let table = match open(path, 0) {
        Ok(table) => table,
        Err(error) => {
            reported_offset(&error);
            return;
        }
    };
    let offset = reported_offset(&table.verify().expect_err("verify reads every byte"));
    let block = blocks(&table).into_iter().find(|block| block.offset == offset);
    assert!(block.is_some_and(|block| at < block.offset + block.bytes), "byte {at} blamed on the block at {offset}");
    let mut failed = 0;

    for (key, tag, value) in entries {
        match table.get(key, tag.seq()) {
            Ok(found) => assert_eq!(found, Some((*tag, Value::from(&value[..])))),
            Err(error) => {
                assert_eq!(reported_offset(&error), offset);
                failed += 1;
            }
        }
    }

    assert!(failed > 0, "byte {at}: no lookup reported the corruption");
    let mut iter = table.iter(true);
    let mut moved = iter.seek_to_first();
    for (key, tag, value) in entries {
        if let Err(error) = &moved {
            assert_eq!(reported_offset(error), offset);
            assert!(!iter.valid() && iter.seek_to_first().is_err() && iter.prev().is_err());
            return;
        }
        assert_eq!((iter.key(), iter.tag(), iter.value()), (&key[..], *tag, &value[..]));
        moved = iter.next();
    }
    panic!("byte {at}: the scan did not report the corruption");
}

#[test]
fn a_truncated_extended_or_renamed_file_is_rejected() {
    let dir = TempDir::new().unwrap();
    let path = path(&dir);
    write(&path, TableOptions::default(), &sample_entries(100));
    let intact = std::fs::read(&path).unwrap();
    let file = Env::current().disk().open(&path, OpenMode::ReadWrite).unwrap();
    for len in (0..intact.len()).rev().step_by(7) {
        file.truncate(len as u64).unwrap();
        assert!(open(&path, 0).unwrap_err().is_corruption(), "cut to {len}");
    }

    for more in [1, 8, 4096] {
        let grown = [&intact[..], &vec![0; more]].concat();
        std::fs::write(&path, grown).unwrap();
        assert!(open(&path, 0).unwrap_err().is_corruption(), "grown by {more}");
    }

    std::fs::write(&path, &intact).unwrap();
    let other = Table::open(&Env::current(), &path, 8, None, BlockCache::new(0)).unwrap_err();
    assert!(other.to_string().contains("another file number"), "{other}");
}

#[test]
fn swapped_blocks_are_rejected() {
    let dir = TempDir::new().unwrap();
    let path = path(&dir);
    let entries: Entries = (0..64u8).map(|key| (vec![key; 8], put(1), vec![key; 50])).collect();
    write(
        &path,
        TableOptions { block_bytes: 256, compression: Compression::None, ..TableOptions::default() },
        &entries,
    );
    let table = open(&path, 0).unwrap();
    let first = blocks(&table)[1];
    let second = blocks(&table)[2];
    assert_eq!(first.bytes, second.bytes);
    let mut bytes = std::fs::read(&path).unwrap();
    let a = first.offset as usize;
    let b = second.offset as usize;
    let moved = bytes[a..b].to_vec();
    bytes.copy_within(b..b + moved.len(), a);
    bytes[b..b + moved.len()].copy_from_slice(&moved);
    std::fs::write(&path, &bytes).unwrap();
    let error = table.verify().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Corruption { offset, .. } if *offset == first.offset), "{error}");
}

proptest! {
    #[test]
    fn a_corrupt_file_never_panics(edits in prop::collection::vec((any::<usize>(), any::<u8>()), 1..6), cut in prop::option::of(any::<usize>()), encrypted: bool) {
        let dir = TempDir::new().unwrap();
        let path = path(&dir);
        let entries = sample_entries(30);
        let encryption = encrypted.then(ring);
        write(&path, TableOptions { block_bytes: 256, encryption, ..TableOptions::default() }, &entries);
        let file = Env::current().disk().open(&path, OpenMode::ReadWrite).unwrap();
        let len = file.len().unwrap();
        for (at, byte) in edits {
            file.write_at(&[byte], at as u64 % len).unwrap();
        }
        if let Some(cut) = cut {
            file.truncate(cut as u64 % len).unwrap();
        }
        if let Ok(table) = open(&path, 1 << 16) {
            for (key, tag, value) in &entries {
                if let Ok(found) = table.get(key, tag.seq()) {
                    prop_assert_eq!(found, Some((*tag, Value::from(&value[..]))));
                }
            }
            let _ = table.verify();
        }
    }
}

#[test]
fn an_abandoned_table_leaves_no_file() {
    let dir = TempDir::new().unwrap();
    let mut builder = TableBuilder::create(&Env::current(), &path(&dir), 7, TableOptions::default()).unwrap();
    builder.add(b"a", put(1), b"1").unwrap();
    builder.abandon().unwrap();
    assert!(!path(&dir).exists());
}

#[test]
fn a_file_that_exists_is_not_overwritten() {
    let dir = TempDir::new().unwrap();
    std::fs::write(path(&dir), b"precious").unwrap();
    assert!(TableBuilder::create(&Env::current(), &path(&dir), 7, TableOptions::default()).is_err());
    assert_eq!(std::fs::read(path(&dir)).unwrap(), b"precious");
}

#[test]
#[should_panic(expected = "keys out of order")]
fn out_of_order_entries_panic() {
    let dir = TempDir::new().unwrap();
    let mut builder = TableBuilder::create(&Env::current(), &path(&dir), 7, TableOptions::default()).unwrap();
    builder.add(b"a", put(1), b"1").unwrap();
    let _ = builder.add(b"a", put(2), b"2");
}

#[test]
fn compaction_reads_do_not_fill_the_cache() {
    let dir = TempDir::new().unwrap();
    write(&path(&dir), TableOptions::default(), &sample_entries(2000));
    let cache = BlockCache::new(1 << 20);
    let table = Arc::new(Table::open(&Env::current(), &path(&dir), 7, None, cache.clone()).unwrap());
    let mut iter = table.iter(false);
    iter.seek_to_first().unwrap();
    while iter.valid() {
        iter.next().unwrap();
    }

    assert_eq!((cache.bytes(), cache.hits(), cache.misses()), (0, 0, 0));
    table.get(b"table:0000:00001", SeqNum::MAX).unwrap();
    table.get(b"table:0000:00001", SeqNum::MAX).unwrap();
    assert_eq!((cache.hits(), cache.misses()), (1, 1));
}

#[test]
fn readahead_does_not_decode_cached_blocks() {
    let dir = TempDir::new().unwrap();
    write(&path(&dir), TableOptions::default(), &sample_entries(20_000));
    let cache = BlockCache::new(16 << 20);
    let table = Arc::new(Table::open(&Env::current(), &path(&dir), 7, None, cache.clone()).unwrap());
    let scan = || {
        let mut iter = table.iter(true);
        iter.seek_to_first().unwrap();
        while iter.valid() {
            iter.next().unwrap();
        }
    };
    scan();
    let blocks = table.blocks() as u64;
    assert!(blocks > 30 && cache.misses() == blocks);
    cache.forget(7, self::blocks(&table)[10].offset);
    scan();
    assert_eq!((cache.hits(), cache.misses()), (blocks - 1, blocks + 1));
    assert!(table.forget_blocks());
    assert_eq!(cache.bytes(), 0);
}

/// Returns enough entries to fill several partitions, including one key whose versions span partitions.
fn multi_partition_entries() -> (Entries, TableOptions) {
    let mut entries = sample_entries(1000);
    entries.extend((1..500).rev().map(|seq| (b"versions".to_vec(), put(seq), vec![7; 50])));
    (entries, TableOptions { block_bytes: 128, ..TableOptions::default() })
}

#[test]
fn partitioned_index_matches_unpartitioned() {
    let (entries, options) = multi_partition_entries();
    let dir = TempDir::new().unwrap();
    write(&dir.path().join("whole"), options.clone(), &entries);
    let whole = open(&dir.path().join("whole"), 0).unwrap();

    // The second table switches to partitions partway through.
    for (whole_bytes_max, encryption) in [(0, None), (10_000, Some(ring()))] {
        let path = dir.path().join(whole_bytes_max.to_string());
        let options = TableOptions { encryption, ..options.clone() };
        let written = write_partitioned(&path, options, Some(whole_bytes_max), &entries);
        let table = open(&path, 1 << 20).unwrap();
        assert_eq!(table.verify().unwrap(), written);
        assert!(partitions(&table).len() > 5 && table.pinned_bytes() < whole.pinned_bytes() / 20);
        for (key, tag, value) in &entries {
            assert_eq!(table.get(key, tag.seq()).unwrap(), Some((*tag, Value::from(&value[..]))));
        }

        // Use ranges that cross partition boundaries or end near them.
        for range in entries.windows(300).step_by(211) {
            let limits = Arc::new(Limits { low: range[0].0.clone(), high: range[299].0.clone() });
            let walked = |table: &Arc<Table>| {
                let mut iter = table.iter(true).within(Some(limits.clone()));
                let mut seen = Vec::new();
                iter.seek_to_first().unwrap();
                while iter.valid() {
                    seen.push((iter.key().to_vec(), iter.tag()));
                    iter.next().unwrap();
                }

                iter.seek_to_last().unwrap();
                while iter.valid() {
                    seen.push((iter.key().to_vec(), iter.tag()));
                    iter.prev().unwrap();
                }
                seen
            };
            assert!(walked(&table) == walked(&whole));
        }
    }
}

#[test]
fn a_cold_lookup_reads_one_partition_and_one_block() {
    let (entries, options) = multi_partition_entries();
    let dir = TempDir::new().unwrap();
    write_partitioned(&path(&dir), options, Some(0), &entries);
    let cache = BlockCache::new(1 << 20);
    let table = Table::open(&Env::current(), &path(&dir), 7, None, cache.clone()).unwrap();
    let reads_after = |key: &[u8]| {
        table.get(key, SeqNum::MAX).unwrap();
        (cache.partition_lookups().1, cache.reads())
    };
    assert_eq!(reads_after(&entries[0].0), (1, 1));
    assert_eq!(reads_after(&entries[20].0), (1, 2));
    assert_eq!(reads_after(b"table:0020:absent"), (2, 2));

    assert!(cache.partition_bytes() > 0 && !table.forget_blocks());
    cache.forget_files(&[7].into_iter().collect());
    assert_eq!((cache.bytes(), cache.partition_bytes()), (0, 0));
}

#[test]
fn corrupt_partition_fails_lookups_but_is_salvageable() {
    let (entries, options) = multi_partition_entries();
    let dir = TempDir::new().unwrap();
    let path = path(&dir);
    write_partitioned(&path, options, Some(0), &entries);
    let table = open(&path, 0).unwrap();
    let corrupt = partitions(&table)[2];
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[corrupt.offset as usize + 100] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let blames_partition =
        |error: &Error| matches!(error.kind(), ErrorKind::Corruption { offset, .. } if *offset == corrupt.offset);
    assert!(blames_partition(&table.verify().unwrap_err()));
    let mut failed = 0;
    for (key, tag, value) in entries.iter().step_by(7) {
        assert!(table.may_contain(key));
        match table.get(key, tag.seq()) {
            Ok(found) => assert_eq!(found, Some((*tag, Value::from(&value[..])))),
            Err(error) => {
                assert!(blames_partition(&error), "{error}");
                failed += 1;
            }
        }
    }

    assert!((1..100).contains(&failed) && table.corruption.get().is_some(), "{failed} lookups have failed");

    let mut salvage = Salvage::open(&Env::current(), &path, 7, None).unwrap();
    let mut found = 0;
    let mut count = |_, block: &format::Block<'_>| {
        found += block.len();
        Ok(())
    };
    salvage.blocks(&mut count).unwrap();
    assert_eq!(found, entries.len());
    assert!(matches!(salvage.problems(), [problem] if !problem.loses_entries && problem.offset == corrupt.offset));
}

/// Checks the output's length and checksum against golden values from format version 1.
#[test]
fn version_1_encoding_is_unchanged() {
    let entries = sample_entries(100);
    assert!(entries.windows(2).all(|pair| compare((&pair[0].0, pair[0].1), (&pair[1].0, pair[1].1)).is_lt()));
    let dir = TempDir::new().unwrap();
    write(&path(&dir), TableOptions { compression: Compression::None, ..TableOptions::default() }, &entries);
    let bytes = std::fs::read(path(&dir)).unwrap();
    assert_eq!((bytes.len(), crate::base::checksum::crc32(&[], &[&bytes])), (9987, 3_633_972_508));
}
