//! Tests of prefix filters in a single table, and their golden files.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

use super::*;
use crate::KeyRing;
use crate::base::fixtures::{golden_path, read_golden};
use crate::base::key::ValueKind;
use crate::log::test_env::TestEnv;
use crate::lsm::data::table::format::{decode_prefix_filter, put_prefix_filter};
use crate::lsm::data::table::{Compression, TableBuilder, TableOptions};
use crate::lsm::reads::cache::BlockCache;
use std::path::Path;

const FIXED: PrefixFilter = PrefixFilter::fixed(5);
const DELIMITED: PrefixFilter = PrefixFilter::delimited(b'/');

fn options() -> TableOptions {
    TableOptions { block_bytes: 64, compression: Compression::None, ..TableOptions::default() }
}

/// Writes one to three keys for each even user below `users`. Some users have only tombstones.
fn write(filter: PrefixFilter, users: u64, whole_bytes_max: usize, options: TableOptions) -> Vec<u8> {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    let mut builder = TableBuilder::create(&env, path, 7, options).unwrap();
    builder.partition_above(whole_bytes_max);
    builder.set_prefix_filter(Some(filter));
    for user in (0..users).step_by(2) {
        let kind = if user % 5 == 0 { ValueKind::Delete } else { ValueKind::Put };
        for order in 0..=user % 3 {
            builder.add(format!("{user:04}/order{order}").as_bytes(), Tag::new(SeqNum(1), kind), b"").unwrap();
        }
    }
    builder.finish().unwrap();
    env.get(path).unwrap()
}

fn open(bytes: Vec<u8>, keys: Option<&KeyRing>) -> Table {
    let env = TestEnv::in_memory();
    let path = Path::new("/table");
    env.put(path, bytes);
    let table = Table::open(&env, path, 7, keys, BlockCache::new(1 << 20)).unwrap();
    table.verify().unwrap();
    table
}

fn assert_filters(table: &Table, users: u64) {
    let may_contain = |user: &u64| {
        let low = format!("{user:04}/");
        let high = format!("{user:04}0");
        let probe = PrefixProbe::new(table.prefix_filter().unwrap(), low.as_bytes(), Some(high.as_bytes()));
        table.may_contain_prefix(probe.unwrap(), true)
    };
    assert!((0..users).step_by(2).all(|user| may_contain(&user)));
    let false_positives = (1..users).step_by(2).filter(may_contain).count();
    assert!(false_positives <= 5, "{false_positives} false positives");
}

#[test]
fn prefixes_survive_encryption_and_a_late_switch_to_partitions() {
    let keys = KeyRing::new(3, [(3, [3; 32])]).unwrap();
    let bytes = write(DELIMITED, 3000, 10_000, TableOptions { encryption: Some(keys.clone()), ..options() });
    let table = open(bytes, Some(&keys));
    assert!(table.is_partitioned());
    assert_filters(&table, 3000);
}

#[test]
fn a_table_without_a_bloom_filter_records_no_rule() {
    let bytes = write(FIXED, 10, usize::MAX, TableOptions { filter_bits_per_key: 0, ..options() });
    assert_eq!(open(bytes, None).prefix_filter(), None);
}

#[test]
fn unknown_rules_are_ignored_and_malformed_ones_rejected() {
    for (filter, golden) in [(FIXED, [23, 2, 1, 5]), (DELIMITED, [23, 2, 2, b'/'])] {
        let mut property = Vec::new();
        put_prefix_filter(&mut property, filter);
        assert_eq!(property, golden);
        assert_eq!(decode_prefix_filter(&property[2..]), Ok(Some(filter)));
    }

    assert_eq!(decode_prefix_filter(&[3, 9, 9]), Ok(None));
    for malformed in [&[][..], &[1], &[1, 0], &[1, 5, 0], &[1, 0xff, 0xff, 0xff, 0x7f], &[2], &[2, 0, 0]] {
        assert!(decode_prefix_filter(malformed).is_err(), "{malformed:?}");
    }
}

#[test]
fn golden_tables_are_written_and_read() {
    for (name, filter, users, whole_bytes_max) in
        [("table_prefix_fixed.sst", FIXED, 20, usize::MAX), ("table_prefix_delimited.sst", DELIMITED, 500, 0)]
    {
        let written = write(filter, users, whole_bytes_max, options());
        if std::env::var_os("AIDB_REWRITE_GOLDEN").is_some_and(|value| value == "1") {
            std::fs::write(golden_path(name), &written).unwrap();
        }

        let golden = read_golden(name);
        assert!(golden == written, "{name} differs from what is written");
        let table = open(golden, None);
        assert_eq!(table.prefix_filter(), Some(filter));
        assert_filters(&table, users);
    }
}
