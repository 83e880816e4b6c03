//! [`Window`]: small writes through a memory mapping, which avoids system calls.
//!
//! The *window* is a few pages of the file that are mapped into memory. Bytes copied there are immediately in the page
//! cache, just as after a `write`: they survive a process crash, are visible through any handle and are covered by the
//! next sync. A system call takes ten times as long.
//!
//! The window opens after a run of small sequential writes with no sync in between. Its whole range is first written
//! with a system call, so that I/O and out-of-space errors surface there and no page has to be read. The caller's lock
//! on the file tail protects the window.
//!
//! **Invariant:** the window lies entirely within the file, and its range was written at most [`AGE_MAX`] ago. The
//! kernel may still evict a page. If it then cannot read the page back, because another process truncated the file or
//! the disk failed, the next write kills the process with SIGBUS. **Checked by**
//! `mapped_writes_are_visible_through_every_handle` and
//! `opens_on_small_writes_and_closes_on_sync_or_timeout`.
//!
//! Only enabled on ext4, XFS and tmpfs. Other file systems may allocate space when a page is overwritten, so a full
//! disk would kill the process.
//!
//! **A write never waits** for an address space change, because those wait for page faults on all threads. The mapping
//! is therefore large and long-lived, and may extend past the end of the file. Its pages are released before a sync,
//! since the kernel would otherwise interrupt the writer once per page.

use memmap2::{MmapOptions, MmapRaw};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Length of a mapping.
const MAP_BYTES: u64 = 64 << 20;
/// How far the window advances per step. Each step is first written with a system call, which takes about 10 us and may
/// delay an append.
const STEP_BYTES: u64 = 8 << 10;
/// Maximum number of times the step doubles under fast writes. Under 1% of small writes then wait for a step.
const DOUBLINGS_MAX: u32 = 3;
/// Number of small sequential writes that open the window.
const WRITES_MIN: u32 = 8;
/// Maximum size of a write that counts as small.
const SMALL_WRITE_BYTES_MAX: usize = 8 << 10;
/// How long a run of writes may take to open the window, and how long the window then stays valid. The kernel rarely
/// writes a page back this soon.
const AGE_MAX: Duration = Duration::from_millis(10);
const PAGE_BYTES: u64 = 4096;

/// The mapped part of a file, where the next writes go.
#[derive(Debug, Default)]
pub(super) struct Window {
    map: Option<Mapping>,
    /// End of the last write.
    next: u64,
    /// Number of sequential small writes.
    writes: u32,
    /// Number of times the step size has been doubled.
    doublings: u32,
    /// When the current run of writes began, or when the window last moved.
    since: Duration,
    /// Whether the file system supports mapped writes, or `None` if that has not been checked yet.
    is_mappable: Option<bool>,
}

#[derive(Debug)]
struct Mapping {
    /// The page-aligned file offset at which the mapping starts.
    from: u64,
    /// End of the prefaulted range that is safe to write.
    ready: u64,
    pages: Arc<MmapRaw>,
}

impl Window {
    /// Copies `bytes` to `offset` at time `now`. Returns false if the bytes are not in the window and must be written
    /// with a system call.
    pub(super) fn put(&mut self, bytes: &[u8], offset: u64, now: Duration) -> bool {
        let Some(map) = &self.map else { return false };
        let end = offset.saturating_add(bytes.len() as u64);
        if offset < map.from || end > map.ready || now > self.since + AGE_MAX {
            return false;
        }

        // SAFETY: the range lies within `from..ready`, which is mapped. No references to these bytes exist, because
        // readers access the file through system calls.
        #[expect(unsafe_code, reason = "memory shared with other processes cannot be a slice")]
        unsafe {
            let to = map.pages.as_mut_ptr().add((offset - map.from) as usize);
            to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
        self.next = end;
        true
    }

    /// Records a write of `len` bytes to `offset` at time `now`. If the window should move there, returns the offset,
    /// at most `end`, up to which the caller must write.
    pub(super) fn note(&mut self, len: usize, offset: u64, end: u64, now: Duration) -> Option<u64> {
        let continues_run = len <= SMALL_WRITE_BYTES_MAX && offset == self.next && now <= self.since + AGE_MAX;
        self.writes = if continues_run { self.writes.saturating_add(1) } else { 0 };
        self.next = offset + len as u64;
        self.doublings = match (self.writes > WRITES_MIN, now <= self.since + AGE_MAX / 4) {
            (false, _) => 0,
            (true, true) => DOUBLINGS_MAX.min(self.doublings + 1),
            (true, false) => self.doublings.saturating_sub(1),
        };
        let to = (self.next.next_multiple_of(PAGE_BYTES) + (STEP_BYTES << self.doublings)).min(end);
        let should_slide = self.writes >= WRITES_MIN && to > self.next && self.is_mappable != Some(false);
        if !should_slide {
            self.invalidate();
        }

        if should_slide || !continues_run {
            self.since = now;
        }
        should_slide.then_some(to)
    }

    /// Moves the window to `offset..to`, which was just written. If that fails, the window is closed.
    pub(super) fn slide(&mut self, file: &File, offset: u64, to: u64) {
        if !*self.is_mappable.get_or_insert_with(|| is_mappable(file)) {
            return;
        }
        let page = offset / PAGE_BYTES * PAGE_BYTES;
        let covers = |map: &Mapping| map.from <= page && to <= map.from + map.pages.len() as u64;
        let map = match self.map.take().filter(covers) {
            Some(map) => Ok(map),
            None => {
                let pages = MmapOptions::new().offset(page).len(MAP_BYTES as usize).map_raw(file);
                pages.map(|pages| Mapping { from: page, ready: page, pages: Arc::new(pages) })
            }
        };

        // Prefault the range to avoid a page fault on the first write to each page.
        let ready = map.and_then(|map| {
            populate(&map.pages, (page - map.from) as usize, (to - page) as usize)?;
            Ok(Mapping { ready: to, ..map })
        });
        self.is_mappable = Some(ready.is_ok());
        self.map = ready.ok();
    }

    /// Closes the window before the file is synced or truncated. After a sync, the first write to each page would cost
    /// as much as a system call. Returns the mapping so that the caller can call [`release_pages`] after unlocking.
    pub(super) fn close(&mut self) -> Option<Arc<MmapRaw>> {
        self.writes = 0;
        self.invalidate();
        self.map.as_ref().map(|map| Arc::clone(&map.pages))
    }

    fn invalidate(&mut self) {
        if let Some(map) = &mut self.map {
            map.ready = map.from;
        }
    }
}

/// Releases `pages` from this process's memory. A concurrent write maps its page again.
#[cfg(target_os = "linux")]
pub(super) fn release_pages(pages: &MmapRaw) {
    // SAFETY: the mapping is shared with the file, so the written bytes stay in the file.
    #[expect(unsafe_code, reason = "private pages would lose their bytes")]
    // If this fails, the sync releases the pages itself.
    let _ = unsafe { pages.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn release_pages(_pages: &MmapRaw) {}

/// Reads a coarse clock that is accurate to a few milliseconds and five times cheaper than the precise one.
#[cfg(target_os = "linux")]
pub(super) fn coarse_now() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn coarse_now() -> Duration {
    Duration::ZERO
}

/// Returns true if the file system overwrites pages in place. Otherwise a full disk would kill the process.
#[cfg(target_os = "linux")]
fn is_mappable(file: &File) -> bool {
    let kinds = [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC, libc::TMPFS_MAGIC];
    rustix::fs::fstatfs(file)
        .is_ok_and(|system| kinds.iter().any(|kind| i128::from(*kind) == i128::from(system.f_type)))
}

#[cfg(not(target_os = "linux"))]
fn is_mappable(_file: &File) -> bool {
    false
}

/// Prefaults cached pages for writing.
#[cfg(target_os = "linux")]
fn populate(pages: &MmapRaw, at: usize, bytes: usize) -> io::Result<()> {
    pages.advise_range(memmap2::Advice::PopulateWrite, at, bytes)
}

#[cfg(not(target_os = "linux"))]
fn populate(_pages: &MmapRaw, _at: usize, _bytes: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    #[cfg(target_os = "linux")]
    use super::*;
    use crate::base::test_scale::scaled;
    use crate::env::{Disk, DiskFile, OpenMode, StdDisk, SyncKind};
    use proptest::prelude::*;

    const FILE_BYTES: u64 = 3 << 19;

    fn file() -> (tempfile::TempDir, crate::env::StdFile) {
        let dir = tempfile::tempdir().unwrap();
        let file = StdDisk.open(&dir.path().join("log"), OpenMode::CreateNew).unwrap();
        // Old content must not reappear or be written over the new bytes.
        file.write_at(&vec![7; FILE_BYTES as usize], 0).unwrap();
        (dir, file)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: scaled(16, 64) as u32, ..ProptestConfig::default() })]

        #[test]
        fn mapped_writes_are_visible_through_every_handle(
            start in 0..9000_u64,
            runs in prop::collection::vec((1..3000_usize, 1..120_u32, 0..12_u32), 1..12),
        ) {
            let (dir, file) = file();
            let mut expected = vec![7; start as usize];
            for (len, repeats, next_action) in runs {
                for _ in 0..repeats {
                    let offset = expected.len() as u64;
                    if offset + len as u64 > FILE_BYTES {
                        break;
                    }
                    let chunk = vec![expected.len() as u8 | 1; len];
                    expected.extend_from_slice(&chunk);
                    file.write_over(&mut chunk.clone(), offset, FILE_BYTES).unwrap();
                }
                match next_action {
                    0..3 => file.sync(SyncKind::Data).unwrap(),
                    3 => {
                        let offset = expected.len() as u64 + 100;
                        expected.resize(offset as usize, 0);
                        file.write_at(&[0; 100], offset - 100).unwrap();
                    }
                    _ => {}
                }
                let other = StdDisk.open(&dir.path().join("log"), OpenMode::Read).unwrap();
                let mut found = vec![0; expected.len()];
                other.read_exact_at(&mut found, 0).unwrap();
                prop_assert!(found == expected);
                prop_assert_eq!(other.len().unwrap(), FILE_BYTES.max(expected.len() as u64));
            }
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn opens_on_small_writes_and_closes_on_sync_or_timeout() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(FILE_BYTES).unwrap();
        let mut window = Window::default();
        let mut now = Duration::from_secs(9);
        let mut next = 0;
        let mut open = |window: &mut Window, now| {
            let to = (0..=WRITES_MIN).find_map(|_| {
                next += 100;
                window.note(100, next - 100, FILE_BYTES, now)
            });
            window.slide(&file, next - 100, to.unwrap());
            (next, to.unwrap())
        };
        let (next, to) = open(&mut window, now);
        assert_eq!(window.put(&[1; 100], next, now + AGE_MAX), is_mappable(&file));
        assert!(!window.put(&[1; 100], to - 99, now), "the write extends past the window");
        window.close();
        assert!(!window.put(&[1; 100], next + 100, now));
        let (next, _) = open(&mut window, now);
        now += 2 * AGE_MAX;
        assert!(!window.put(&[1; 100], next, now));
        for at in 0..2 * u64::from(WRITES_MIN) {
            assert_eq!(window.note(100, next + at * 100, FILE_BYTES, now), None, "slow writes must not open it");
            now += AGE_MAX / 4;
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn steps_grow_only_while_writes_come_fast() {
        let mut window = Window::default();
        let mut now = Duration::ZERO;
        let mut step_after = |pause| {
            now += pause;
            window.note(PAGE_BYTES as usize, window.next, FILE_BYTES, now).map(|to| (to - window.next) >> 10)
        };
        let pauses = [Duration::ZERO; WRITES_MIN as usize + 4].into_iter().chain([AGE_MAX / 2; 2]);
        assert_eq!(pauses.filter_map(&mut step_after).collect::<Vec<_>>(), [8, 16, 32, 64, 64, 32, 16]);
    }
}
