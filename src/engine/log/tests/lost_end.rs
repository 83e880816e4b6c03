//! Tests rule R12: a log that has lost its end does not open as a shorter one.

use super::*;
use crate::log::salvage::salvage;
use crate::log::verify::verify;
use crate::log::view::ReadOnlyChain;
use aidb_env::testing::plant;

/// Writes a log of several segments, which is closed or left as after a crash. Returns the number of the last one.
fn write(env: &TestEnv, closes: bool) -> u64 {
    let (log, ..) = open(env).unwrap();
    append_synced(&log, &payloads(10, 1000));
    if closes {
        log.close().unwrap();
    }
    log.segments().last().unwrap().number
}

/// Asserts that every reader of the log reports corruption in segment `number`.
#[track_caller]
fn assert_reported(env: &TestEnv, number: u64) {
    let dir = Path::new(DIR);
    let viewed = ReadOnlyChain::open(env.env(), dir, None).and_then(|view| view.check_tail());
    assert_eq!(corruption_location(viewed.unwrap_err()).0, path(number));
    assert!(verify(env, dir, false).unwrap().faults.iter().any(|fault| fault.file == path(number)));
    assert!(salvage(env, dir, None, &mut |_| Ok(())).unwrap().iter().any(|gap| gap.file == path(number)));

    let files = env.files();
    assert_eq!(corruption_location(open(env).map(drop).unwrap_err()).0, path(number));
    assert_eq!(env.files(), files, "a failed open changes nothing");
}

#[test]
fn missing_segments_at_the_end_are_reported() {
    for (closes, lost) in [(true, 1), (false, 1), (true, u64::MAX), (false, u64::MAX)] {
        let env = TestEnv::default();
        let last = write(&env, closes);
        for number in (1..=last).rev().take(lost as usize) {
            env.forget(&path(number));
        }
        assert_reported(&env, last);
    }
}

#[test]
fn a_closed_log_is_reported_wherever_it_is_cut() {
    let env = TestEnv::default();
    let last = write(&env, true);
    let content_bytes = env.read(&path(last)).windows(8).rposition(|bytes| bytes == [10; 8]).unwrap() + 8;
    for bytes in (HEADER_BYTES..content_bytes).step_by(40) {
        let env = env.fork_durable();
        env.damage(&path(last), |content| content.truncate(bytes));
        assert_reported(&env, last);
    }
}

#[test]
fn deleting_the_marker_accepts_the_loss() {
    let env = TestEnv::default();
    let last = write(&env, true);
    env.forget(&path(last));
    env.forget(&Path::new(DIR).join(format!("END-{last}-10400")));
    assert!(payloads(9, 1000).starts_with(&recover(&env)));
}

#[test]
fn planted_bugs_hide_a_missing_segment() {
    for bug in ["aof_end_marker_ignored", "aof_end_marker_not_advanced"] {
        let env = TestEnv::default();
        plant(bug);
        env.forget(&path(write(&env, true)));
        assert!(recover(&env).len() < 10, "{bug}");
    }
}
