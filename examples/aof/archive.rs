//! Archives sealed segments to a directory, and reads them back transparently. Run with `cargo run --example aof archive`.
#![allow(clippy::disallowed_methods, reason = "clears directories and waits, outside the log")]

use aidb::aof::archive::FilesystemArchiveStorage;
use aidb::aof::{Aof, AofConfig, ArchiveConfig, CursorStart, SegmentStatus};
use aidb::env::Env;
use std::sync::Arc;
use std::time::Duration;

pub(crate) fn run() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-aof-archive");
    // Remove the files of an earlier run.
    let _ = std::fs::remove_dir_all(&dir);

    // Any mounted directory works; `aof_s3` shows the same with S3.
    let storage = FilesystemArchiveStorage::new(Env::current(), dir.join("archive"))?;
    let archive = ArchiveConfig { local_segments: 1, ..ArchiveConfig::new(Arc::new(storage)) };
    let config = AofConfig::builder().segment_bytes(1 << 20).archive(archive).compression_level(3).build()?;
    let (aof, _) = Aof::open(Env::current(), dir.join("log"), config)?;
    for number in 1..=10_000 {
        let _ticket = aof.append(format!("measurement {number:0500}").as_bytes())?;
    }

    // Seal the active segment, so that it can be archived too.
    aof.seal()?;

    // A segment leaves the local disk only after its copy was read back completely and this is recorded durably.
    while aof
        .segments()
        .iter()
        .any(|segment| matches!(segment.status, SegmentStatus::Sealed | SegmentStatus::UploadIntent))
    {
        std::thread::sleep(Duration::from_millis(20));
    }

    for segment in aof.segments() {
        let kept = if segment.archived_bytes > 0 {
            format!(", {} bytes archived", segment.archived_bytes)
        } else {
            String::new()
        };
        println!("segment {}: {:?}, {} bytes{kept}", segment.number, segment.status, segment.original_bytes);
    }

    // Cursors continue from the archive to the local disk.
    let mut count = 0;
    for record in aof.cursor(CursorStart::First)? {
        count += 1;
        assert_eq!(record?.id, count);
    }
    println!("{count} records read back, record 77: {} bytes", aof.read(77)?.bytes.len());
    aof.close()
}
