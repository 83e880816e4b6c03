//! The segment list (*chain*) of a read-only store: [`StoreView`] combines local segments, archived ones and the
//! manifest. Another process writes all of them.
//!
//! Called by cursors on any thread. Local segments are listed before the manifest is read. A segment that left the disk
//! in between has an entry in the manifest by then, so none is missed.

use super::super::tiered::TieredChain;
use super::{AofConfig, archiving};
use crate::aof::archive::remote::{self, RemoteSegments};
use crate::aof::manifest::ManifestView;
use crate::base::Result;
use crate::base::file_check::hold_if_present;
use crate::log::chain::{LogStart, SegmentChain, SegmentMeta, SegmentQuery, Visibility, WaitOutcome};
use crate::log::names::segment_name;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::types::Lsn;
use crate::log::view::ReadOnlyChain;
use aidb_env::Env;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A read-only view of a store.
pub(super) struct StoreView {
    pub(super) env: Env,
    pub(super) local: Arc<ReadOnlyChain>,
    pub(super) manifest: Arc<ManifestView>,
    pub(super) remote: Option<Arc<RemoteSegments>>,
    joined: TieredChain,
}

impl StoreView {
    /// Opens a view of the store in `dir`.
    ///
    /// # Errors
    /// Same as [`ReadOnlyChain::open`] and [`ManifestView::open`].
    pub(super) fn open(env: Env, dir: &Path, config: &AofConfig) -> Result<Arc<StoreView>> {
        let dir = &env.disk().absolute(dir);
        let env = hold_if_present(&env, dir)?;
        let mut local = ReadOnlyChain::open(env.clone(), dir, config.encryption.clone())?;
        local.include_corrupt_tail()?;
        let local = Arc::new(local);
        let manifest = Arc::new(ManifestView::open(env.clone(), dir)?);
        let remote = archiving::remote(config, manifest.clone());
        let joined = remote::joined(local.clone(), manifest.clone(), remote.clone());
        Ok(Arc::new(StoreView { env, local, manifest, remote, joined }))
    }
}

impl SegmentChain for StoreView {
    fn first(&self) -> Result<LogStart> {
        self.joined.first()
    }

    fn visible(&self, visibility: Visibility) -> Result<Lsn> {
        let visible = self.joined.visible(visibility)?;
        self.manifest.refresh()?;
        Ok(visible)
    }

    fn locate(&self, at: SegmentQuery) -> Result<Option<SegmentMeta>> {
        self.joined.locate(at)
    }

    fn open(&self, segment: &SegmentMeta) -> Result<Arc<SegmentReader>> {
        self.joined.open(segment)
    }

    fn is_current(&self, reader: &SegmentReader) -> Result<bool> {
        let number = reader.header().segment_no;
        if reader.name() == self.local.dir().join(segment_name(number)) {
            return self.local.is_current(reader);
        }
        self.manifest.refresh()?;
        Ok(self.remote.as_ref().is_some_and(|remote| remote.has(number)))
    }

    fn is_foreign(&self) -> bool {
        self.joined.is_foreign()
    }

    fn is_open(&self) -> Result<bool> {
        self.joined.is_open()
    }

    fn wait(&self, seen: Lsn, visibility: Visibility, timeout: Option<Duration>) -> Result<WaitOutcome> {
        self.joined.wait(seen, visibility, timeout)
    }
}

impl std::fmt::Debug for StoreView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.local.fmt(f)
    }
}
