//! The manifest of a store that another process writes: [`ManifestView`].
//!
//! Called by readers on any thread, with or without a live writer. It reads the manifest's log through a
//! [`ReadOnlyChain`], which changes nothing, and continues where the last read stopped.
//!
//! **The visible commits** are all written ones, including one whose sync is in progress. A segment leaves the disk only
//! after a commit. So a reader that lists the segments first and reads the manifest afterwards misses none.
//!
//! **Invariants**
//! - The visible state is one that the writer had, or will have when its sync returns.
//! - After an error the next refresh starts again from the beginning, and the visible state stays.
//!
//! **Checked by** `reader_hides_truncated_records` and
//! `object_and_manifest_corruption_is_reported`.

use super::{ManifestSource, ManifestState, StateBuilder, with_repair_hint};
use crate::base::{Error, ErrorKind, Result};
use crate::log::chain::{SegmentChain, SegmentQuery, Visibility};
use crate::log::format::FrameKind;
use crate::log::names::MANIFEST_DIR;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::scan::scan_past_bad_frame;
use crate::log::types::Lsn;
use crate::log::view::ReadOnlyChain;
use aidb_env::{Env, Mutex, threads};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of attempts to read a manifest that is changing.
const ATTEMPTS: u32 = 10;

/// A read-only view of a store's manifest.
pub struct ManifestView {
    env: Env,
    dir: PathBuf,
    replay: Mutex<ReplayState>,
    state: Mutex<Arc<ManifestState>>,
}

/// Replay progress, kept between refreshes.
struct ReplayState {
    /// `None` while there is no directory.
    chain: Option<ReadOnlyChain>,
    builder: StateBuilder,
    /// Where the next read continues.
    position: Option<ReadPosition>,
}

#[derive(Clone, Copy)]
struct ReadPosition {
    number: u64,
    /// Salt of the segment.
    salt: [u8; 16],
    lsn: u64,
}

/// Returns the error for a manifest that changed during the read.
fn changed_error(dir: &Path) -> Error {
    Error::not_found(format_args!("{} changed while it was being read", dir.display()))
}

impl ReplayState {
    fn new(dir: &Path) -> ReplayState {
        ReplayState { chain: None, builder: StateBuilder::new(dir), position: None }
    }
}

impl ManifestView {
    /// Opens a view of the manifest for the store in `dir`. The state is empty until a manifest exists.
    ///
    /// # Errors
    /// Same as [`refresh`](Self::refresh).
    pub fn open(env: Env, dir: &Path) -> Result<ManifestView> {
        let dir = env.disk().absolute(&dir.join(MANIFEST_DIR));
        let replay = Mutex::new(ReplayState::new(&dir));
        let state = Mutex::new(Arc::default());
        let view = ManifestView { env, dir, replay, state };
        view.refresh()?;
        Ok(view)
    }

    /// Returns the directory of the manifest.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the state as of the last refresh.
    pub fn state(&self) -> Arc<ManifestState> {
        self.state.lock().clone()
    }

    /// Calls `visit` with the state as of the last refresh. The closure runs under a lock, so it must not call back
    /// into the view.
    pub fn with<R>(&self, visit: impl FnOnce(&ManifestState) -> R) -> R {
        visit(&self.state.lock())
    }

    /// Reads the commits since the last refresh.
    ///
    /// # Errors
    /// [`Corruption`](ErrorKind::Corruption) with the file and offset, or an I/O error.
    pub fn refresh(&self) -> Result<()> {
        let mut replay = self.replay.lock();
        let mut attempt = 0;
        loop {
            attempt += 1;
            let error = match self.try_refresh(&mut replay) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            *replay = ReplayState::new(&self.dir);
            if attempt == ATTEMPTS || !(*error.kind() == ErrorKind::NotFound || error.is_corruption()) {
                return Err(with_repair_hint(&self.dir, error));
            }
            threads::relax();
        }
    }

    fn try_refresh(&self, replay: &mut ReplayState) -> Result<()> {
        let ReplayState { chain, builder, position } = replay;
        let chain = match chain {
            Some(chain) => chain,
            None => match self.env.disk().list(&self.dir) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(Error::io("list", &self.dir, error)),
                Ok(_) => chain.insert(ReadOnlyChain::open(self.env.clone(), &self.dir, None)?),
            },
        };
        let end = chain.visible(Visibility::Written)?;
        let is_new = position.is_none();
        let mut at = position.map_or(SegmentQuery::First, |position| SegmentQuery::Number(position.number));
        let before = position.map(|position| position.lsn);
        let mut last: Option<Arc<SegmentReader>> = None;

        while let Some(segment) = chain.locate(at)? {
            let from = match *position {
                Some(position) if position.number == segment.number && position.salt != segment.salt => {
                    return Err(changed_error(&self.dir));
                }
                Some(position) if position.number == segment.number => position.lsn,
                _ => segment.base_lsn.0,
            };

            let limit = segment.end_lsn.map_or(end, |end_lsn| end_lsn.min(end)).0;
            let reader = chain.open(&segment)?;
            let lsn = self.read(chain, &reader, from..limit, builder)?;
            *position = Some(ReadPosition { number: segment.number, salt: segment.salt, lsn });
            last = Some(reader);
            at = SegmentQuery::Number(segment.number + 1);
        }

        if is_new && let Some(reader) = &last {
            self.check_past_bad_frame(chain, reader, end)?;
        }

        // The segment where the last read stopped was dropped.
        if last.is_none() && !is_new {
            return Err(changed_error(&self.dir));
        }

        builder.finish()?;
        if position.map(|position| position.lsn) != before {
            *self.state.lock() = Arc::new(builder.state.clone());
        }
        Ok(())
    }

    /// Replays the segment's frames in `range` and returns the end position.
    fn read(
        &self,
        chain: &ReadOnlyChain,
        reader: &Arc<SegmentReader>,
        range: std::ops::Range<u64>,
        builder: &mut StateBuilder,
    ) -> Result<u64> {
        // Frames that were read earlier are no longer part of the log.
        if range.start > range.end {
            return Err(changed_error(&self.dir));
        }

        let mut frames = reader.frames(range.start, range.end).probing();
        loop {
            let lsn = frames.lsn();
            match frames.advance()? {
                None => return Ok(lsn),
                Some(Ok(header)) if matches!(header.kind, FrameKind::Meta | FrameKind::Rewrite) => {
                    builder.take(Lsn(lsn), header.kind, frames.payload())?;
                }
                Some(Ok(_)) => {}
                Some(Err(_)) if !chain.is_current(reader)? => return Err(changed_error(&self.dir)),
                Some(Err(fault)) => return Err(frames.damage(lsn, format_args!("frame {fault}"))),
            }
        }
    }

    /// Fails if a later frame proves that the bad frame at `end` was durable, and is therefore corrupt rather than
    /// torn.
    fn check_past_bad_frame(&self, chain: &ReadOnlyChain, reader: &Arc<SegmentReader>, end: Lsn) -> Result<()> {
        let trailing = scan_past_bad_frame(reader.clone(), reader.header(), reader.bytes(), end.0)?;
        if trailing.durable <= end.0 {
            return Ok(());
        }
        if chain.visible(Visibility::Written)? != end || !chain.is_current(reader)? {
            return Err(changed_error(&self.dir));
        }
        let witness = reader.offset(Lsn(trailing.witness));
        let what = format_args!("frame is damaged, and the one at offset {witness} says that it was durable");
        Err(Error::corruption(reader.name(), reader.offset(end), what))
    }
}

impl ManifestSource for ManifestView {
    fn show(&self, visit: &mut dyn FnMut(&ManifestState)) {
        self.with(visit);
    }

    fn refresh(&self) -> Result<()> {
        ManifestView::refresh(self)
    }
}

impl std::fmt::Debug for ManifestView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ManifestView({})", self.dir.display())
    }
}
