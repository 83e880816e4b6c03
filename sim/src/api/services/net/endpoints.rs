//! The registry of open TCP streams, through which the driver resets them.

use crate::api::services::state::try_with_state;
use aidb::base::hash::Map;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::Waker;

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
    /// Indexed by [`Half`].
    wakers: [Option<Waker>; 2],
}

#[derive(Default)]
pub(crate) struct Endpoints {
    open: Map<Sockets, Entry>,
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

    pub(crate) fn has_keepalive(&self, sockets: Sockets) -> bool {
        self.open.get(&sockets).is_some_and(|entry| entry.owner == Owner::HttpClient)
    }
}

/// A stream's registration, which its two halves share.
#[derive(Debug)]
pub(super) struct Endpoint(Sockets);

impl Endpoint {
    pub(super) fn register(sockets: Sockets, owner: Owner) -> Endpoint {
        let entry = Entry { owner, is_reset: false, wakers: [None, None] };
        try_with_state(|state| state.endpoints.open.insert(sockets, entry));
        Endpoint(sockets)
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
        try_with_state(|state| state.endpoints.open.remove(&self.0));
    }
}
