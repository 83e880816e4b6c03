//! A simulated replacement for `tokio::signal`, for testing graceful shutdown.
//!
//! A host that listens for `SIGTERM` receives it at random, and from [`Sim::terminate`](crate::Sim::terminate). If it
//! listens only for `SIGINT`, it receives that instead. No other signal is ever sent.

use std::io;

/// Waits for `SIGINT`.
///
/// # Errors
/// See [`unix::signal`].
pub async fn ctrl_c() -> io::Result<()> {
    unix::signal(unix::SignalKind::interrupt())?.recv().await;
    Ok(())
}

/// Replaces `tokio::signal::unix`, on every platform.
pub mod unix {
    use crate::api::services::state::{try_with_state, wait_until, with_state};
    use std::io;

    /// A signal number.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct SignalKind(i32);

    impl SignalKind {
        /// Returns the signal with this number.
        pub const fn from_raw(number: i32) -> SignalKind {
            SignalKind(number)
        }

        /// Returns `SIGHUP`.
        pub const fn hangup() -> SignalKind {
            SignalKind(1)
        }

        /// Returns `SIGINT`.
        pub const fn interrupt() -> SignalKind {
            SignalKind(2)
        }

        /// Returns `SIGQUIT`.
        pub const fn quit() -> SignalKind {
            SignalKind(3)
        }

        /// Returns `SIGTERM`.
        pub const fn terminate() -> SignalKind {
            SignalKind(15)
        }
    }

    /// A listener for one kind of signal.
    #[derive(Debug)]
    pub struct Signal {
        node: u8,
        kind: SignalKind,
        /// A process is signaled only once, and a listener that is created afterwards misses it.
        is_spent: bool,
    }

    /// Listens for a signal. As with tokio, the handler stays installed until the process exits.
    ///
    /// # Errors
    /// The caller is not a task of a service test.
    pub fn signal(kind: SignalKind) -> io::Result<Signal> {
        let node = try_with_state(|state| state.current_node()).flatten();
        let node = node.ok_or_else(|| io::Error::other("simulated signals work only in a host of `Test::services`"))?;
        with_state(|state| {
            let host = state.node(node);
            if kind == SignalKind::terminate() || (kind == SignalKind::interrupt() && host.stop_signal.is_none()) {
                host.stop_signal = Some(kind);
            }
            Ok(Signal { node, kind, is_spent: host.kill_at_ns.is_some() })
        })
    }

    impl Signal {
        /// Waits for the next signal. This is cancel safe, and never returns `None`.
        pub async fn recv(&mut self) -> Option<()> {
            let Signal { node, kind, is_spent } = *self;
            wait_until(move |state| {
                let host = state.node(node);
                !is_spent && host.kill_at_ns.is_some() && host.stop_signal == Some(kind)
            })
            .await;
            self.is_spent = true;
            Some(())
        }
    }
}
