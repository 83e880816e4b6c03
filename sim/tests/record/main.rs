//! Tests `aidb_sim::record`, and with it the code that the simulator replaces: the operating system's `Env`.
#![cfg(target_os = "linux")]
#![expect(clippy::disallowed_methods, reason = "unmodified code is the subject")]

mod calls;
mod reports;
mod stores;

use aidb_sim::RecordError;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

type Fallible = Result<(), Box<dyn std::error::Error>>;

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Replaces `a` three times, and acknowledges each version.
fn replace_file(dir: &Path, log: aidb_sim::AckLog<u32>) -> Fallible {
    for version in 1..=3 {
        let mut file = File::create(dir.join("a.tmp"))?;
        file.write_all(format!("version {version}").as_bytes())?;
        file.sync_all()?;
        fs::rename(dir.join("a.tmp"), dir.join("a"))?;
        sync(dir)?;
        log.ack(version);
    }
    Ok(())
}

fn has_acked_version(dir: &Path, acked: &[u32]) -> Fallible {
    let version = match fs::read_to_string(dir.join("a")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        text => text?.strip_prefix("version ").ok_or("the file is corrupt")?.parse()?,
    };
    assert!(acked.iter().all(|acked| *acked <= version), "a version is lost");
    Ok(())
}

/// Asserts that the check has failed on some state, and that the report contains `expected`.
#[track_caller]
fn assert_finds(result: Result<u64, RecordError>, expected: &str) -> RecordError {
    let error = result.expect_err("the bug was not found");
    assert!(error.state_dir().is_some() && error.to_string().contains(expected), "{error}");
    error
}

/// Asserts that the test could not run, for a reason that contains `expected`.
#[track_caller]
fn assert_refused(result: Result<u64, RecordError>, expected: &str) {
    let error = result.expect_err("the test passed");
    assert!(error.state_dir().is_none() && error.to_string().contains(expected), "{error}");
}
