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
//! **Checked by** `a_reader_hides_what_the_writer_truncates` and
//! `a_changed_byte_of_an_object_or_of_the_manifest_is_reported`.

use super::{ManifestSource, ManifestState, Reading, with_way_out};
use crate::base::{Error, ErrorKind, Result};
use crate::env::{Disk, Env, Mutex};
use crate::log::chain::{SegmentChain, SegmentQuery, Visibility};
use crate::log::format::FrameKind;
use crate::log::names::MANIFEST_DIR;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::scan::scan_past_bad_frame;
use crate::log::types::Lsn;
use crate::log::view::ReadOnlyChain;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Maximum number of attempts to read a manifest that is changing.
const ATTEMPTS: u32 = 10;

/// A read-only view of the manifest of one store.
pub struct ManifestView<E: Env> {
    env: E,
    dir: PathBuf,
    seen: Mutex<E, Seen<E>>,
    state: Mutex<E, Arc<ManifestState>>,
}

/// The state of the last read.
struct Seen<E: Env> {
    /// `None` while there is no directory.
    chain: Option<ReadOnlyChain<E>>,
    reading: Reading,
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
fn changed(dir: &Path) -> Error {
    Error::not_found(format_args!("{} changed while it was being read", dir.display()))
}

impl<E: Env> Seen<E> {
    fn new(dir: &Path) -> Seen<E> {
        Seen { chain: None, reading: Reading::new(dir), position: None }
    }
}

impl<E: Env> ManifestView<E> {
    /// Opens a view of the manifest of the store in `dir`. Without a manifest the state is empty until one exists.
    ///
    /// # Errors
    /// As [`refresh`](Self::refresh).
    pub fn open(env: E, dir: &Path) -> Result<ManifestView<E>> {
        let dir = env.disk().absolute(&dir.join(MANIFEST_DIR));
        let seen = Mutex::<E, _>::new(Seen::new(&dir));
        let state = Mutex::<E, _>::new(Arc::default());
        let view = ManifestView { env, dir, seen, state };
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

    /// Returns the result of `look` on the state as of the last refresh. It runs under a lock, and must not call the
    /// view.
    pub fn with<R>(&self, look: impl FnOnce(&ManifestState) -> R) -> R {
        look(&self.state.lock())
    }

    /// Reads the commits since the last refresh.
    ///
    /// # Errors
    /// [`Corruption`](ErrorKind::Corruption) with the file and offset, or an I/O error.
    pub fn refresh(&self) -> Result<()> {
        let mut seen = self.seen.lock();
        let mut attempt = 0;
        loop {
            attempt += 1;
            let error = match self.look(&mut seen) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            *seen = Seen::new(&self.dir);
            if attempt == ATTEMPTS || !(*error.kind() == ErrorKind::NotFound || error.is_corruption()) {
                return Err(with_way_out(&self.dir, error));
            }
            self.env.relax();
        }
    }

    fn look(&self, seen: &mut Seen<E>) -> Result<()> {
        let Seen { chain, reading, position } = seen;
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
        let mut last: Option<Arc<SegmentReader<E>>> = None;

        while let Some(span) = chain.locate(at)? {
            let from = match *position {
                Some(position) if position.number == span.number && position.salt != span.salt => {
                    return Err(changed(&self.dir));
                }
                Some(position) if position.number == span.number => position.lsn,
                _ => span.base_lsn.0,
            };

            let limit = span.end_lsn.map_or(end, |end_lsn| end_lsn.min(end)).0;
            let reader = chain.open(&span)?;
            let lsn = self.read(chain, &reader, from..limit, reading)?;
            *position = Some(ReadPosition { number: span.number, salt: span.salt, lsn });
            last = Some(reader);
            at = SegmentQuery::Number(span.number + 1);
        }

        if is_new && let Some(reader) = &last {
            self.check_past_bad_frame(chain, reader, end)?;
        }

        // The segment where the last read stopped was dropped.
        if last.is_none() && !is_new {
            return Err(changed(&self.dir));
        }

        reading.finish()?;
        if position.map(|position| position.lsn) != before {
            *self.state.lock() = Arc::new(reading.state.clone());
        }
        Ok(())
    }

    /// Reads the frames of a segment between two positions. Returns the position where it stopped, which is the second.
    fn read(
        &self,
        chain: &ReadOnlyChain<E>,
        reader: &Arc<SegmentReader<E>>,
        range: std::ops::Range<u64>,
        reading: &mut Reading,
    ) -> Result<u64> {
        // The frames read last are no longer part of the log.
        if range.start > range.end {
            return Err(changed(&self.dir));
        }

        let mut frames = reader.frames(range.start, range.end).probing();
        loop {
            let lsn = frames.lsn();
            match frames.advance()? {
                None => return Ok(lsn),
                Some(Ok(header)) if matches!(header.kind, FrameKind::Meta | FrameKind::Rewrite) => {
                    reading.take(Lsn(lsn), header.kind, frames.payload())?;
                }
                Some(Ok(_)) => {}
                Some(Err(_)) if !chain.is_current(reader)? => return Err(changed(&self.dir)),
                Some(Err(fault)) => return Err(frames.damage(lsn, format_args!("frame {fault}"))),
            }
        }
    }

    /// Fails if a later frame proves that the bad frame at `end` was durable, and is therefore corrupt rather than
    /// torn.
    fn check_past_bad_frame(&self, chain: &ReadOnlyChain<E>, reader: &Arc<SegmentReader<E>>, end: Lsn) -> Result<()> {
        let trailing = scan_past_bad_frame(&self.env, reader.clone(), reader.header(), reader.bytes(), end.0)?;
        if trailing.durable <= end.0 {
            return Ok(());
        }
        if chain.visible(Visibility::Written)? != end || !chain.is_current(reader)? {
            return Err(changed(&self.dir));
        }
        let witness = reader.offset(Lsn(trailing.witness));
        let what = format_args!("frame is damaged, and the one at offset {witness} says that it was durable");
        Err(Error::corruption(reader.name(), reader.offset(end), what))
    }
}

impl<E: Env> ManifestSource for ManifestView<E> {
    fn show(&self, look: &mut dyn FnMut(&ManifestState)) {
        self.with(look);
    }

    fn refresh(&self) -> Result<()> {
        ManifestView::refresh(self)
    }
}

impl<E: Env> std::fmt::Debug for ManifestView<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ManifestView({})", self.dir.display())
    }
}
