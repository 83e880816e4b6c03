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
//! A long, fast run is a *stream*. Its pages are [prefaulted](super::prefault) in the background, which detects the
//! same errors, so that the window advances without a system call. Prefaulted pages are dirty, so a stream is synced by
//! range, or they would be written to the device twice.
//!
//! **Invariant:** the window lies entirely within the file, and its range was written at most [`AGE_MAX`] ago, or
//! prefaulted in the last few seconds. The kernel may still evict a page. If it then cannot read the page back,
//! because another process truncated the file or the disk failed, the next write kills the process with SIGBUS.
//! **Checked by** `mapped_writes_are_visible_through_every_handle` and
//! `opens_on_small_writes_and_closes_on_sync_or_timeout`.
//!
//! Only enabled on ext4, XFS and tmpfs. Other file systems may allocate space when a page is overwritten, so a full
//! disk would kill the process. [`disable_mapped_writes`] turns it off everywhere.
//!
//! **A write never waits** for an address space change, because those wait for page faults on all threads. The mapping
//! is therefore large and long-lived, and may extend past the end of the file. Its pages are released before a sync,
//! since the kernel would otherwise interrupt the writer once per page.

use super::prefault::Prefault;
use memmap2::{MmapOptions, MmapRaw};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
/// The length at which a fast run becomes a stream.
const STREAM_BYTES_MIN: u64 = 256 << 10;
/// A stream survives a pause this long, such as its thread being preempted. It ends when its steps stay slow.
const STREAM_PAUSE_MAX: Duration = Duration::from_millis(100);
/// Another [`PREFAULT_BYTES`] are requested when a stream has less than [`LEAD_BYTES_MIN`] ahead of it.
const PREFAULT_BYTES: u64 = 512 << 10;
const LEAD_BYTES_MIN: u64 = 512 << 10;
const PAGE_BYTES: u64 = 4096;

static IS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Makes every log in this process write with system calls instead of through a memory mapping.
///
/// On Linux, a burst of small unsynced writes to a WAL or record log is normally copied into mapped pages, which saves
/// a system call per write. If the kernel evicts such a page and cannot read it back, because the disk is failing or
/// another process truncated the file, the next write kills the process with SIGBUS. Without the mapping, a failing
/// disk only causes errors. Durability and file formats are the same either way.
///
/// The Raft log and the server's replication backlog use the same kind of mapping.
///
/// Any one log could raise the signal, so this applies to the whole process and cannot be undone. Call it before you
/// open a database or log, because one that is already open may use its mapping for a few more milliseconds.
///
/// ```
/// # mod aidb { pub use aidb_env as env; }
/// aidb::env::disable_mapped_writes();
/// ```
pub fn disable_mapped_writes() {
    IS_DISABLED.store(true, Ordering::Relaxed);
}

/// The mapped part of a file, where the next writes go.
#[derive(Debug, Default)]
pub(super) struct Window {
    map: Option<Mapping>,
    /// End of the last write.
    next: u64,
    /// Where the current run of writes began.
    run_start: u64,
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
    /// The pages ahead of the current stream, if there is one.
    ahead: Option<Prefault>,
    /// The file offset up to which any stream has requested pages.
    prefaulted_end: u64,
}

impl Window {
    /// Writes `bytes` at `offset` through the window, in a file that extends to `end`.
    ///
    /// # Errors
    /// The caller must use a system call. If the error holds an offset, it must write up to there and then
    /// [`slide`](Self::slide) the window.
    #[inline]
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64, end: u64, now: Duration) -> Result<(), Option<u64>> {
        if self.put(bytes, offset, now) {
            return Ok(());
        }

        let to = self.note(bytes.len(), offset, end, now).ok_or(None)?;
        self.advance(to);
        if !self.put(bytes, offset, now) {
            return Err(Some(to));
        }
        self.prefault(end);
        Ok(())
    }

    /// Copies `bytes` to `offset` at time `now`. Returns false if the bytes are not in the window and must be written
    /// with a system call.
    fn put(&mut self, bytes: &[u8], offset: u64, now: Duration) -> bool {
        let Some(map) = &self.map else { return false };
        let end = offset.saturating_add(bytes.len() as u64);
        if offset < self.run_start.max(map.from) || end > map.ready || now > self.since + AGE_MAX {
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
    fn note(&mut self, len: usize, offset: u64, end: u64, now: Duration) -> Option<u64> {
        let is_stream = self.doublings > 0 && self.map.as_ref().is_some_and(|map| map.ahead.is_some());
        let pause_max = if is_stream { STREAM_PAUSE_MAX } else { AGE_MAX };
        let continues_run = len <= SMALL_WRITE_BYTES_MAX && offset == self.next && now <= self.since + pause_max;
        self.writes = if continues_run { self.writes.saturating_add(1) } else { 0 };
        self.next = offset + len as u64;
        if self.writes <= 1 {
            self.run_start = offset;
        }
        self.doublings = match (self.writes > WRITES_MIN, now <= self.since + AGE_MAX / 4) {
            (false, _) => 0,
            (true, true) => DOUBLINGS_MAX.min(self.doublings + 1),
            (true, false) => self.doublings.saturating_sub(1),
        };
        let to = (self.next.next_multiple_of(PAGE_BYTES) + (STEP_BYTES << self.doublings)).min(end);
        let may_map = self.is_mappable != Some(false) && !IS_DISABLED.load(Ordering::Relaxed);
        let should_slide = self.writes >= WRITES_MIN && to > self.next && may_map;
        if !should_slide {
            self.invalidate();
        }

        if should_slide || !continues_run {
            self.since = now;
        }
        should_slide.then_some(to)
    }

    /// Extends the window up to `to` if those pages have been prefaulted.
    fn advance(&mut self, to: u64) {
        if let Some(map) = &mut self.map
            && map.ahead.as_ref().is_some_and(|ahead| ahead.covers(map.ready - map.from..to - map.from))
        {
            map.ready = to;
        }
    }

    /// Requests more pages, up to the file offset `end`, if the writes form a stream that will soon need them.
    pub(super) fn prefault(&mut self, end: u64) {
        let Some(map) = &mut self.map else { return };
        let is_stream = self.doublings == DOUBLINGS_MAX && self.next >= self.run_start + STREAM_BYTES_MIN;
        // A range can only be synced through a mapping that includes the start of the file.
        if !is_stream || map.from > 0 || map.ready < self.next {
            return;
        }

        let ready = map.ready / PAGE_BYTES * PAGE_BYTES;
        let ahead = map.ahead.get_or_insert_with(|| Prefault::at(ready));
        let Some(from) = ahead.finished_end() else { return };
        if from < ready {
            *ahead = Prefault::at(ready);
        }

        let from = from.max(ready);
        let to = (from + PREFAULT_BYTES).min(end / PAGE_BYTES * PAGE_BYTES).min(MAP_BYTES);
        if from < to && from < ready + LEAD_BYTES_MIN {
            ahead.extend(&map.pages, self.next, to);
            map.prefaulted_end = map.prefaulted_end.max(to);
        }
    }

    /// Returns a mapping through which to sync the file up to `end`, if there are prefaulted pages to leave out. Closes
    /// the window unless a stream is using it.
    pub(super) fn begin_range_sync(&mut self, end: u64) -> Option<Arc<MmapRaw>> {
        let map = self.map.as_ref().filter(|map| end < map.prefaulted_end)?;
        if map.ahead.is_some() { Some(Arc::clone(&map.pages)) } else { self.close() }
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
                let from = if to <= MAP_BYTES { 0 } else { page };
                let pages = MmapOptions::new().offset(from).len(MAP_BYTES as usize).map_raw(file);
                pages.map(|pages| Mapping { from, ready: from, pages: Arc::new(pages), ahead: None, prefaulted_end: 0 })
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
            map.ahead = None;
        }
    }
}

/// Releases the whole pages before `end` from this process's memory. A concurrent write maps its page again.
#[cfg(target_os = "linux")]
pub(super) fn release_pages(pages: &MmapRaw, end: u64) {
    let bytes = (end.min(MAP_BYTES) / PAGE_BYTES * PAGE_BYTES) as usize;
    // SAFETY: the mapping is shared with the file, so the written bytes stay in the file.
    #[expect(unsafe_code, reason = "private pages would lose their bytes")]
    // If this fails, the sync releases the pages itself.
    let _ = unsafe { pages.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, 0, bytes) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn release_pages(_pages: &MmapRaw, _end: u64) {}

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

/// Prefaults pages for writing.
#[cfg(target_os = "linux")]
pub(super) fn populate(pages: &MmapRaw, at: usize, bytes: usize) -> io::Result<()> {
    pages.advise_range(memmap2::Advice::PopulateWrite, at, bytes)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn populate(_pages: &MmapRaw, _at: usize, _bytes: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    #[cfg(target_os = "linux")]
    use super::*;
    use crate::{Env, OpenMode, SyncKind};
    use proptest::prelude::*;

    const FILE_BYTES: u64 = 3 << 19;

    fn file() -> (tempfile::TempDir, crate::File) {
        let dir = tempfile::tempdir().unwrap();
        let file = Env::os().disk().open(&dir.path().join("log"), OpenMode::CreateNew).unwrap();
        // Old content must not reappear or be written over the new bytes.
        file.write_at(&vec![7; FILE_BYTES as usize], 0).unwrap();
        (dir, file)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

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
                    4 => file.sync_before(expected.len() as u64).unwrap(),
                    3 => {
                        let offset = expected.len() as u64 + 100;
                        expected.resize(offset as usize, 0);
                        file.write_at(&[0; 100], offset - 100).unwrap();
                    }
                    _ => {}
                }
                let other = Env::os().disk().open(&dir.path().join("log"), OpenMode::Read).unwrap();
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

    #[cfg(target_os = "linux")]
    #[test]
    fn a_stream_makes_no_system_calls_even_across_syncs_and_pauses() {
        use std::os::unix::fs::FileExt;
        const WRITE_BYTES: usize = 1024;
        // This is on tmpfs, whereas the temporary directory may be on a file system that is never mapped.
        let file = File::from(rustix::fs::memfd_create("window", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
        file.set_len(FILE_BYTES).unwrap();
        assert!(is_mappable(&file));

        let expected: Vec<u8> = (0..FILE_BYTES / 1024).flat_map(|at| [at as u8 | 1; WRITE_BYTES]).collect();
        let mut window = Window::default();
        let mut now = Duration::ZERO;
        for (offset, bytes) in (0..).step_by(WRITE_BYTES).zip(expected.chunks(WRITE_BYTES)) {
            if let Err(to) = window.write(bytes, offset, FILE_BYTES, now) {
                assert!(offset < 2 * STREAM_BYTES_MIN, "the write at {offset} needed a system call");
                file.write_all_at(bytes, offset).unwrap();
                if let Some(to) = to {
                    window.slide(&file, offset, to);
                    window.prefault(FILE_BYTES);
                }
            }
            while window.map.iter().flat_map(|map| &map.ahead).any(|ahead| ahead.finished_end().is_none()) {
                std::hint::spin_loop();
            }
            if offset == 1 << 20 {
                now += STREAM_PAUSE_MAX;
                window.begin_range_sync(offset).unwrap().flush_range(0, offset as usize).unwrap();
            }
        }

        let mut found = vec![0; expected.len()];
        file.read_exact_at(&mut found, 0).unwrap();
        assert!(found == expected);
        window.close();
        window.advance(FILE_BYTES);
        assert!(!window.put(&[0], FILE_BYTES - 1, Duration::ZERO), "the file may have been truncated since");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn never_opens_once_disabled() {
        if !crate::testing::forks::is_alone("window::tests::never_opens_once_disabled") {
            return;
        }
        let asks_to_map = || {
            let mut window = Window::default();
            (0..1000).any(|at| window.write(&[1; 100], at * 100, FILE_BYTES, Duration::ZERO) != Err(None))
        };
        assert!(asks_to_map());
        disable_mapped_writes();
        assert!(!asks_to_map());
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
