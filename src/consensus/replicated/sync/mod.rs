//! Futures and notifications that both threads and async tasks can wait on.

pub(super) mod clock;
pub(super) mod promise;
pub(super) mod wait;
pub(super) mod wakeup;
