//! Measures this process's memory, CPU time and bytes written, and the size of a directory, and evicts files.

use crate::Result;
use rustix::time::{ClockId, clock_gettime};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

fn read(file: &str) -> Result<String> {
    std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))
}

fn number(text: &str, name: &str) -> Result<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)).ok_or(format!("no {name}"))?;
    line.trim().trim_end_matches(" kB").parse().map_err(|_| format!("{name} {line} is no number"))
}

/// Returns the peak resident memory, in bytes.
pub fn peak_bytes() -> Result<u64> {
    Ok(number(&read("/proc/self/status")?, "VmHWM:")? << 10)
}

/// Resets the peak to the current resident memory.
pub fn forget_peak() -> Result<()> {
    const RESET_PEAK: &str = "5";
    std::fs::write("/proc/self/clear_refs", RESET_PEAK).map_err(|error| format!("clear_refs: {error}"))
}

/// Returns the CPU time of all threads.
pub fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
}

/// Returns the number of bytes sent to the disk: a page counts when it becomes dirty, once until it is written.
pub fn written_bytes() -> Result<u64> {
    number(&read("/proc/self/io")?, "write_bytes:")
}

/// Waits up to two minutes for the process to be idle for 1.5 seconds. Work that an engine starts only after a longer
/// idle period is therefore not measured.
pub fn wait_until_quiet() -> Result<()> {
    const POLL: Duration = Duration::from_millis(50);
    const POLLS: u32 = 30;
    const CPU_MAX: Duration = Duration::from_millis(1);
    let end = Instant::now() + Duration::from_secs(120);
    let (mut calm, mut last) = (0, (cpu(), written_bytes()?));
    while calm < POLLS && Instant::now() < end {
        std::thread::sleep(POLL);
        let now = (cpu(), written_bytes()?);
        calm = if now.0 - last.0 <= CPU_MAX && now.1 == last.1 { calm + 1 } else { 0 };
        last = now;
    }
    Ok(())
}

/// Returns the bytes of all files below `dir`: the length of each, or its allocated bytes if that is less.
pub fn disk_bytes(dir: &Path) -> Result<u64> {
    const BLOCK_BYTES: u64 = 512;
    let text = |error: std::io::Error| format!("{}: {error}", dir.display());
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).map_err(text)? {
        let entry = entry.map_err(text)?;
        let status = entry.metadata().map_err(text)?;
        bytes += match status.is_dir() {
            true => disk_bytes(&entry.path())?,
            false => status.len().min(status.blocks() * BLOCK_BYTES),
        };
    }
    Ok(bytes)
}

/// Evicts all files below `dir` from the page cache. They must have been synced.
pub fn evict_files(dir: &Path) -> Result<()> {
    let text = |error: std::io::Error| format!("{}: {error}", dir.display());
    for entry in std::fs::read_dir(dir).map_err(text)? {
        let path = entry.map_err(text)?.path();
        if path.is_dir() {
            evict_files(&path)?;
        } else {
            let file = std::fs::File::open(&path).map_err(text)?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).map_err(|error| text(error.into()))?;
        }
    }
    Ok(())
}
