//! Keeps RDB files, AOF rewrites and local backups out of an engine's compaction reserve.
//!
//! The server rejects writes once the free space falls to the reserve, which flushes and compactions need (see
//! `core::disk_space`). An export therefore asks the [`ExportGuard`] before each write, and fails while there is still
//! room for clients.
//!
//! **Invariant:** an export never makes the engine's disk nearly full. **Checked by**
//! `an_export_that_does_not_fit_fails_before_writes_are_rejected`.

use super::db::DB;
use crate::base::export_guard::{ExportGuard, ReserveOwner};
use crate::base::{Error, Result};
use crate::lsm::core::state::Core;
use aidb_env::Disk;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// How far two readings of a disk's free space may differ because of concurrent writes.
const TOLERANCE_BYTES: u64 = 1 << 20;

impl DB {
    #[doc(hidden)]
    pub fn export_guard(&self) -> ExportGuard {
        ExportGuard::new(Arc::<Core>::downgrade(&self.0.core))
    }
}

impl ReserveOwner for Core {
    fn admit_export(&self, dir: &Path, bytes: u64) -> Result<()> {
        let room = self.measure_disk_space();
        if bytes <= room.export_bytes || !shares_space(self.env.disk(), &self.dir, dir).unwrap_or(false) {
            return Ok(());
        }

        let reason = "No space left beyond the reserve for writes and compactions; free some, or use another disk";
        Err(Error::io("write to", dir, io::Error::new(io::ErrorKind::StorageFull, reason)))
    }
}

/// Returns whether two directories draw on the same free space.
///
/// Comparing device numbers would miss ZFS datasets and btrfs subvolumes, which share a pool.
fn shares_space(disk: &dyn Disk, data_dir: &Path, export_dir: &Path) -> io::Result<bool> {
    let before = disk.free_space(data_dir)?;
    let export = disk.free_space(export_dir)?;
    let after = disk.free_space(data_dir)?;

    let nearest = export.clamp(before.min(after), before.max(after));
    Ok(export.abs_diff(nearest) <= TOLERANCE_BYTES)
}
