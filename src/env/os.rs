//! [`Os`]: the operating system's clocks, threads and randomness.
#![expect(clippy::disallowed_methods, reason = "this file implements the replacements for the disallowed calls")]

use crate::{Clock, Host, Job, JoinHandle, Mono, Wall, blocking_pool, code_id, system, wait_hook};
use std::io;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The production [`Clock`] and [`Host`].
pub(crate) struct Os;

impl Clock for Os {
    fn now(&self) -> Mono {
        Mono(u64::try_from(START.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    #[cfg(target_os = "linux")]
    fn uptime(&self) -> Mono {
        let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        Mono(uptime.tv_sec as u64 * 1_000_000_000 + uptime.tv_nsec as u64)
    }

    fn wall(&self) -> Wall {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Wall(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }

    fn sleep(&self, duration: Duration) {
        wait_hook::wait(|| std::thread::sleep(duration));
    }
}

impl Host for Os {
    fn rand_u64(&self) -> u64 {
        system::random().unwrap_or_else(|error| panic!("failed to get random bytes from the operating system: {error}"))
    }

    fn spawn(&self, name: &'static str, body: Job) -> io::Result<JoinHandle> {
        #[cfg(feature = "simulation")]
        let body = crate::testing::inherit(body);
        let thread = std::thread::Builder::new().name(name.into()).spawn(body)?;
        Ok(JoinHandle::new(move || thread.join().is_ok()))
    }

    fn spawn_blocking(&self, job: Job) -> io::Result<()> {
        #[cfg(feature = "simulation")]
        let job = crate::testing::inherit(job);
        blocking_pool::spawn(job)
    }

    fn code_id(&self, functions: &[usize]) -> Option<u64> {
        code_id::code_id(functions)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::forks;
    use crate::testing::forks::in_child;

    #[test]
    fn a_forked_child_is_detected_and_reseeded() {
        let parent = forks();
        let before = Os.rand_u64();
        assert_eq!(in_child(|| (forks() != parent).into()), 1);
        assert_eq!(forks(), parent);
        let [first, others @ ..] = [(); 4].map(|()| in_child(|| Os.rand_u64() as u8));
        // This fails by chance once in sixteen million runs.
        assert!(others.iter().any(|other| *other != first), "all children generated the same random bits");
        assert_ne!(Os.rand_u64(), before);
    }
}
