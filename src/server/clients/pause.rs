//! [`Pause`]: suspends clients for a time (`CLIENT PAUSE`), for instance until a successor has copied all data.
//!
//! Sessions check it before each request. A suspended session keeps its input and continues there. A replica checks it before each batch of
//! its master.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::env::{Env, Mono};
use crate::server::host::{HostEnv, Mutex, timeout};

/// The clients that are suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Whom {
    /// No client.
    Nobody,
    /// Clients that change data.
    Writers,
    /// All clients.
    All,
}

/// The current pause, if any.
#[derive(Debug)]
pub(crate) struct Pause {
    /// A copy of the suspended clients, for a quick check.
    whom: AtomicU8,
    state: Mutex<(Whom, Mono)>,
    over: Notify,
}

impl Default for Pause {
    fn default() -> Pause {
        let state = Mutex::new((Whom::Nobody, Mono(0)));
        Pause { whom: AtomicU8::new(Whom::Nobody as u8), state, over: Notify::new() }
    }
}

impl Pause {
    /// Suspends clients until a moment. Overlapping pauses combine: the later end and the wider choice of clients apply.
    pub(crate) fn begin(&self, env: &HostEnv, whom: Whom, until: Mono) {
        let mut state = self.state.lock();
        let before = if state.1 > env.now() { *state } else { (Whom::Nobody, Mono(0)) };
        *state = (before.0.max(whom), before.1.max(until));
        self.whom.store(state.0 as u8, Ordering::Release);
    }

    /// Ends the pause.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        *state = (Whom::Nobody, Mono(0));
        self.whom.store(Whom::Nobody as u8, Ordering::Release);
        drop(state);
        self.over.notify_waiters();
    }

    /// Returns true if a pause may be active.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.whom.load(Ordering::Acquire) != Whom::Nobody as u8
    }

    /// Returns true if data must not change by itself, such as by expiry.
    pub(crate) fn holds_data(&self, env: &HostEnv) -> bool {
        self.is_on() && self.whom_at(env.now()) != Whom::Nobody
    }

    /// Returns true if a request has to wait. `writes` tells whether it changes data.
    pub(crate) fn holds(&self, env: &HostEnv, writes: impl FnOnce() -> bool) -> bool {
        match self.whom_at(env.now()) {
            Whom::Nobody => false,
            Whom::Writers => writes(),
            Whom::All => true,
        }
    }

    /// Returns the remaining time of the pause.
    pub(crate) fn rest(&self, env: &HostEnv) -> Duration {
        self.state.lock().1.since(env.now())
    }

    fn whom_at(&self, now: Mono) -> Whom {
        let mut state = self.state.lock();
        if state.0 != Whom::Nobody && state.1 <= now {
            *state = (Whom::Nobody, Mono(0));
            self.whom.store(Whom::Nobody as u8, Ordering::Release);
        }
        state.0
    }

    /// Completes when the pause is over.
    pub(crate) async fn over(&self, env: &HostEnv) {
        loop {
            let ended = self.over.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            let (whom, until) = *self.state.lock();
            let now = env.now();
            if whom == Whom::Nobody || until <= now {
                return;
            }
            // The pause may have been extended meanwhile, so check again.
            let _ = timeout(until.since(now), ended).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_later_end_and_the_larger_circle_hold() {
        let (env, pause) = (HostEnv, Pause::default());
        let in_secs = |secs: u64| Mono(env.now().0 + secs * 1_000_000_000);
        assert!(!pause.is_on() && !pause.holds(&env, || true));
        pause.begin(&env, Whom::All, in_secs(1000));
        pause.begin(&env, Whom::Writers, in_secs(10));
        assert!(pause.holds(&env, || false) && pause.holds_data(&env));
        assert!(pause.rest(&env) > Duration::from_secs(900));
        pause.end();
        pause.over(&env).await;
        pause.begin(&env, Whom::Writers, in_secs(1000));
        assert!(pause.holds(&env, || true) && !pause.holds(&env, || false));
        pause.end();
        pause.begin(&env, Whom::All, env.now());
        assert!(!pause.holds(&env, || true), "it is over already");
        assert!(!pause.is_on());
    }
}
