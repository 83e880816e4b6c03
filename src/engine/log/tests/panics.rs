//! When a thread panics, the threads that wait for it get an error.

use super::*;

#[test]
fn waiters_are_notified_when_a_sync_panics() {
    let env = TestEnv::default();
    let (log, ..) = open(&env).unwrap();
    let end = append(&log, &[1; 100]).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    let other = log.clone();
    env.during_sync(move || {
        let end = append(&other, &[2; 100]).unwrap();
        sender.send(Env::current().spawn("waits", move || assert!(other.sync_to(end).is_err())).unwrap()).unwrap();
        panic!("injected");
    });
    let synced = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| log.sync_to(end)));
    assert!(synced.is_err());
    assert!(receiver.recv().unwrap().join(), "the waiter must get an error");
    let text = log.sync_to(end).unwrap_err().to_string();
    assert!(text.contains("group commit leader has panicked") && text.contains("injected"), "{text}");
}

#[test]
fn a_roll_that_panics_poisons_the_log() {
    let env = TestEnv::default();
    let (log, ..) = open(&env).unwrap();
    let end = append(&log, &[1; 100]).unwrap();
    env.during_sync(|| panic!("injected"));
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| log.seal())).is_err());
    for refused in [append(&log, &[2; 100]).map(drop), log.sync_to(end), log.seal().map(drop), log.close()] {
        let text = refused.unwrap_err().to_string();
        assert!(text.contains("rolled the log segment has panicked") && text.contains("injected"), "{text}");
    }
}
