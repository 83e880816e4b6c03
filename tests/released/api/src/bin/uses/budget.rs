//! What 0.2.0 has added to the engine: a budget of memory, compactions in steps, and `Release`.

use crate::Done;
use aidb::lsm::CompactionReason;
use aidb::{DB, Error, ErrorKind, Options, Release};
use std::collections::HashSet;
use std::path::Path;

pub fn all(dir: &Path) -> Done {
    let releases = [Release::V0_1_0, Release::V0_1_1, Release::V0_2_0];
    assert_eq!(releases.map(|release| release.to_string()), ["0.1.0", "0.1.1", "0.2.0"]);
    let former: Release = "0.1.1".parse().map_err(|error: Error| error.to_string())?;
    assert!(releases.is_sorted() && former < Release::CURRENT && HashSet::from(releases).contains(&former));

    let options = Options { memory_bytes: Some(8 << 20), compatible_with: Some(former), ..Options::default() };
    fields!(options => memory_bytes: Option<usize>, compatible_with: Option<Release>);
    let db = DB::open(dir, options)?;
    db.put("key", "value")?;

    let mut steps = 0;
    db.compact_in_steps(&mut |_left_bytes: u64| {
        steps += 1;
        true
    })?;
    assert!(steps > 0);

    db.set_memory_budget(Some(16 << 20))?;
    let figures = db.statistics();
    fields!(figures => memory_budget_bytes: u64, held_memtable_bytes: u64, background_memory_bytes: u64);
    fields!(figures => partition_bytes: u64, partition_hits: u64, partition_misses: u64);
    fields!(figures => garbage_bytes: u64, disk_reserve_bytes: u64);
    assert_eq!(figures.memory_budget_bytes, 16 << 20);
    assert!(db.set_memory_budget(Some(1)).is_err_and(|error| *error.kind() == ErrorKind::InvalidArgument));
    db.set_memory_budget(None)?;

    let _ = CompactionReason::Memory;
    Ok(db.close()?)
}
