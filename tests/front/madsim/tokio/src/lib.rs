//! The parts of tokio that the server uses, with the executor and the clock of madsim.
//!
//! Channels, locks and macros are tokio's own, because they need no runtime. Sockets, signals and runtimes exist only
//! for compilation: scenarios use sockets of madsim, and no code starts a runtime.

#[cfg(not(madsim))]
compile_error!(
    "run cargo in tests/front/madsim, where .cargo/config.toml sets `--cfg madsim`; else nothing would be simulated"
);

pub use madsim::task::spawn;
pub use real::{io, join, net, pin, select, signal, sync};

/// Runtimes. A server with a memory limit keeps a handle for its replication thread, which no scenario starts.
pub mod runtime {
    pub use real::runtime::{Builder, RuntimeFlavor, TryCurrentError};

    /// A handle that can be stored, but panics when it is used.
    #[derive(Clone, Debug)]
    pub struct Handle;

    impl Handle {
        /// Returns a handle although there is no runtime.
        pub fn current() -> Handle {
            Handle
        }

        /// Fails, because there is no runtime.
        pub fn try_current() -> Result<Handle, TryCurrentError> {
            real::runtime::Handle::try_current().map(|_| Handle)
        }
    }

    impl std::ops::Deref for Handle {
        type Target = real::runtime::Handle;

        fn deref(&self) -> &Self::Target {
            panic!("a scenario needs a real tokio runtime")
        }
    }
}

/// Tasks. Work that normally has its own thread is a task here.
pub mod task {
    pub use madsim::task::{AbortHandle, JoinError, JoinHandle, spawn, yield_now};

    /// Runs blocking work as a task.
    pub fn spawn_blocking<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> JoinHandle<R> {
        spawn(async move { work() })
    }

    /// Runs long work in place.
    pub fn block_in_place<R>(work: impl FnOnce() -> R) -> R {
        work()
    }
}

/// The simulated clock.
pub mod time {
    pub use madsim::time::{Duration, Instant, MissedTickBehavior, interval, sleep, sleep_until};

    /// The timeout elapsed.
    #[derive(Debug)]
    pub struct Elapsed;

    impl From<Elapsed> for std::io::Error {
        fn from(_: Elapsed) -> std::io::Error {
            std::io::ErrorKind::TimedOut.into()
        }
    }

    /// Completes with `future`, or after `duration`.
    ///
    /// # Errors
    /// The timeout came first.
    pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
        timeout_at(Instant::now() + duration, future).await
    }

    /// Completes with `future`, or at `deadline`.
    ///
    /// # Errors
    /// The deadline came first.
    pub async fn timeout_at<F: Future>(deadline: Instant, future: F) -> Result<F::Output, Elapsed> {
        real::select! {
            biased;
            output = future => Ok(output),
            () = sleep_until(deadline) => Err(Elapsed),
        }
    }
}
