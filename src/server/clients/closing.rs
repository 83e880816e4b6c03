//! [`Closing`]: closes a connection without losing the replies that the client has not read yet.
//!
//! The kernel answers input on a closed socket with a reset, and many clients then discard replies that have already
//! arrived. A server that closes a busy connection therefore sends a FIN and discards further input for a while.
//!
//! The client is no longer registered during that time, so a shutdown can close its data meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{Client, Clients, Registration, WAKE_GROUP, call};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::timeout;
use aidb_env::Env;

/// How long a closing connection waits for the client to close its side.
const LINGER_TIME: Duration = Duration::from_secs(2);
/// The wait ends early after this much silence, because a connection pool notices a FIN only on the next use.
const QUIET_TIME: Duration = Duration::from_millis(500);
/// Replaces both limits for a replica, which keeps sending acknowledgements while it reads the end of its stream.
const REPLICA_TIME: Duration = Duration::from_secs(60);
/// How often a shutdown looks for clients that it has not drained yet.
const DRAIN_INTERVAL: Duration = Duration::from_millis(50);

/// A connection whose client is no longer registered, but which a shutdown still waits for.
pub(crate) struct Closing(Arc<Clients>);

impl Client {
    /// Returns whether the client may still have replies to read. A killed client is not waited for.
    pub(crate) fn needs_linger(&self) -> bool {
        self.called(call::KILL) == 0 && Env::current().now().since(self.notes(|notes| notes.active)) < LINGER_TIME
    }

    /// Returns whether the client is a replica that may still have part of its stream to read.
    pub(crate) fn needs_replica_linger(&self) -> bool {
        self.called(call::KILL) == 0 && self.notes(|notes| notes.is_replica)
    }
}

impl Registration {
    /// Unregisters the client.
    pub(crate) fn into_closing(self) -> Closing {
        self.clients.begin_closing()
    }
}

impl Closing {
    /// Sends a FIN, and discards input until the peer closes its side or goes quiet.
    #[cfg(target_os = "linux")]
    pub(crate) async fn linger(self, io: impl AsyncRead + AsyncWrite + Unpin) {
        self.linger_as(false, io).await;
    }

    /// Like [`linger`](Self::linger), but waits longer if the peer `is_replica`.
    pub(crate) async fn linger_as(self, is_replica: bool, mut io: impl AsyncRead + AsyncWrite + Unpin) {
        let (quiet_time, total_time) =
            if is_replica { (REPLICA_TIME, REPLICA_TIME) } else { (QUIET_TIME, LINGER_TIME) };
        let discard = async {
            // Ignore the result: on a broken connection the read fails too.
            let _ = io.shutdown().await;
            let mut buffer = Vec::with_capacity(4 << 10);
            while let Ok(Ok(1..)) = timeout(quiet_time, io.read_buf(&mut buffer)).await {
                buffer.clear();
            }
        };
        let _ = timeout(total_time, discard).await;
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.closing.fetch_sub(1, Ordering::AcqRel);
        self.0.left.notify_one();
    }
}

impl Clients {
    /// Drains all clients, a few at a time.
    pub(crate) async fn drain_all(&self) {
        let mut clients = self.all_with_hidden();
        clients.retain(|client| client.called(call::DRAIN) == 0);
        for group in clients.chunks(WAKE_GROUP) {
            for client in group {
                client.drain();
            }
            Runtime::yield_now().await;
        }
    }

    /// Waits until all clients have left, and drains those that connect meanwhile.
    pub(crate) async fn drained(&self) {
        while !self.is_empty() {
            self.drain_all().await;
            let all_left = async {
                while !self.is_empty() {
                    self.left().await;
                }
            };
            let _ = timeout(DRAIN_INTERVAL, all_left).await;
        }
    }

    /// Makes a shutdown wait for a connection without a registered client.
    pub(crate) fn begin_closing(self: &Arc<Self>) -> Closing {
        self.closing.fetch_add(1, Ordering::AcqRel);
        Closing(self.clone())
    }

    /// Waits for the connections that are still closing.
    pub(crate) async fn finish_closing(&self) {
        let closed = async {
            while self.closing.load(Ordering::Acquire) > 0 {
                self.left().await;
            }
        };
        let _ = timeout(LINGER_TIME, closed).await;
    }
}
