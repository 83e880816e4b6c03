//! [`ExpiryTimer`]: wakes the readers that wait for a watched key to expire.
//!
//! One worker thread serves all readers of an engine, and runs only while one of them has an alarm. A reader may be an
//! async task, so it shares only a plain lock with that thread, which is never held during an `Env` operation.

use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::data::ttl::Clock;
use aidb_env::{Condvar, Env, Mutex, threads};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// The TTL clock advances during a system suspend, but sleep timers do not.
const SLEEP_MAX: Duration = Duration::from_secs(60);

/// An [`ExpiryTimer`] without its environment type.
pub(super) trait Timer: Send + Sync {
    /// Returns a reading of the TTL clock, which is recent or that of the last alarm.
    fn now(&self) -> u64;

    /// Replaces or removes the alarm of the reader `id`.
    fn set_alarm(self: Arc<Self>, id: usize, alarm: Option<(u64, Waker)>) -> Result<()>;
}

pub(in crate::lsm) struct ExpiryTimer {
    env: Env,
    clock: Arc<Clock>,
    alarms: parking_lot::Mutex<Alarms>,
    has_news: Mutex<bool>,
    news: Condvar,
}

#[derive(Default)]
struct Alarms {
    by_reader: SortedMap<usize, (u64, Waker)>,
    last_reading: u64,
    /// When the thread looks at the alarms again, if it runs.
    next_check: Option<u64>,
}

impl ExpiryTimer {
    pub(in crate::lsm) fn new(env: Env, clock: Arc<Clock>) -> Self {
        let (has_news, news) = (Mutex::new(false), Condvar::default());
        ExpiryTimer { env, clock, alarms: parking_lot::Mutex::default(), has_news, news }
    }

    fn run(&self) {
        loop {
            let now = self.clock.now(&self.env);
            let mut alarms = self.alarms.lock();
            let due = Vec::from_iter(alarms.by_reader.iter().filter(|(_, alarm)| alarm.0 <= now).map(|(id, _)| *id));
            let wakers = Vec::from_iter(due.iter().filter_map(|id| alarms.by_reader.remove(id)));
            let next = alarms.by_reader.values().map(|(time, _)| *time).min();
            alarms.last_reading = now;
            alarms.next_check = next;
            drop(alarms);

            for (_, waker) in wakers {
                waker.wake();
            }
            let Some(next) = next else { return };
            let mut has_news = self.has_news.lock();
            if !*has_news {
                self.news.wait_for(&mut has_news, Duration::from_micros(next - now).min(SLEEP_MAX));
            }
            *has_news = false;
        }
    }

    fn notify(&self) {
        *self.has_news.lock() = true;
        self.news.notify_one();
    }
}

impl Timer for ExpiryTimer {
    fn now(&self) -> u64 {
        if threads::may_block() { self.clock.now(&self.env) } else { self.alarms.lock().last_reading }
    }

    fn set_alarm(self: Arc<Self>, id: usize, alarm: Option<(u64, Waker)>) -> Result<()> {
        let mut alarms = self.alarms.lock();
        let time = alarm.as_ref().map(|(time, _)| *time);
        let replaced = match alarm {
            Some(alarm) => alarms.by_reader.insert(id, alarm),
            None => alarms.by_reader.remove(&id),
        };
        let is_running = alarms.next_check.is_some();
        let is_news = match time {
            Some(time) => alarms.next_check.is_none_or(|check| time < check),
            None => is_running && alarms.by_reader.is_empty(),
        };
        if is_news {
            alarms.next_check = Some(0);
        }
        drop(alarms);
        drop(replaced);

        let timer = Arc::clone(&self);
        let started = match (is_news, is_running) {
            (false, _) => Ok(()),
            (true, false) => self.env.spawn_blocking(Box::new(move || timer.run())),
            (true, true) if threads::may_block() => {
                self.notify();
                Ok(())
            }
            (true, true) => self.env.spawn_blocking(Box::new(move || timer.notify())),
        };
        started.map_err(|cause| {
            self.alarms.lock().next_check.take_if(|_check| !is_running);
            Error::new(ErrorKind::Io, format!("cannot start the thread that reports expired keys: {cause}"))
        })
    }
}
