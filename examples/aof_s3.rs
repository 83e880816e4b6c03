//! An async record log that archives its sealed segments to S3, or to any compatible server. Run with
//!
//! ```text
//! AWS_ACCESS_KEY_ID=.. AWS_SECRET_ACCESS_KEY=.. AWS_REGION=.. \
//!     cargo run -p aidb --features s3 --example aof_s3 -- BUCKET [http://127.0.0.1:9000]
//! ```
//!
//! The bucket must exist; the second argument is the address of a server other than AWS.
#![allow(clippy::disallowed_methods, reason = "clears a directory and waits, outside the log")]

use aidb::aof::archive::s3::{S3ArchiveStorage, S3Config};
use aidb::aof::{AofConfig, ArchiveConfig, CursorStart, SegmentStatus};
use aidb::async_aof::Aof;
use aidb::env::Env;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::main]
async fn main() -> aidb::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let Some(bucket) = arguments.next() else {
        println!(
            "No bucket is named, so nothing was done: cargo run -p aidb --features s3 --example aof_s3 -- BUCKET [ENDPOINT]"
        );
        return Ok(());
    };

    let dir = std::env::temp_dir().join("aidb-aof-s3");
    // Remove the files of an earlier run.
    let _ = std::fs::remove_dir_all(&dir);

    // Missing keys, region and endpoint come from the environment, or from a named profile.
    let mut s3 = S3Config::builder(bucket).prefix("examples");
    if let Some(endpoint) = arguments.next() {
        s3 = s3.allow_http(endpoint.starts_with("http://")).endpoint(endpoint);
    }

    let storage = Arc::new(S3ArchiveStorage::new(s3.build()?)?);
    let archive = ArchiveConfig { local_segments: 0, ..ArchiveConfig::new(storage) };
    let config = AofConfig::builder().segment_bytes(1 << 20).archive(archive).compression_level(3).build()?;

    let aof = Aof::open_in(Env::current(), &dir, config).await?;
    for number in 1..=5000 {
        aof.append(format!("measurement {number:0500}").as_bytes())?;
    }
    aof.flush().await?;

    // `run` moves a call that waits for the disk or for S3 to a worker thread.
    aof.run(|log| log.seal()).await?;
    // A failed upload is retried. The next call returns the error once, and `background_errors` keeps it.
    let is_pending = |status| matches!(status, SegmentStatus::Sealed | SegmentStatus::UploadIntent);
    while aof.log().segments().iter().any(|segment| is_pending(segment.status)) {
        if let Some(error) = aof.log().background_errors().pop() {
            return Err(error);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    for segment in aof.log().segments().iter().filter(|segment| !segment.archived_key.is_empty()) {
        println!("{}: {} of {} bytes", segment.archived_key, segment.archived_bytes, segment.original_bytes);
    }

    // Only the required blocks are fetched.
    println!("record 77: {} bytes", aof.run(|log| log.read(77)).await?.bytes.len());
    println!("{} cache misses", aof.performance_metrics().cache_misses.load(Ordering::Relaxed));

    let count = aof.run(|log| Ok(log.cursor(CursorStart::First)?.count())).await?;
    println!("{count} records read back");
    aof.close().await
}
