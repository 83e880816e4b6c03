//! [`NameRecovery`] restores the keyspace names that were lost with the MANIFEST. It modifies no files.
//!
//! Tables record their keyspace's name, but the WAL only has its ID. For a typed map, the catalog (`typed::catalog`)
//! links the two. It also names the tables that an upgrade wrote, so an unfinished one cannot take a map's place.
//! If the catalog was never flushed it has lost its own name too, and is recognized by its records.
//!
//! **Invariant:** a map has its entries under its name after a repair, or the report says that entries may be missing.
//! **Checked by** `maps_keep_their_names_without_a_manifest` and `repair_reports_every_keyspace_that_comes_up_empty`.

use super::dirs::Dirs;
use super::report::RepairReport;
use super::scan::RepairScan;
use super::values::SalvageBlobs;
use crate::base::Result;
use crate::base::coding::Decoder;
use crate::base::key::ValueKind;
use crate::base::sorted_map::SortedSet;
use crate::lsm::config::declarations::check_keyspace_name;
use crate::lsm::config::options::Options;
use crate::lsm::data::batch::format::{DEFAULT_KEYSPACE, NOWHERE, Operation};
use crate::lsm::data::table::salvage::Salvage;
use crate::lsm::versions::internal_keyspaces::{
    CATALOG_KEYSPACE, INDEX_KEYSPACE_PREFIX, generated_name, is_internal_keyspace,
};
use aidb_env::Env;

/// What the WAL and the catalog reveal about the keyspaces.
#[derive(Default)]
pub(super) struct NameRecovery {
    /// The keyspaces that have operations in the WAL.
    logged: SortedSet<u32>,
    /// Those with an operation that is not a catalog record.
    ordinary: SortedSet<u32>,
    /// The entries that look like catalog records. Those from the WAL come first, in commit order.
    records: Vec<MapRecord>,
}

/// The name and keyspace ID of a map.
struct MapRecord {
    /// The keyspace in which the record was found.
    source: u32,
    is_logged: bool,
    name: String,
    keyspace: u32,
    /// True if the map's entries have moved to another one.
    has_moved: bool,
}

impl MapRecord {
    fn is_same_map(&self, other: &MapRecord) -> bool {
        (self.source, self.keyspace) == (other.source, other.keyspace)
    }
}

impl NameRecovery {
    /// Takes note of the next operation in the WAL.
    pub(super) fn note_logged(&mut self, Operation { keyspace: source, kind, key, value }: Operation<'_>) {
        if source == DEFAULT_KEYSPACE || source == NOWHERE || self.ordinary.contains(&source) {
            return;
        }

        self.logged.insert(source);
        if kind == ValueKind::Put
            && let Some(record) = decode_record(source, key, value)
        {
            self.records.push(MapRecord { is_logged: true, ..record });
        } else if !key.ends_with(b"\0layout\0") {
            // All secondary records of the catalog end like this.
            self.ordinary.insert(source);
        }
    }

    /// Adds the readable records in the catalog's tables.
    pub(super) fn read_catalog_tables(
        &mut self,
        env: &Env,
        dirs: &Dirs<'_>,
        options: &Options,
        scan: &RepairScan,
        values: &SalvageBlobs,
    ) -> Result<()> {
        // An exact MANIFEST names every map that was created before the catalog's last flush.
        if scan.exact {
            return Ok(());
        }
        let Some(source) = named_catalog(scan) else { return Ok(()) };

        let mut key = Vec::new();
        for table in &scan.trees[&source].tables {
            let mut salvage = Salvage::open(env, &dirs.table(table.number), table.number, options.encryption.as_ref())?;
            salvage.blocks(&mut |_, block| {
                for at in 0..block.len() {
                    let Ok((tag, stored)) = block.read(at, &mut key) else { break };
                    if let Some(value) = values.load(&key, tag, &block.bytes()[stored])
                        && let Some(record) = decode_record(source, &key, &value)
                        && !self.records.iter().any(|known| known.is_same_map(&record))
                    {
                        self.records.push(record);
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Gives every keyspace in `scan` a unique name, and reports the data that an application would not find.
    pub(super) fn restore(mut self, scan: &mut RepairScan, report: &mut RepairReport) {
        for keyspace in self.logged.iter() {
            if !scan.is_dropped(*keyspace) {
                scan.tree(*keyspace, None);
            }
        }

        let catalog = named_catalog(scan).or_else(|| self.unnamed_catalog(scan));
        if let Some(catalog) = catalog {
            scan.tree(catalog, None).name = CATALOG_KEYSPACE.into();
        }
        self.records.retain(|record| Some(record.source) == catalog && !scan.is_dropped(record.keyspace));
        for MapRecord { name, keyspace, has_moved, .. } in &self.records {
            // It has no tables, but must keep refusing the application's previous release.
            if *has_moved && !self.is_replaced(scan, *keyspace, name) {
                scan.tree(*keyspace, None);
            }
            // A new keyspace must not inherit the ID in a record.
            scan.next_keyspace = scan.next_keyspace.max(keyspace + 1);
            if is_unnamed(scan, *keyspace) {
                scan.tree(*keyspace, None).name.clone_from(name);
            }
        }

        self.report_missing_entries(scan, report);
        self.assign_generated_names(scan, report);
    }

    /// Finds the catalog among the keyspaces that exist only in the WAL. A map could hold similar entries, but it is
    /// registered before its first write, and the first map is created before the catalog.
    fn unnamed_catalog(&self, scan: &RepairScan) -> Option<u32> {
        let sources = self.records.iter().filter(|record| record.keyspace < record.source);
        sources.map(|record| record.source).find(|source| is_unnamed(scan, *source) && !self.ordinary.contains(source))
    }

    /// Returns true if a newer keyspace has `name`, which proves that this one was dropped.
    fn is_replaced(&self, scan: &RepairScan, keyspace: u32, name: &str) -> bool {
        scan.trees.iter().any(|(other, tree)| *other > keyspace && tree.name == name && !is_unnamed(scan, *other))
            || self.records.iter().any(|record| record.keyspace > keyspace && record.name == name)
    }

    fn report_missing_entries(&self, scan: &RepairScan, report: &mut RepairReport) {
        // If the WAL still has a map's record, it also has every write to that map.
        for MapRecord { name, keyspace, .. } in self
            .records
            .iter()
            .filter(|record| !record.is_logged && !record.has_moved && !is_internal_keyspace(&record.name))
        {
            let has_tables = scan.trees.get(keyspace).is_some_and(|tree| !tree.tables.is_empty());
            if !has_tables && !self.logged.contains(keyspace) && !self.is_replaced(scan, *keyspace, name) {
                report.keyspace_problems.push(format!(
                    "no entries of map {name:?} were found: unless it was empty or dropped, restore it from a backup"
                ));
            }
        }

        if scan.next_keyspace > DEFAULT_KEYSPACE + 1 {
            for number in &scan.unassigned_tables {
                report.keyspace_problems.push(format!(
                    "{number:06}.sst may belong to any map or keyspace: look for missing entries in the default keyspace"
                ));
            }
        }
    }

    fn assign_generated_names(&self, scan: &mut RepairScan, report: &mut RepairReport) {
        let keyspaces: Vec<u32> = scan.trees.keys().copied().collect();
        for keyspace in keyspaces {
            let previous = &scan.trees[&keyspace].name;
            let is_lost = is_unnamed(scan, keyspace) && !self.records.iter().any(|record| record.keyspace == keyspace);
            // Indexes are about to be discarded, and are recognized by their names.
            if previous.starts_with(INDEX_KEYSPACE_PREFIX) || !is_lost && !self.is_replaced(scan, keyspace, previous) {
                continue;
            }

            let mut name = generated_name(keyspace);
            while scan.trees.iter().any(|(other, tree)| *other != keyspace && tree.name == name) {
                name.push('_');
            }
            if is_lost {
                report.keyspace_problems.push(format!(
                    "the name of a keyspace is lost: its entries are in {name:?}, so copy them to where they belong"
                ));
            } else {
                report
                    .notes
                    .push(format!("{previous:?} was dropped and created again: the dropped entries are in {name:?}"));
            }
            scan.tree(keyspace, None).name = name;
        }
    }
}

fn named_catalog(scan: &RepairScan) -> Option<u32> {
    scan.trees.iter().rfind(|(_, tree)| tree.name == CATALOG_KEYSPACE).map(|(keyspace, _)| *keyspace)
}

/// Returns true if `keyspace` has a generated name, which may also come from the tables of an interrupted repair.
fn is_unnamed(scan: &RepairScan, keyspace: u32) -> bool {
    scan.is_unlisted(keyspace) && scan.trees.get(&keyspace).is_some_and(|tree| tree.name == generated_name(keyspace))
}

/// Decodes a catalog record that was found in the keyspace `source`. The encoding is specified in `typed::format`.
fn decode_record(source: u32, key: &[u8], value: &[u8]) -> Option<MapRecord> {
    let mut key = Decoder::new(key);
    let name = decode_string(&mut key)?;
    check_keyspace_name(&name).ok()?;

    // The ID is big-endian, and is followed by the key and value format IDs.
    let mut value = Decoder::new(value);
    let keyspace = value.u32()?.swap_bytes();
    decode_string(&mut value)?;
    let has_moved = decode_string(&mut value)?.contains(" moved to ");

    let is_valid = key.is_empty() && value.is_empty() && (DEFAULT_KEYSPACE + 1..NOWHERE - 1).contains(&keyspace);
    is_valid.then_some(MapRecord { source, is_logged: false, name, keyspace, has_moved })
}

fn decode_string(input: &mut Decoder<'_>) -> Option<String> {
    let mut bytes = Vec::new();
    loop {
        match input.u8()? {
            0 => return String::from_utf8(bytes).ok(),
            1 => bytes.push(input.u8()?.checked_sub(1)?),
            byte => bytes.push(byte),
        }
    }
}
