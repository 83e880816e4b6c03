//! Reading archived segments: [`RemoteSegments`] finds and opens them for a [`TieredChain`].
//!
//! Cursors on any thread read an archived segment's *image* (its decompressed, decrypted bytes) just like a local file,
//! with blocks coming from the cache or the archive. Readahead starts at 1 block after a seek and doubles with each
//! sequential read, up to 16 blocks (1 MiB).
//!
//! **Invariants**
//! - A segment has one image while any reader holds it, and its object is not deleted meanwhile.
//! - A segment cannot be opened once the deletion of its object is due.
//! - A missing or corrupt object fails only the reads that need it, with errors that name its key.
//!
//! **Tripped by** `aof_archive_remote_deleted_under_reader`. **Checked by**
//! `missing_or_corrupt_objects_are_reported_and_nothing_else_is_lost`.

use super::super::tiered::{ArchivedSegments, TieredChain};
use super::ArchiveStorage;
use super::cache::{BlockCache, CacheStats};
use super::format::BLOCK_BYTES;
use super::object::ObjectReader;
use super::verify::verify_object;
use crate::aof::knobs;
use crate::aof::manifest::{ManifestSource, SegmentEntry, SegmentStatus};
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::log::KeyRing;
use crate::log::chain::{LocalChain, SegmentChain, SegmentMeta, SegmentQuery};
use crate::log::handle::Log;
use crate::log::read::ReadAt;
use crate::log::verify::VerifyReport;
use aidb_env::{Mutex, hooks};
use bytes::Bytes;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

/// The state of open segments.
struct OpenSegments {
    images: SortedMap<u64, Weak<Image>>,
    /// Number of threads that are opening a segment or checking its object.
    opening: SortedMap<u64, usize>,
    /// Segments below this number cannot be opened.
    closed_below: u64,
}

/// The archived segments of one store.
pub struct RemoteSegments {
    storage: Arc<dyn ArchiveStorage>,
    keys: Option<KeyRing>,
    manifest: Arc<dyn ManifestSource>,
    cache: Arc<BlockCache>,
    open: Arc<Mutex<OpenSegments>>,
}

impl RemoteSegments {
    /// Creates a reader for the segments that `manifest` lists as archived in `storage`, caching up to `cache_bytes` of
    /// decoded blocks.
    pub fn new(
        storage: Arc<dyn ArchiveStorage>,
        keys: Option<KeyRing>,
        manifest: Arc<dyn ManifestSource>,
        cache_bytes: usize,
    ) -> Arc<RemoteSegments> {
        let open = OpenSegments { images: SortedMap::new(), opening: SortedMap::new(), closed_below: 0 };
        let cache = Arc::new(BlockCache::new(cache_bytes));
        let open = Arc::new(Mutex::new(open));
        Arc::new(RemoteSegments { storage, keys, manifest, cache, open })
    }

    /// Returns the archive.
    pub fn storage(&self) -> &Arc<dyn ArchiveStorage> {
        &self.storage
    }

    /// Returns the block cache statistics.
    pub fn cache_stats(&self) -> CacheStats {
        self.cache.stats()
    }

    /// Returns a guard that keeps segment `number`'s object from being deleted.
    fn hold(&self, number: u64) -> Result<ObjectGuard<'_>> {
        let mut open = self.open.lock();
        if number < open.closed_below {
            return Err(not_archived_error(number));
        }
        *open.opening.entry(number).or_insert(0) += 1;
        Ok(ObjectGuard { open: &self.open, number })
    }

    /// Opens the image of the archived segment `number`, or returns the existing one.
    fn image(&self, number: u64) -> Result<Arc<Image>> {
        let _guard = self.hold(number)?;
        if let Some(image) = self.open.lock().images.get(&number).and_then(Weak::upgrade) {
            return Ok(image);
        }

        let entry = self.manifest.with(|state| state.entries.get(&number).filter(|entry| is_archived(entry)).cloned());
        let opened = entry.ok_or_else(|| not_archived_error(number)).and_then(|entry| self.open_entry(entry));
        let mut open = self.open.lock();
        // Another thread may have opened it meanwhile.
        let image = match open.images.get(&number).and_then(Weak::upgrade) {
            Some(image) => image,
            None => Arc::new(opened?),
        };
        open.images.retain(|_, image| image.strong_count() > 0);
        open.images.insert(number, Arc::downgrade(&image));
        Ok(image)
    }

    fn open_entry(&self, entry: SegmentEntry) -> Result<Image> {
        let key = &entry.archived_key;
        let bytes = entry.archived_bytes;
        let opened = ObjectReader::open(self.storage.clone(), key, bytes, self.keys.as_ref());
        let object = opened.map_err(|error| missing(&entry, error))?;
        object.expect(&self.manifest.with(|state| state.log_id), entry.number)?;
        if object.image_crc64() != entry.original_crc64 || object.bytes() != entry.original_bytes {
            let what = "the object does not match the manifest: its checksum or length differs";
            return Err(Error::corruption(Path::new(key), 0, what));
        }
        hooks::reached("aof.archived_read");
        let readahead = Mutex::new(ReadAhead { next: 0, blocks: 1 });
        Ok(Image { cache: self.cache.clone(), open: self.open.clone(), object, entry, readahead })
    }

    /// Returns true if segment `number` is archived and readable.
    pub(crate) fn has(&self, number: u64) -> bool {
        self.manifest.with(|state| state.entries.get(&number).is_some_and(is_archived))
    }

    /// Returns true if segment `number` is no longer archived. A writer in another process may delete it at any time,
    /// because it cannot see this process's readers.
    pub(crate) fn has_lost(&self, number: u64) -> bool {
        self.manifest.refresh().is_ok() && !self.has(number)
    }

    /// Verifies every byte of archived segment `number`, bypassing the cache. Adds any corruption to `report`, and
    /// returns true if there was none.
    ///
    /// # Errors
    /// [`NotFound`](ErrorKind::NotFound) if the segment is not archived or is being deleted;
    /// [`EncryptionError`](crate::log::LogError::EncryptionError) if the key is missing or different; the archive could
    /// not be reached.
    pub(crate) fn verify(&self, number: u64, report: &mut VerifyReport) -> Result<bool> {
        let _guard = self.hold(number)?;
        let is_wanted = |entry: &&SegmentEntry| is_archived(entry);
        let found = self.manifest.with(|state| {
            let entry = state.entries.get(&number).filter(is_wanted).cloned();
            entry.map(|entry| (entry, state.log_id))
        });
        let (entry, log_id) = found.ok_or_else(|| not_archived_error(number))?;
        let mut findings = VerifyReport { objects: 1, ..VerifyReport::default() };
        match verify_object(&self.storage, &entry, &log_id, self.keys.as_ref()) {
            Ok(found) => findings.faults = found,
            Err(error) => findings.note(missing(&entry, error))?,
        }

        let is_clean = findings.is_clean();
        if !is_clean && self.has_lost(number) {
            return Err(not_archived_error(number));
        }
        report.merge(findings);
        Ok(is_clean)
    }

    /// Prevents segments up to `number` from being opened. Returns false if one still has a reader.
    pub(super) fn close(&self, number: u64) -> bool {
        let mut open = self.open.lock();
        open.closed_below = open.closed_below.max(number + 1);
        let is_unused = !has_reader(&open, number);
        drop(open);
        if is_unused {
            self.cache.forget(number);
        }
        is_unused
    }
}

/// Keeps an object from being deleted while it is being opened or verified.
struct ObjectGuard<'r> {
    open: &'r Mutex<OpenSegments>,
    number: u64,
}

impl Drop for ObjectGuard<'_> {
    fn drop(&mut self) {
        // During a panic the lock may still be held, so do nothing here. The object then stays until the next open.
        if std::thread::panicking() {
            return;
        }
        let mut open = self.open.lock();
        let count = open
            .opening
            .get_mut(&self.number)
            .unwrap_or_else(|| unreachable!("a guarded object has a reference count"));
        *count -= 1;
        if *count == 0 {
            open.opening.remove(&self.number);
        }
    }
}

fn not_archived_error(number: u64) -> Error {
    Error::not_found(format_args!("segment {number} is not in the archive"))
}

fn has_reader(open: &OpenSegments, number: u64) -> bool {
    open.opening.contains_key(&number) || open.images.get(&number).is_some_and(|image| image.strong_count() > 0)
}

fn is_archived(entry: &SegmentEntry) -> bool {
    matches!(entry.status, SegmentStatus::Archived | SegmentStatus::LocalDeleted)
}

/// Converts `NotFound` into a corruption error that identifies the missing object. Other errors pass through.
fn missing(entry: &SegmentEntry, error: Error) -> Error {
    if *error.kind() != ErrorKind::NotFound {
        return error;
    }
    let number = entry.number;
    let ids = entry.base_id..entry.next_id;
    let what = format_args!("the object is missing from the archive; it held segment {number} with records {ids:?}");
    Error::corruption(Path::new(&entry.archived_key), 0, what)
}

impl std::fmt::Debug for RemoteSegments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remote").field("storage", &self.storage).field("cache", &self.cache).finish_non_exhaustive()
    }
}

/// Readahead state for one segment.
#[derive(Clone, Copy, Debug)]
struct ReadAhead {
    /// The block after the last one read.
    next: u64,
    /// The current readahead size, in blocks.
    blocks: u64,
}

/// The image of an archived segment, read through the cache.
struct Image {
    cache: Arc<BlockCache>,
    open: Arc<Mutex<OpenSegments>>,
    object: ObjectReader,
    entry: SegmentEntry,
    readahead: Mutex<ReadAhead>,
}

impl Image {
    /// Returns the range to fetch, including readahead, after a cache miss on the first block in `wanted`.
    fn ahead(&self, wanted: &Range<u64>) -> Range<u64> {
        let cached = (self.cache.bytes_max() / BLOCK_BYTES / 2) as u64;
        let mut readahead = self.readahead.lock();
        let blocks = if readahead.next == wanted.start { 2 * readahead.blocks } else { 1 };
        readahead.blocks = knobs::READAHEAD_BLOCKS_MAX.cap(blocks);
        // Limit readahead to what the cache can hold, or blocks would be evicted before they are used.
        let count = knobs::READAHEAD_BLOCKS_MAX.cap(readahead.blocks.min(cached).max(wanted.end - wanted.start));
        let end = (wanted.start + count).min(self.object.blocks());
        readahead.next = end;
        wanted.start..end
    }

    /// Returns one or more consecutive blocks, starting at `wanted.start`.
    fn blocks(&self, wanted: Range<u64>) -> Result<Vec<Bytes>> {
        let cache = &self.cache;
        let number = self.entry.number;
        if let Some(block) = cache.get(number, wanted.start) {
            return Ok(vec![block]);
        }

        let ahead = self.ahead(&wanted);
        let stop = (ahead.start + 1..ahead.end).find(|block| cache.contains(number, *block)).unwrap_or(ahead.end);
        let read = self.object.read_blocks(ahead.start..stop).map_err(|error| missing(&self.entry, error))?;
        assert_eq!(read.len() as u64, stop - ahead.start, "every requested block was fetched");
        let readers: Vec<u64> = {
            let open = self.open.lock();
            open.images.keys().copied().filter(|number| has_reader(&open, *number)).collect()
        };
        for (block, bytes) in (ahead.start..).zip(&read) {
            cache.put(number, block, bytes.clone(), &|segment| readers.binary_search(&segment).is_ok());
        }
        Ok(read)
    }
}

impl ReadAt for Image {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let size = BLOCK_BYTES as u64;
        let room = self.object.bytes().saturating_sub(offset);
        let wanted = buffer.len().min(usize::try_from(room).unwrap_or(usize::MAX));
        let end = offset + wanted as u64;
        let mut done = 0;
        while done < wanted {
            let at = offset + done as u64;
            for block in self.blocks(at / size..end.div_ceil(size))? {
                let skip = ((offset + done as u64) % size) as usize;
                let count = block.len().saturating_sub(skip).min(wanted - done);
                buffer[done..done + count].copy_from_slice(&block[skip..skip + count]);
                done += count;
                if done == wanted {
                    break;
                }
            }
        }
        Ok(wanted)
    }

    fn bytes(&self) -> u64 {
        self.object.bytes()
    }

    fn name(&self) -> &Path {
        self.object.name()
    }
}

/// A store without an archive.
struct NoArchive(Arc<dyn ManifestSource>);

impl ArchivedSegments for NoArchive {
    fn first_id(&self) -> u64 {
        self.0.with(|state| state.first_id)
    }

    fn locate(&self, _at: SegmentQuery) -> Option<SegmentMeta> {
        None
    }

    fn open(&self, number: u64) -> Result<Box<dyn ReadAt>> {
        Err(Error::not_found(format_args!("segment {number} is not in an archive")))
    }
}

/// Returns a chain of the archived segments, read through `remote`, followed by `log`'s local segments.
pub fn chain(log: Log, manifest: Arc<dyn ManifestSource>, remote: Option<Arc<RemoteSegments>>) -> TieredChain {
    joined(Arc::new(LocalChain(log)), manifest, remote)
}

/// Like [`chain`], but accepts any chain of local segments.
pub fn joined(
    local: Arc<dyn SegmentChain>,
    manifest: Arc<dyn ManifestSource>,
    remote: Option<Arc<RemoteSegments>>,
) -> TieredChain {
    let archived: Arc<dyn ArchivedSegments> = match remote {
        Some(remote) => remote,
        None => Arc::new(NoArchive(manifest)),
    };
    TieredChain::new(local, archived)
}

/// Converts a manifest entry to segment metadata.
pub fn span_of(entry: &SegmentEntry) -> SegmentMeta {
    SegmentMeta {
        number: entry.number,
        base_lsn: entry.base_lsn,
        end_lsn: Some(entry.end_lsn),
        base_id: entry.base_id,
        base_ts: entry.base_ts,
        salt: [0; 16],
    }
}

impl ArchivedSegments for RemoteSegments {
    fn first_id(&self) -> u64 {
        self.manifest.with(|state| state.first_id)
    }

    fn locate(&self, at: SegmentQuery) -> Option<SegmentMeta> {
        self.manifest.with(|state| {
            // A truncation drops local segments first. Archived segments below the first ID must be hidden, otherwise
            // the chain would have a gap.
            let is_visible = |entry: &&SegmentEntry| is_archived(entry) && entry.next_id > state.first_id;
            let first = state.kept().find(is_visible)?.number;
            let last = state.kept().rfind(is_visible)?.number;
            // The segments are numbered without a gap.
            let meta_at = |index: usize| match state.entries.get(&(first + index as u64)) {
                Some(entry) => span_of(entry),
                None => unreachable!("entries leave no gap"),
            };
            at.index_in((last - first + 1) as usize, meta_at).map(meta_at)
        })
    }

    fn open(&self, number: u64) -> Result<Box<dyn ReadAt>> {
        self.manifest.refresh()?;
        match self.image(number) {
            Err(error) if error.is_corruption() && self.has_lost(number) => Err(not_archived_error(number)),
            image => Ok(Box::new(image?)),
        }
    }
}
