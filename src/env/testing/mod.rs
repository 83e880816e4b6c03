//! Lets a test that runs outside a simulation plant a bug, change limits and see which marks are reached.
//!
//! A setup applies to the calling thread and to the threads that it starts through [`Env`](crate::Env), even earlier
//! ones. Every test has its own thread, so it needs no cleanup.

#[cfg(target_os = "linux")]
pub mod forks;

use crate::Job;
use crate::thread_locals::TEST_SETUP;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether any test has set something up. Until then, the hooks take no lock.
static IS_USED: AtomicBool = AtomicBool::new(false);

pub(crate) type SharedSetup = Arc<Mutex<Setup>>;

#[derive(Default)]
pub(crate) struct Setup {
    bug: &'static str,
    limits: Vec<(&'static str, u64)>,
    /// `None` until the test asks for them.
    marks: Option<BTreeSet<&'static str>>,
}

fn change(edit: impl FnOnce(&mut Setup)) {
    IS_USED.store(true, Ordering::Relaxed);
    TEST_SETUP.with_borrow(|setup| edit(&mut setup.lock()));
}

/// Returns `None` if no test has set anything up, or the thread is exiting.
fn with_setup<T>(access: impl FnOnce(&mut Setup) -> T) -> Option<T> {
    IS_USED.load(Ordering::Relaxed).then(|| TEST_SETUP.try_with(|setup| access(&mut setup.borrow().lock())).ok())?
}

/// Enables the [planted bug](crate::hooks::planted) `name` instead of any previous one. An empty name enables none.
pub fn plant(name: &'static str) {
    change(|setup| setup.bug = name);
}

/// Gives the named [limits](crate::hooks::limit) other values, and all others their usual ones.
pub fn set_limits(limits: &[(&'static str, u64)]) {
    change(|setup| setup.limits = limits.to_vec());
}

/// Starts to record the [marks](crate::hooks::reached), and forgets earlier ones.
pub fn record_marks() {
    change(|setup| setup.marks = Some(BTreeSet::new()));
}

/// Returns whether `mark` has been reached since [`record_marks`].
pub fn was_reached(mark: &str) -> bool {
    with_setup(|setup| Some(setup.marks.as_ref()?.contains(mark))).flatten().expect("call record_marks first")
}

pub(crate) fn is_planted(name: &str) -> bool {
    with_setup(|setup| setup.bug == name).unwrap_or(false)
}

pub(crate) fn limit(name: &str) -> Option<u64> {
    with_setup(|setup| setup.limits.iter().find(|(limited, _)| *limited == name).map(|(_, value)| *value))?
}

pub(crate) fn note_reached(mark: &'static str) {
    with_setup(|setup| setup.marks.as_mut().map(|marks| marks.insert(mark)));
}

/// Makes `job` run with the calling thread's setup.
pub(crate) fn inherit(job: Job) -> Job {
    let setup = TEST_SETUP.try_with(|setup| Arc::clone(&setup.borrow())).unwrap_or_default();
    Box::new(move || {
        TEST_SETUP.set(setup);
        job();
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Env, hooks};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "starts a thread as the test harness does")]
    fn a_setup_reaches_the_threads_of_its_own_test_only() {
        plant("bug");
        set_limits(&[("bytes", 3)]);
        record_marks();
        let is_set_up = || hooks::planted("bug") && hooks::limit("bytes", 9) == 3;

        let own = Env::os().spawn("own", move || hooks::reached(if is_set_up() { "set up" } else { "plain" }));
        assert!(own.unwrap().join() && was_reached("set up"));
        assert!(!std::thread::spawn(is_set_up).join().unwrap());
    }
}
