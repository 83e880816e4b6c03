//! [`report_panic`] propagates a panic to the threads that wait for the panicking one.
//!
//! A panic only ends its own thread, which would leave any waiters blocked forever. Every background thread and leader
//! that others depend on therefore runs under [`report_panic`], which turns the panic into an error for them.

use super::{Error, Result};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Runs `body`. If it panics, calls `on_panic` with the message once its locks are released, then resumes unwinding.
pub fn report_panic<T>(body: impl FnOnce() -> T, on_panic: impl FnOnce(&str)) -> T {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|payload| {
        on_panic(message(&*payload));
        resume_unwind(payload)
    })
}

/// Runs `body`, converting a panic into an error attributed to `who`.
///
/// Unwinds without a message are propagated, because the simulator uses them to kill its threads.
pub(crate) fn catch_panic<T>(who: &str, body: impl FnOnce() -> T) -> Result<T> {
    catch_unwind(AssertUnwindSafe(body)).map_err(|payload| {
        if !payload.is::<&str>() && !payload.is::<String>() {
            resume_unwind(payload);
        }
        Error::panicked(who, message(&*payload))
    })
}

/// Runs `body` in a destructor. If the thread is already unwinding, catches a second panic to avoid an abort.
pub fn while_dropping(body: impl FnOnce()) {
    if std::thread::panicking() { drop(catch_unwind(AssertUnwindSafe(body))) } else { body() }
}

/// Extracts the message from a panic payload.
pub fn message(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_and_propagated() {
        assert_eq!(report_panic(|| 7, |_| unreachable!("nothing has panicked")), 7);
        for (body, expected) in [((|| panic!("plain")) as fn(), "plain"), (|| panic!("of {}", 1 + 1), "of 2")] {
            let mut reported = String::new();
            let result = catch_unwind(AssertUnwindSafe(|| report_panic(body, |message| reported.push_str(message))));
            assert!(result.is_err());
            assert_eq!(reported, expected);
        }
    }
}
