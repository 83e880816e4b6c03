//! [`Pause`]: temporarily suspends clients (`CLIENT PAUSE`), for example while a failover target catches up.
//!
//! Sessions check for a pause before each request, and keep their buffered input while suspended. A replica checks
//! before each batch from its master.
//!
//! **Invariant:** once a pause [is drained](Pause::is_drained), no client writes until it ends. Each pause increments a
//! counter, the *epoch*, and is drained when no request from an earlier epoch is running. A session publishes its epoch
//! before checking for pauses, and a pause is published before the sessions are inspected. At least one side therefore
//! sees the other. `CLIENT PAUSE`, failover and shutdown all wait for the drain. **Tripped by**
//! `server_pause_undrained`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Client, Clients};
use aidb_consensus::runtime::tasks::timeout;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_env::{Env, Mono};

/// Which clients a pause suspends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PauseScope {
    /// No client.
    Nobody,
    /// Clients that change data.
    Writers,
    /// All clients.
    All,
}

/// What started a pause. Each cause can end only its own pause, so `CLIENT UNPAUSE` cannot admit writes during a
/// failover.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PauseCause {
    Client,
    Failover,
    Shutdown,
    /// A save has filled the memory with old values.
    Memory,
}

const NO_PAUSE: (PauseScope, Mono) = (PauseScope::Nobody, Mono(0));

/// The current pauses, if any.
#[derive(Debug)]
pub(crate) struct Pause {
    /// Lets the fast path skip the lock when no pause is active.
    is_on: AtomicBool,
    /// Incremented whenever a pause starts.
    epoch: AtomicU64,
    /// The scope and deadline of each pause, indexed by cause.
    pauses: Mutex<[(PauseScope, Mono); 4]>,
    over: Notify,
}

impl Default for Pause {
    fn default() -> Pause {
        Pause { is_on: false.into(), epoch: 1.into(), pauses: Mutex::new([NO_PAUSE; 4]), over: Notify::new() }
    }
}

impl Pause {
    /// Suspends clients until the deadline. Overlapping pauses with the same cause use the later deadline and the wider
    /// scope.
    pub(crate) fn begin(&self, cause: PauseCause, scope: PauseScope, until: Mono) {
        let mut pauses = self.pauses.lock();
        let current = &mut pauses[cause as usize];
        *current = if current.1 > Env::current().now() {
            (current.0.max(scope), current.1.max(until))
        } else {
            (scope, until)
        };
        self.is_on.store(true, Ordering::SeqCst);
        self.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends the pause started by `cause`.
    pub(crate) fn end(&self, cause: PauseCause) {
        self.pauses.lock()[cause as usize] = NO_PAUSE;
        self.over.notify_waiters();
    }

    /// Records that a session is executing requests, and will honor every pause started so far.
    #[inline]
    pub(crate) fn enter(&self, client: &Client) {
        client.pause_epoch.store(self.epoch.load(Ordering::SeqCst), Ordering::SeqCst);
    }

    /// Records that a session has stopped executing requests.
    #[inline]
    pub(crate) fn leave(&self, client: &Client) {
        client.pause_epoch.store(0, Ordering::Release);
    }

    /// Returns whether all requests that were admitted before the last pause have ended.
    pub(crate) fn is_drained(&self, clients: &Clients) -> bool {
        planted!("server_pause_undrained" => return true);
        let earlier_epochs = 1..self.epoch.load(Ordering::SeqCst);
        !clients.all().iter().any(|client| earlier_epochs.contains(&client.pause_epoch.load(Ordering::SeqCst)))
    }

    /// Returns true if a pause may be active.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    /// Returns true if a pause forbids background changes to the data, such as expiry.
    pub(crate) fn blocks_writes(&self, env: &Env) -> bool {
        self.is_on() && self.scope_at(env.now()) != PauseScope::Nobody
    }

    /// Returns whether a request must wait. `writes` reports whether the request modifies data.
    pub(crate) fn holds(&self, env: &Env, writes: impl FnOnce() -> bool) -> bool {
        match self.scope_at(env.now()) {
            PauseScope::Nobody => false,
            PauseScope::Writers => writes(),
            PauseScope::All => true,
        }
    }

    /// Returns the time left until `CLIENT PAUSE` expires.
    pub(crate) fn rest(&self, env: &Env) -> Duration {
        self.pauses.lock()[PauseCause::Client as usize].1.since(env.now())
    }

    fn scope_at(&self, now: Mono) -> PauseScope {
        let pauses = self.pauses.lock();
        let scope = pauses.iter().filter(|(_, until)| *until > now).map(|(scope, _)| *scope).max();
        self.is_on.store(scope.is_some(), Ordering::SeqCst);
        scope.unwrap_or(PauseScope::Nobody)
    }

    /// Waits until a pause may have ended. The caller must then recheck its request.
    pub(crate) async fn over(&self, env: &Env) {
        let ended = self.over.notified();
        tokio::pin!(ended);
        ended.as_mut().enable();
        let (pauses, now) = {
            let pauses = self.pauses.lock();
            (*pauses, env.now())
        };
        if let Some(until) = pauses.iter().map(|(_, until)| *until).filter(|until| *until > now).min() {
            // Ignore the result: the caller rechecks after both a timeout and a wakeup.
            let _ = timeout(until.since(now), ended).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn overlapping_pauses_use_the_later_deadline_and_wider_scope() {
        let env = Env::current();
        let pause = Pause::default();
        let in_secs = |secs: u64| Mono(env.now().0 + secs * 1_000_000_000);
        assert!(!pause.is_on() && !pause.holds(&env, || true));
        pause.begin(PauseCause::Client, PauseScope::All, in_secs(1000));
        pause.begin(PauseCause::Client, PauseScope::Writers, in_secs(10));
        assert!(pause.holds(&env, || false) && pause.blocks_writes(&env));
        assert!(pause.rest(&env) > Duration::from_secs(900));
        pause.end(PauseCause::Client);
        pause.over(&env).await;
        pause.begin(PauseCause::Client, PauseScope::Writers, in_secs(1000));
        assert!(pause.holds(&env, || true) && !pause.holds(&env, || false));
        pause.end(PauseCause::Client);
        pause.begin(PauseCause::Client, PauseScope::All, env.now());
        assert!(!pause.holds(&env, || true), "the pause should have expired");
        assert!(!pause.is_on());
    }

    #[test]
    fn client_unpause_does_not_end_a_failover_pause() {
        let pause = Pause::default();
        pause.begin(PauseCause::Failover, PauseScope::Writers, Mono(u64::MAX));
        pause.begin(PauseCause::Client, PauseScope::All, Mono(u64::MAX));
        pause.end(PauseCause::Client);
        assert!(pause.holds(&Env::current(), || true) && !pause.holds(&Env::current(), || false));
    }
}
