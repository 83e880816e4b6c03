//! Databases with declared keyspaces, prefix filters and typed maps, and one with an interrupted manual compaction.

use crate::databases::{Model, Writer, small};
use crate::partitions::{note_partitions, tight};
use crate::stores::Maker;
use crate::{expect, killed};
use aidb::typed::{Codec, Key, KeyWriter};
use aidb::{DB, MapDef, Options, PrefixFilter, Release};
use aidb_released::declared::{self, DELIMITER, MapVisitor, RECREATED_MAP, builder, visit_maps};
use aidb_released::{Failure, keys};
use std::path::{Path, PathBuf};

/// The steps that are written with the first prefix rule, and with both rules together.
const EARLY_STEPS: u64 = 600;
const STEPS: u64 = 650;

struct MapWriter<'d>(&'d DB);

impl MapVisitor for MapWriter<'_> {
    fn visit<K: Key, V, C: Codec<V>>(&mut self, map: MapDef<'_, K, V, C>, entries: Vec<(K, V)>) -> Result<(), Failure> {
        let map = self.0.map(map)?;
        for (key, value) in entries {
            map.put(&key, &value)?;
        }
        Ok(())
    }
}

impl MapVisitor for Model {
    fn visit<K: Key, V, C: Codec<V>>(&mut self, map: MapDef<'_, K, V, C>, entries: Vec<(K, V)>) -> Result<(), Failure> {
        for (key, value) in entries {
            let mut encoded = Vec::new();
            C::encode(&value, &mut encoded)?;
            self.put(map.name(), KeyWriter::of::<K>(&key).as_ref(), &encoded, 0);
        }
        Ok(())
    }
}

/// Writes tables with two different prefix rules to the default keyspace, and then the maps, without flushing them.
fn populate(dir: &Path, options: Options) -> Result<Writer, Failure> {
    let db = builder(dir, options.clone()).prefix_filter("", PrefixFilter::delimited(DELIMITER)).open()?;
    let mut writer = Writer::new(db, Model::default())?;
    writer.steps(0..EARLY_STEPS)?;
    writer.db.map(MapDef::<String, bool>::new(RECREATED_MAP))?.put("dropped", &true)?;
    writer.db.force_compaction()?;
    writer.db.close()?;

    let mut writer = Writer::new(builder(dir, options).open()?, writer.model)?;
    writer.steps(EARLY_STEPS..STEPS)?;
    writer.db.flush()?;
    writer.db.drop_keyspace(RECREATED_MAP)?;
    visit_maps(&mut MapWriter(&writer.db))?;
    visit_maps(&mut writer.model)?;
    Ok(writer)
}

/// Writes forever, and prints the number of completed steps after each one.
pub fn write_until_killed(dir: &Path) -> Result<(), Failure> {
    let mut writer = populate(dir, small())?;
    for n in STEPS.. {
        writer.steps(n..n + 1)?;
        println!("{}", n + 1);
    }
    Ok(())
}

impl Maker<'_> {
    fn declared_case(&self, kind: &str, name: &str) -> Result<PathBuf, Failure> {
        let case = self.case(kind, name)?;
        std::fs::write(case.join(declared::FILE), "")?;
        Ok(case)
    }

    pub fn typed(&self) -> Result<(), Failure> {
        let case = self.declared_case("database", "typed")?;
        let writer = populate(&case.join("data"), small())?;
        writer.db.flush()?;
        let backup = self.declared_case("backup", "typed")?;
        writer.db.backup(backup.join("data"))?;
        expect(&backup, "expected-1.txt", &writer.model.entries())?;
        writer.close(&case)?;

        let case = self.declared_case("database", "typed-partitioned-encrypted")?;
        std::fs::write(case.join("keys"), format!("1 {}\n", "b3".repeat(32)))?;
        populate(&case.join("data"), Options { encryption: keys(&case)?, ..tight() })?.close(&case)?;
        note_partitions(&case, "data")?;

        let case = self.declared_case("database", "typed-compatible")?;
        std::fs::write(case.join("compatible-with"), Release::V0_2_0.to_string())?;
        populate(&case.join("data"), Options { compatible_with: Some(Release::V0_2_0), ..small() })?.close(&case)?;

        let case = self.declared_case("database", "typed-killed")?;
        let steps = killed("write-typed", &case.join("data"), STEPS + 20)?;
        for (file, steps) in [("expected.txt", steps), ("expected-or.txt", steps + 1)] {
            let mut model = Model::after(steps);
            visit_maps(&mut model)?;
            expect(&case, file, &model.entries())?;
        }
        Ok(())
    }

    /// A database whose `compact_in_steps` was stopped after the first step.
    pub fn compacting(&self) -> Result<(), Failure> {
        let case = self.case("database", "compacting")?;
        let mut writer = Writer::open(&case.join("data"), small(), Model::default())?;
        writer.steps(0..EARLY_STEPS)?;
        let mut is_first = true;
        writer.db.compact_in_steps(&mut |_| std::mem::take(&mut is_first))?;
        writer.close(&case)?;
        if case.join("data/COMPACTING").exists() { Ok(()) } else { Err("the compaction has finished".into()) }
    }
}
