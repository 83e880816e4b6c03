//! Frees space: by truncation, and by limits of size and age; a pin protects records from both. Run with
//! `cargo run --example aof truncate`.
#![allow(clippy::disallowed_methods, reason = "clears a directory and waits, outside the log")]

use aidb::aof::LogError;
use aidb::aof::{Aof, AofConfig, Retention};
use aidb::env::Env;
use std::time::Duration;

const SEGMENT_BYTES: u64 = 1 << 20;

pub(crate) fn run() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-aof-truncate");
    // Remove the files of an earlier run.
    let _ = std::fs::remove_dir_all(&dir);
    // Space is freed in whole segments, so these are small.
    let config = AofConfig::builder().segment_bytes(SEGMENT_BYTES).build()?;
    let (aof, _) = Aof::open(Env::current(), &dir, config)?;
    for number in 0..10_000 {
        let _ticket = aof.append(format!("{number:01000}").as_bytes())?;
    }

    aof.flush()?;
    println!("{} segments, records {}..{}", aof.segments().len(), aof.first_id(), aof.next_id());

    // From here on readers cannot see records before 2,001; whole segments of them leave the disk.
    aof.truncate_before(2001)?;
    println!("{} segments after truncating, the first record is {}", aof.segments().len(), aof.first_id());
    let gone = aof.read(2000).unwrap_err();
    assert!(matches!(LogError::of(&gone), Some(LogError::Truncated { .. })));
    println!("record 2000: {gone}");

    // A pin has a name, survives a restart, and protects its record and all later ones.
    aof.pin("backup", 4000)?;
    // Keep 2 MiB, and no record older than a week; a background thread enforces it.
    aof.retain(Retention { bytes: Some(2 << 20), age: Some(Duration::from_secs(7 * 24 * 3600)) })?;
    wait_until(|| aof.first_id() > 3000);
    println!("the pin holds: {:?}, the first record is {}", aof.pins(), aof.first_id());
    assert!(aof.first_id() <= 4000);

    aof.unpin("backup")?;
    wait_until(|| aof.first_id() > 4000);
    println!("without it {} segments stay, the first record is {}", aof.segments().len(), aof.first_id());
    aof.close()
}

fn wait_until(done: impl Fn() -> bool) {
    while !done() {
        std::thread::sleep(Duration::from_millis(20));
    }
}
