//! Tests when writeback is started.

use super::*;

#[test]
fn streams_are_written_back_early_and_small_groups_at_sync() {
    let env = TestEnv::default();
    let (log, ..) = open_with(&env, LogOptions { segment_bytes: 16 << 20, ..options() }).unwrap();
    let all = payloads(80, 100_000);
    append_synced(&log, &all[..10]);
    assert_eq!(env.begun(), []);
    let offset = |lsn: Lsn| lsn.0 + HEADER_BYTES as u64;
    let from = offset(log.end());
    for payload in &all[10..] {
        append(&log, payload).unwrap();
    }

    let begun = env.begun();
    assert_eq!(begun[0].start, from);
    assert!(begun.windows(2).all(|pair| pair[0].end == pair[1].start), "{begun:?}");
    let last = begun[begun.len() - 1].end;
    assert!(begun.len() < 12 && offset(log.end()) - last < 3 << 20, "{begun:?}, the log ends at {}", log.end());

    // Requests for the next segment's file start at its beginning.
    let seen = begun.len();
    log.seal().unwrap();
    for payload in &all[..10] {
        append(&log, payload).unwrap();
    }
    assert_eq!(env.begun()[seen].start, HEADER_BYTES as u64);
}
