//! Frames written while a roll is in progress.

use super::*;
use aidb_env::testing::{plant, record_marks, was_reached};

/// Seals the log's segment and writes the `late` payloads while it is being synced.
fn seal_with(env: &TestEnv, log: &Log, late: Vec<Vec<u8>>) -> Result<Lsn> {
    // Prepare a spare so that the hook fires on the old segment's sync.
    log.prepare_spare().unwrap();
    let other = log.clone();
    env.during_sync(move || {
        for payload in late {
            append(&other, &payload).unwrap();
            other.write_out().unwrap();
        }
    });
    log.seal()
}

#[test]
fn writes_during_a_roll_survive_a_process_crash() {
    rule("aof_carried_in_memory_only", |env| {
        let (log, ..) = open(env).unwrap();
        let all = payloads(4, 100);
        append(&log, &all[0]).unwrap();
        // Fail the roll before the next segment is renamed.
        env.fail_sync_in(1);
        assert_eq!(seal_with(env, &log, all[1..].to_vec()).unwrap_err().kind(), &ErrorKind::Io);
        plant("");
        recover(env) == all
    });
}

#[test]
fn writes_during_a_roll_land_in_the_next_segment() {
    record_marks();
    let env = TestEnv::default();
    let options = LogOptions { index: true, ..options() };
    let (log, ..) = open_with(&env, options.clone()).unwrap();
    let all = payloads(6, 100);
    append(&log, &all[0]).unwrap();
    let base = seal_with(&env, &log, all[1..4].to_vec()).unwrap();
    assert!(was_reached("aof.carried"));
    assert_eq!(log.written(), log.end());
    assert_eq!(log.end().0 - base.0, 3 * 144);
    for payload in &all[4..] {
        append(&log, payload).unwrap();
    }

    log.seal().unwrap();
    assert!(verify::verify(&env, Path::new(DIR), false).unwrap().is_clean(), "both FOOTERs are right");
    env.lose_power();
    assert_eq!(open_with(&env, options).unwrap().1, all);
}
