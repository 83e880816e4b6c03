//! `aidb aof archive`: uploads every sealed segment, verifies it, and frees its local space.
//!
//! Opens the log for writing, since it moves segments; no other process may have it open.

use super::Output;
use super::location::{StoreLocation, error_text, with_log};
use aidb_engine::aof::archive::location;
use aidb_engine::aof::{Aof, AofConfig, ArchiveConfig, SegmentStatus};
use aidb_env::Env;
use clap::Args;
use std::time::Duration;

/// Shown below the list of options.
pub(super) const HELP: &str = "\
A target is a directory, or s3://BUCKET/PREFIX in builds with the s3 feature; credentials come from the environment (AWS_ACCESS_KEY_ID,
AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT_URL). Use the same target and prefix every time.

Examples:
  aidb aof archive /data/log --to /mnt/archive
  aidb aof archive /data/log --to s3://bucket/logs --seal --level 9";

/// How often to poll the archiver's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Options of `aidb aof archive`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Options {
    #[command(flatten)]
    location: StoreLocation,
    /// The archive: a directory or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "TARGET")]
    to: String,
    /// Prefix for object keys in the target.
    #[arg(long, default_value = "aidb")]
    prefix: String,
    /// Seals the active segment first, so that it is archived too.
    #[arg(long)]
    seal: bool,
    /// Number of recent archived segments to keep on the local disk.
    #[arg(long, default_value_t = 1)]
    keep: usize,
    /// zstd compression level, 1 to 22 [default: not compressed].
    #[arg(long)]
    level: Option<i32>,
}

/// Archives the sealed segments.
pub(super) fn run(options: &Options) -> Result<(), String> {
    let storage = match location::is_remote(&options.to) {
        true => location::connect(Env::current(), &options.to, || false),
        false => location::open(Env::current(), &options.to),
    }
    .map_err(error_text)?;
    let archive =
        ArchiveConfig { prefix: options.prefix.clone(), local_segments: options.keep, ..ArchiveConfig::new(storage) };
    let config = AofConfig {
        archive: Some(archive),
        compression_level: options.level,
        encryption: options.location.keys.ring()?,
        ..AofConfig::default()
    };
    let (aof, _) = Aof::open(Env::current(), with_log(&options.location.dir)?, config).map_err(error_text)?;
    let result = archive_all(&aof, options);
    let closed = aof.close().map_err(error_text);
    result?;
    closed?;
    let mut output = Output::new();
    let archived = aof.segments().iter().filter(|segment| !segment.archived_key.is_empty()).count();
    output.line(&format!("{archived} segments are archived in {}", options.to))?;
    output.flush()
}

/// Waits until the sealed segments are archived, and at most `--keep` of them remain on the local disk.
fn archive_all(aof: &Aof, options: &Options) -> Result<(), String> {
    if options.seal {
        aof.seal().map_err(error_text)?;
    }
    let is_done = || {
        let segments = aof.segments();
        let count = |status| segments.iter().filter(|segment| segment.status == status).count();
        count(SegmentStatus::Sealed) + count(SegmentStatus::UploadIntent) == 0
            && count(SegmentStatus::Archived) <= options.keep
    };

    while !is_done() {
        if let Some(error) = aof.background_errors().into_iter().last() {
            return Err(error_text(error));
        }
        Env::current().sleep(POLL_INTERVAL);
    }
    Ok(())
}
