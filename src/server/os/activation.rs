//! systemd socket activation (`ListenStream=` in a socket unit).
//!
//! An inherited TCP socket replaces `bind` and `port`, or `tls-port` if the port number matches. A Unix socket replaces
//! `unixsocket`. systemd keeps the sockets open across restarts, so no connection is refused in between.
//!
//! Source: `sd_listen_fds` of systemd.

use std::io;

use listenfd::ListenFd;
use tokio::net::UnixListener;

use crate::error::{ServerError, failure};
use aidb_consensus::runtime::{Runtime, Socket};

/// Sockets inherited from systemd.
#[derive(Default)]
pub(crate) struct Passed {
    pub(crate) tcp: Vec<Socket>,
    pub(crate) unix: Vec<UnixListener>,
}

impl Passed {
    /// Takes ownership of the sockets passed through `LISTEN_FDS`. Later calls return no sockets.
    ///
    /// # Errors
    /// Fails if any of them is not a listening socket.
    pub(crate) fn take() -> Result<Passed, ServerError> {
        let mut sockets = ListenFd::from_env();
        let mut passed = Passed::default();
        for index in 0..sockets.len() {
            passed.add(&mut sockets, index).map_err(|error| {
                failure!("LISTEN_FDS: socket {index} cannot be used: {error}; a socket unit needs ListenStream= and Accept=no")
            })?;
        }
        Ok(passed)
    }

    fn add(&mut self, sockets: &mut ListenFd, index: usize) -> io::Result<()> {
        if let Ok(Some(socket)) = sockets.take_unix_listener(index) {
            socket.set_nonblocking(true)?;
            self.unix.push(UnixListener::from_std(socket)?);
        } else if let Some(socket) = sockets.take_tcp_listener(index)? {
            self.tcp.push(Runtime::inherit(socket.into())?);
        }
        Ok(())
    }
}
