//! Tables whose indexes and filters are in partitions, of the library and of the server.

use crate::databases::{Model, Writer, small};
use crate::forms::each;
use crate::stores::{Maker, until};
use crate::types::words;
use crate::{expect, killed};
use aidb::{ColdStorage, Options, Release};
use aidb_released::nodes::take_ports;
use aidb_released::server::contents;
use aidb_released::{Failure, keys, marks};
use std::path::Path;

const FEATURE: &str = "partitioned-indexes";
/// The steps before all tables are rewritten.
const COMPACTED: u64 = 600;

/// The least budget and many short blocks, so that little data has an index that is too large to stay whole.
pub fn tight() -> Options {
    Options { memory_bytes: Some(4 << 20), background_threads: 3, block_bytes: 256, table_bytes: 256 << 10, ..small() }
}

/// Returns whether `dir` has a table with partitions. Its footer has the version 3 then, or 4 if it is encrypted.
fn has_partitions(dir: &Path) -> Result<bool, Failure> {
    for file in std::fs::read_dir(dir)? {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            let table = std::fs::read(path)?;
            if matches!(table.last_chunk::<16>(), Some([3 | 4, 0, 0, 0, .., b'S', b'S', b'T', 0])) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Notes the mark of a fixture, once it is sure that its `folder` has the form for which it is made.
pub fn note_partitions(case: &Path, folder: &str) -> Result<(), Failure> {
    if !has_partitions(&case.join(folder))? {
        return Err(format!("{} has no table with partitions", case.display()).into());
    }
    marks::note(case, Release::V0_2_0, FEATURE)
}

fn compacted(dir: &Path, options: Options) -> Result<Writer, Failure> {
    let mut writer = Writer::open(dir, options, Model::default())?;
    writer.steps(0..COMPACTED)?;
    writer.db.force_compaction()?;
    Ok(writer)
}

/// Writes step after step, and answers each with how many there are.
pub fn write_until_killed(dir: &Path) -> Result<(), Failure> {
    let mut writer = compacted(dir, tight())?;
    for n in COMPACTED.. {
        writer.steps(n..n + 1)?;
        println!("{}", n + 1);
    }
    Ok(())
}

impl Maker<'_> {
    pub fn partitions(&self) -> Result<(), Failure> {
        self.partitioned_copies()?;

        // The mark names the cold directory, so one database has a real one.
        let cold = self.case("database", "partitioned-cold-encrypted")?;
        std::fs::write(cold.join("keys"), format!("1 {}\n", "6e".repeat(32)))?;
        let storage = ColdStorage::at(std::path::absolute(cold.join("cold"))?);
        let options = Options { encryption: keys(&cold)?, cold: Some(storage), ..tight() };
        compacted(&cold.join("data"), options)?.close(&cold)?;
        note_partitions(&cold, "cold")?;

        let dead = self.case("database", "partitioned-killed")?;
        let steps = killed("write-partitions", &dead.join("data"), COMPACTED + 200)?;
        expect(&dead, "expected.txt", &Model::after(steps).entries())?;
        expect(&dead, "expected-or.txt", &Model::after(steps + 1).entries())?;
        note_partitions(&dead, "data")?;

        // The same writes leave no partitions here.
        let compatible = self.case("database", "compatible")?;
        let options = Options { compatible_with: Some(Release::V0_1_1), ..tight() };
        compacted(&compatible.join("data"), options)?.close(&compatible)?;
        std::fs::write(compatible.join("compatible-with"), Release::V0_1_1.to_string())?;

        self.partitioned_server()
    }

    /// A checkpoint and a backup. Both have the mark, and later writes beside the partitions.
    fn partitioned_copies(&self) -> Result<(), Failure> {
        let source = self.dir.join("partitioned");
        let mut writer = compacted(&source, tight())?;
        writer.steps(COMPACTED..COMPACTED + 50)?;

        let checkpoint = self.case("database", "partitioned-checkpoint")?;
        writer.db.checkpoint(checkpoint.join("data"))?;
        let backup = self.case("backup", "partitioned")?;
        writer.db.backup(backup.join("data"))?;
        expect(&backup, "expected-1.txt", &writer.model.entries())?;
        marks::note(&backup, Release::V0_2_0, FEATURE)?;

        writer.close(&checkpoint)?;
        note_partitions(&checkpoint, "data")?;
        Ok(std::fs::remove_dir_all(source)?)
    }

    /// A server with the least budget and one large hash, which was killed after `COMPACT` and further writes.
    fn partitioned_server(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "partitioned-killed")?;
        let mut server = scene.single(&["--maxmemory", "4mb"])?;
        let fields =
            |round: u64| words(&format!("HSET large {}", each(1000, |n| format!("{} {round}", round * 1000 + n))));
        scene.send(&server, (0..12).map(fields).collect())?;

        let mut client = server[0].client()?;
        client.ask(&["COMPACT"])?;
        until(|| Ok(client.field("INFO", "aidb_compact_completed")? == "1"))?;
        scene.send(&server, ["HDEL large 5 5005", "HSET large 7 changed", "SET small value"].map(words).into())?;
        scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
        server[0].kill()?;
        note_partitions(&scene.case, "data")
    }
}
