//! Baseline loops of plain system calls, which show the machine's limits and define the goals.
//!
//! Each writes the same random records as the logs, without headers, checksums, or order between threads.

use super::child::{Measured, Records, Run};
use super::subject::Mode;
use crate::Result;
use rustix::fs::{Mode as FileMode, OFlags};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The loops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Raw {
    /// Writes one record per appender to a zero-filled file in a single call, then calls `fdatasync`. This models a log
    /// with perfect group commit and segment recycling.
    Sync,
    /// Appends records one at a time to a growing file, without syncing.
    Write,
    /// The same, while a second thread calls `fdatasync` after every 8 MiB.
    WriteSynced,
    /// Reads AiDb's log files from the page cache into a reused 256 KiB buffer.
    Read,
}

impl Raw {
    /// All of them.
    pub const ALL: [Raw; 4] = [Raw::Sync, Raw::Write, Raw::WriteSynced, Raw::Read];

    /// Returns the name in tables and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Raw::Sync => "raw-fdatasync",
            Raw::Write => "raw-write",
            Raw::WriteSynced => "raw-write-synced",
            Raw::Read => "raw-read",
        }
    }

    /// Runs the loop in `dir`, as the counterpart of `mode`.
    pub fn run(self, mode: Mode, dir: &Path, run: &Run) -> Result<Measured> {
        let group = if let Mode::Sync(threads) = mode { threads } else { 1 };
        let measured = match self {
            Raw::Sync => sync(dir, run, group),
            Raw::Write => write(dir, run, false),
            Raw::WriteSynced => write(dir, run, true),
            Raw::Read => read(dir, run),
        };
        measured.map_err(|error| format!("{}: {error}", self.name()))
    }
}

fn create(dir: &Path) -> std::io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    Ok(rustix::fs::open(dir.join("raw"), flags, FileMode::RUSR | FileMode::WUSR)?.into())
}

fn sync(dir: &Path, run: &Run, group: usize) -> std::io::Result<Measured> {
    const FILE_BYTES: u64 = 64 << 20;
    let file = create(dir)?;
    let zeros = vec![0; 1 << 20];
    for at in (0..FILE_BYTES).step_by(zeros.len()) {
        file.write_all_at(&zeros, at)?;
    }
    file.sync_all()?;
    let bytes = run.bytes * group;
    let mut writes = Records::new(bytes, 0);
    let (mut at, mut measured) = (0, Measured::default());
    let warm = Instant::now() + run.warm_up;
    let mut start = Instant::now();
    loop {
        let before = Instant::now();
        if before >= warm && measured.latencies.is_empty() {
            start = before;
        }
        file.write_all_at(writes.next(), at)?;
        file.sync_data()?;
        at = if at + 2 * bytes as u64 > FILE_BYTES { 0 } else { at + bytes as u64 };
        if before >= warm {
            measured.add(before.elapsed());
            if start.elapsed() >= run.time {
                break;
            }
        }
    }
    measured.records *= group as u64;
    measured.seconds = start.elapsed().as_secs_f64();
    Ok(measured)
}

fn write(dir: &Path, run: &Run, synced: bool) -> std::io::Result<Measured> {
    const SYNC_BYTES: u64 = 8 << 20;
    let file = create(dir)?;
    let written = std::sync::atomic::AtomicU64::new(0);
    let done = std::sync::atomic::AtomicBool::new(false);
    let order = std::sync::atomic::Ordering::Relaxed;
    std::thread::scope(|scope| {
        if synced {
            scope.spawn(|| {
                let mut before = 0;
                while !done.load(order) {
                    let now = written.load(order);
                    if now - before >= SYNC_BYTES {
                        // The writes will report any I/O error.
                        let _ = file.sync_data();
                        before = now;
                    }
                    std::thread::sleep(Duration::from_micros(100));
                }
            });
        }
        let mut records = Records::new(run.bytes, 0);
        let (start, mut at, mut measured) = (Instant::now(), 0, Measured::default());
        let result = loop {
            if let Err(error) = file.write_all_at(records.next(), at) {
                break Err(error);
            }
            at += run.bytes as u64;
            written.store(at, order);
            measured.records += 1;
            if measured.records.is_multiple_of(64) && start.elapsed() >= run.time {
                break Ok(());
            }
        };
        measured.seconds = start.elapsed().as_secs_f64();
        done.store(true, order);
        result.map(|()| measured)
    })
}

/// Reads the files of a log of [`Run::read_bytes`] from start to end, repeatedly.
fn read(dir: &Path, run: &Run) -> std::io::Result<Measured> {
    let written = super::ours::write(dir, run).and_then(|aof| aof.close().map_err(|error| error.to_string()));
    written.map_err(std::io::Error::other)?;
    let files =
        std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<Vec<_>>>()?;
    let segments = files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let segments = segments.map(File::open).collect::<std::io::Result<Vec<_>>>()?;
    let mut buffer = vec![0; 256 << 10];
    let (start, mut bytes) = (Instant::now(), 0);
    while start.elapsed() < run.time {
        for segment in &segments {
            let mut at = 0;
            loop {
                let read = segment.read_at(&mut buffer, at)? as u64;
                at += read;
                if read == 0 {
                    break;
                }
            }
            bytes += at;
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    Ok(Measured { records: bytes / run.bytes as u64, seconds, ..Measured::default() })
}
