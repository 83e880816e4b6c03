//! Checks declared keyspaces, prefix filters and typed maps, which a scan of the raw entries does not exercise.

use aidb::typed::{Codec, CodecError, Key};
use aidb::{DB, ErrorKind, MapDef};
use aidb_released::declared::{DELIMITER, EMPTY_KEYSPACE, FILE, MapVisitor, PREFIX_BYTES, builder, visit_maps};
use aidb_released::{Entries, Failure, options};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;

/// Opens the database in `dir` with the fixture's declarations, if it has any.
pub fn open(case: &Path, dir: &Path) -> Result<DB, Failure> {
    if !case.join(FILE).exists() {
        return Ok(DB::open(dir, options(case)?)?);
    }
    // This comes first, because the declaration would create the keyspace again.
    DB::open_read_only(dir, options(case)?)?.keyspace(EMPTY_KEYSPACE)?;
    Ok(builder(dir, options(case)?).open()?)
}

/// Checks the maps of `db`, and compares its prefix scans with `entries`.
pub fn check(case: &Path, db: &DB, entries: &Entries) -> Result<(), Failure> {
    if !case.join(FILE).exists() {
        return Ok(());
    }
    check_prefix_scans(db, entries)?;
    visit_maps(&mut MapChecker(db))
}

fn check_prefix_scans(db: &DB, entries: &Entries) -> Result<(), Failure> {
    let mut by_prefix = BTreeMap::<(&str, &[u8]), Vec<&[u8]>>::new();
    for (keyspace, key) in entries.keys() {
        let delimited = key.iter().position(|byte| *byte == DELIMITER).map(|at| at + 1);
        for len in (1..=key.len()).filter(|len| *len == PREFIX_BYTES || Some(*len) == delimited) {
            by_prefix.entry((keyspace, &key[..len])).or_default().push(key);
        }
    }

    for ((keyspace, prefix), expected) in by_prefix {
        let scan = match keyspace {
            "" => db.prefix(prefix),
            name => db.find_keyspace(name).ok_or("a keyspace is missing")?.prefix(prefix),
        };
        if scan.keys().collect::<aidb::Result<Vec<_>>>()? != expected {
            return Err(format!("prefix \"{}\" in {keyspace:?} has the wrong keys", prefix.escape_ascii()).into());
        }
    }
    Ok(())
}

/// A codec that accepts any value, so that only the map's catalog record can reject it.
struct AnyValue;

impl Codec<()> for AnyValue {
    fn format_id() -> String {
        "any".into()
    }

    fn encode((): &(), _: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(_: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }
}

struct MapChecker<'d>(&'d DB);

impl MapVisitor for MapChecker<'_> {
    fn visit<K: Key + PartialEq, V: Debug + PartialEq, C: Codec<V>>(
        &mut self,
        map: MapDef<'_, K, V, C>,
        entries: Vec<(K, V)>,
    ) -> Result<(), Failure> {
        let name = map.name();
        match self.0.map(MapDef::<K, (), AnyValue>::new(name)) {
            Err(error) if *error.kind() == ErrorKind::InvalidArgument => {}
            other => return Err(format!("opening map {name:?} with the wrong codec returns {other:?}").into()),
        }

        let map = self.0.map(map)?;
        let found = map.iter().collect::<aidb::Result<Vec<_>>>()?;
        if found != entries {
            return Err(format!("map {name:?} contains {found:?} instead of {entries:?}").into());
        }
        for (key, value) in entries {
            if map.get(&key)? != Some(value) {
                return Err(format!("looking up {key:?} in map {name:?} does not return its value").into());
            }
        }
        Ok(())
    }
}
