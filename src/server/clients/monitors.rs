//! [`Monitors`]: clients that receive every command (`MONITOR`).
//!
//! When no client is monitoring, the only overhead is a counter check.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use super::Client;
use crate::words::quote;
use aidb_env::Mutex;
use aidb_env::Wall;

/// A line up to this size is charged to the memory pool only after it has been built.
const UNCHECKED_BYTES_MAX: usize = 4 << 20;

/// The monitoring clients.
#[derive(Debug, Default)]
pub(crate) struct Monitors {
    clients: Mutex<Vec<Arc<Client>>>,
    count: AtomicUsize,
}

impl Monitors {
    /// Starts sending every command to `client`.
    pub(crate) fn join(&self, client: &Arc<Client>) {
        let mut clients = self.clients.lock();
        if !clients.iter().any(|other| other.id == client.id) {
            clients.push(client.clone());
        }
        self.count.store(clients.len(), Ordering::Release);
    }

    /// Stops sending commands to `client`.
    pub(crate) fn leave(&self, client: &Client) {
        if self.is_empty() {
            return;
        }
        let mut clients = self.clients.lock();
        clients.retain(|other| other.id != client.id);
        self.count.store(clients.len(), Ordering::Release);
    }

    /// Returns true if no client is monitoring.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Returns whether a line of `bytes` fits into the pool. If not, disconnects the monitors, which would miss it.
    fn has_room_for(&self, bytes: usize) -> bool {
        let clients = self.clients.lock().clone();
        let fits = clients.iter().any(|client| bytes <= client.memory().headroom());
        if !fits {
            for client in clients {
                client.evict();
            }
        }
        fits
    }

    /// Broadcasts a command received from `peer` to all monitors.
    pub(crate) fn show(&self, at: Wall, db: usize, peer: &str, args: &[&[u8]]) {
        let mut line = format!("+{}.{:06} [{db} {peer}]", at.0 / 1_000_000, at.0 % 1_000_000);
        // Escaping takes up to four characters per byte, and a line cannot wait for memory.
        if 4 * args.iter().map(|arg| arg.len()).sum::<usize>() > UNCHECKED_BYTES_MAX {
            let escaped_len = |byte: &u8| if (b' '..=b'~').contains(byte) { 1 } else { 4 };
            if !self.has_room_for(args.iter().copied().flatten().map(escaped_len).sum()) {
                return;
            }
        }

        for arg in args {
            quote(&mut line, arg);
        }
        line.push_str("\r\n");
        let mut frame = Bytes::from(line).into();
        for client in self.clients.lock().iter() {
            client.post_shared(&mut frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_escaped_onto_one_line() {
        let mut line = String::new();
        quote(&mut line, b"a \"b\"\\\r\n\t\x07\x08\0\xff");
        assert_eq!(line, r#" "a \"b\"\\\r\n\t\a\b\x00\xff""#);
    }
}
