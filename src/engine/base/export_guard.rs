//! [`ExportGuard`]: lets a storage engine limit the disk space taken by exports that are written next to it.

use super::Result;
use std::path::Path;
use std::sync::Weak;

/// Admission control for export writes. A guard allows everything by default, or once its engine has been dropped.
#[derive(Clone, Default)]
pub struct ExportGuard(Option<Weak<dyn ReserveOwner>>);

/// An engine that needs part of its disk to stay free.
pub(crate) trait ReserveOwner: Send + Sync {
    fn admit_export(&self, dir: &Path, bytes: u64) -> Result<()>;
}

impl ExportGuard {
    pub(crate) fn new(owner: Weak<dyn ReserveOwner>) -> ExportGuard {
        ExportGuard(Some(owner))
    }

    /// Fails with `NoSpace` if writing `bytes` to a file in `dir` would take space that the engine needs.
    pub fn admit(&self, dir: &Path, bytes: usize) -> Result<()> {
        let engine = self.0.as_ref().and_then(Weak::upgrade);
        engine.map_or(Ok(()), |engine| engine.admit_export(dir, bytes as u64))
    }
}
