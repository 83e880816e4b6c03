//! The registry of open TCP streams, through which the driver resets them and readers slow their writers down.

use crate::api::services::state::try_with_state;
use aidb_engine::base::hash::Map;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::Waker;

/// A writer blocks once this much is unread. It is the largest send buffer that Linux uses by default.
const WINDOW_BYTES: usize = 4 << 20;
/// A longer write is always short.
const WRITE_BYTES_MAX: usize = 256 << 10;

/// The code that uses a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    Application,
    /// `http::send`, whose framing needs no testing. It notices a rebooted peer, as if it had TCP keepalive.
    HttpClient,
}

/// The local and the remote address.
type Sockets = (SocketAddr, SocketAddr);

#[derive(Clone, Copy)]
pub(super) enum Half {
    Read,
    Write,
}

struct Entry {
    owner: Owner,
    is_reset: bool,
    /// What this end has written and its peer has not read.
    unread_bytes: usize,
    /// Indexed by [`Half`].
    wakers: [Option<Waker>; 2],
}

#[derive(Default)]
pub(crate) struct Endpoints {
    open: Map<Sockets, Entry>,
    /// The streams whose windows have opened during this step.
    unblocked: Vec<Sockets>,
    /// The number of connection attempts. Any others on the network come from turmoil's own sockets.
    pub(crate) connects: u64,
}

impl Endpoints {
    /// Resets both ends of every connection between `ip` and another machine.
    pub(crate) fn reset(&mut self, ip: IpAddr) {
        // The map's order depends on the order in which a crash dropped streams, so it must not decide who wakes first.
        let is_affected = |(local, peer): &Sockets| (local.ip() == ip) != (peer.ip() == ip);
        let mut affected: Vec<Sockets> = self.open.keys().copied().filter(is_affected).collect();
        affected.sort_unstable();

        for sockets in affected {
            let entry = self.open.get_mut(&sockets).expect("the key was just listed");
            entry.is_reset = true;
            for waker in entry.wakers.iter_mut().filter_map(Option::take) {
                waker.wake();
            }
        }
    }

    /// Wakes the writers that can continue, in a fixed order. Returns whether there were any.
    pub(crate) fn wake_writers(&mut self) -> bool {
        if self.unblocked.is_empty() {
            return false;
        }
        self.unblocked.sort_unstable();
        for sockets in self.unblocked.drain(..) {
            if let Some(waker) = self.open.get_mut(&sockets).and_then(|entry| entry.wakers[Half::Write as usize].take())
            {
                waker.wake();
            }
        }
        true
    }

    pub(crate) fn has_keepalive(&self, sockets: Sockets) -> bool {
        self.open.get(&sockets).is_some_and(|entry| entry.owner == Owner::HttpClient)
    }
}

/// A stream's registration, which its two halves share.
#[derive(Debug)]
pub(super) struct Endpoint(Sockets);

impl Endpoint {
    pub(super) fn register(sockets: Sockets, owner: Owner) -> Endpoint {
        let entry = Entry { owner, is_reset: false, unread_bytes: 0, wakers: [None, None] };
        try_with_state(|state| state.endpoints.open.insert(sockets, entry));
        Endpoint(sockets)
    }

    fn peer(&self) -> Sockets {
        (self.0.1, self.0.0)
    }

    /// Returns how many of `wanted` bytes fit into the window.
    pub(super) fn writable_bytes(&self, wanted: usize) -> usize {
        let room = try_with_state(|state| {
            let entry = |sockets| state.endpoints.open.get(&sockets).filter(|entry| entry.owner == Owner::Application);
            let unread_bytes = entry(self.0)?.unread_bytes;
            // Other kinds of peers do not report their reads.
            Some(if entry(self.peer()).is_some() { WINDOW_BYTES.saturating_sub(unread_bytes) } else { WINDOW_BYTES })
        });
        room.flatten().map_or(wanted, |room| room.min(wanted).min(WRITE_BYTES_MAX))
    }

    pub(super) fn note_write(&self, bytes: usize) {
        try_with_state(|state| {
            if let Some(entry) = state.endpoints.open.get_mut(&self.0) {
                entry.unread_bytes += bytes;
            }
        });
    }

    /// Opens the peer's window by `bytes`.
    pub(super) fn note_read(&self, bytes: usize) {
        try_with_state(|state| {
            if let Some(peer) = state.endpoints.open.get_mut(&self.peer()) {
                if peer.unread_bytes >= WINDOW_BYTES {
                    state.endpoints.unblocked.push(self.peer());
                }
                peer.unread_bytes = peer.unread_bytes.saturating_sub(bytes);
            }
        });
    }

    /// Fails if the connection has been reset, and otherwise arranges for a reset to wake the task.
    pub(super) fn check(&self, half: Half, waker: &Waker) -> io::Result<()> {
        let is_reset = try_with_state(|state| {
            let Some(entry) = state.endpoints.open.get_mut(&self.0) else { return false };
            entry.wakers[half as usize] = Some(waker.clone());
            entry.is_reset
        });
        if is_reset == Some(true) { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.note_read(usize::MAX);
        try_with_state(|state| state.endpoints.open.remove(&self.0));
    }
}
