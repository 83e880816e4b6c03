//! [`MapSwitch`]: the new keyspaces and catalog records of an upgrade or import, which take effect together.

use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::{BulkLoad, DB, Keyspace, LoadTarget, OnDuplicate, replaced_name, version_keyspace_name};
use crate::typed::KeyWriter;
use crate::typed::record::{self, MapRecord};

pub(in crate::typed) struct MapSwitch<'a> {
    db: &'a DB,
    pub(in crate::typed) load: BulkLoad<'a>,
    /// The last one for a key counts, and `None` deletes the record.
    records: Vec<(KeyWriter, Option<KeyWriter>)>,
}

impl<'a> MapSwitch<'a> {
    pub(in crate::typed) fn new(db: &'a DB) -> Self {
        MapSwitch { db, load: BulkLoad::of_maps(db), records: Vec::new() }
    }

    /// Adds a keyspace that `record` describes, in place of `replaced`.
    pub(in crate::typed) fn create(
        &mut self,
        name: &str,
        record: &MapRecord,
        replaced: Option<&Keyspace>,
        on_duplicate: OnDuplicate<'a>,
    ) -> Result<LoadTarget> {
        let target = self.load.create(name, replaced, on_duplicate)?;
        self.put_main_record(name, target.id, record);

        // The WAL may still have writes to the old keyspace, which a repair must not take for those of a lost map.
        if let Some(id) = replaced.map(Keyspace::id) {
            self.put_main_record(&replaced_name(id), id, &MapRecord::new("bytes", "replaced", 1));
            self.records.push((record::progress_key(name), None));
        }
        Ok(target)
    }

    /// Records in the MANIFEST too that the keyspace `id`, which has no such record yet, has this version.
    pub(in crate::typed) fn put_version(&mut self, id: u32, version: u32) -> Result<()> {
        if version > 1 {
            self.load.create(&version_keyspace_name(id, version), None, OnDuplicate::KeepLast)?;
        }
        Ok(())
    }

    pub(in crate::typed) fn put_main_record(&mut self, name: &str, id: u32, record: &MapRecord) {
        self.put_records([(record::main_key(name), record.encode(id))]);
    }

    pub(in crate::typed) fn put_records(&mut self, records: impl IntoIterator<Item = (KeyWriter, KeyWriter)>) {
        self.records.extend(records.into_iter().map(|(key, value)| (key, Some(value))));
    }

    /// Deletes the records that describe the values of `version`.
    pub(super) fn delete_shape(&mut self, name: &str, version: u32) {
        self.records.extend(
            [record::shape_key(name, version), record::legacy_shapes_key(name, version)].map(|key| (key, None)),
        );
    }

    /// Makes everything take effect, durably. Returns the sequence number of the commit.
    pub(in crate::typed) fn commit(mut self) -> Result<SeqNum> {
        // A repair without a MANIFEST may take the catalog's table for proof that all the others are complete.
        self.load.write_tables()?;

        let catalog = self.load.add_to(&self.db.catalog()?, OnDuplicate::KeepLast)?;
        for (key, value) in &self.records {
            match value {
                Some(value) => self.load.put(catalog, (key.as_ref(), value.as_ref()), None, &[])?,
                None => self.load.delete(catalog, key.as_ref())?,
            }
        }
        Ok(self.load.commit()?.seq)
    }
}
