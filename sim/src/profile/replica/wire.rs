//! Connections from a master to a replica, over frames that are lost, doubled and late.
//!
//! Each frame has the next bytes and a number. The receiver puts them in order. After a lost frame nothing more arrives, and the connection
//! breaks when it has been silent for too long. So it may break at any byte.

use super::case::Action;
use crate::SimEnv;
use aidb::env::{Condvar, Env, EnvCondvar, Mutex};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// A connection breaks when nothing has arrived for so long.
const SILENCE_MAX: Duration = Duration::from_millis(700);

/// A message to a node.
#[derive(Clone, Debug)]
pub(super) enum Message {
    /// From a client.
    Act(Action),
    /// From the operator: the roles have changed.
    Look,
    /// A replica opens a connection with this `PSYNC`.
    Connect { replica: u8, connection: u64, request: Vec<u8> },
    /// A frame of a connection; one without bytes is its last.
    Frame { connection: u64, number: u64, bytes: Option<Vec<u8>> },
}

/// The bytes of a replica's current connection.
#[derive(Default)]
pub(super) struct Inbox {
    state: Mutex<SimEnv, Arriving>,
    changed: Condvar<SimEnv>,
}

#[derive(Default)]
struct Arriving {
    connection: u64,
    /// The number of the next frame, and later ones that came early.
    next: u64,
    early: BTreeMap<u64, Option<Vec<u8>>>,
    bytes: Vec<u8>,
    is_broken: bool,
}

impl Inbox {
    /// Begins a connection. Frames of earlier ones are dropped.
    pub(super) fn open(&self, connection: u64) {
        *self.state.lock() = Arriving { connection, ..Arriving::default() };
    }

    /// Breaks the connection. Bytes that have arrived can still be taken.
    pub(super) fn close(&self) {
        self.state.lock().is_broken = true;
        self.changed.notify_all();
    }

    pub(super) fn is_broken(&self) -> bool {
        self.state.lock().is_broken
    }

    /// Receives a frame.
    pub(super) fn put(&self, connection: u64, number: u64, bytes: Option<Vec<u8>>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.connection == connection && !state.is_broken {
            state.early.insert(number, bytes);
        }
        while let Some(bytes) = state.early.remove(&state.next) {
            state.next += 1;
            state.is_broken |= bytes.is_none();
            state.bytes.extend(bytes.unwrap_or_default());
        }
        drop(guard);
        self.changed.notify_all();
    }

    /// Waits for bytes, and appends them to `to`.
    ///
    /// # Errors
    /// The connection has broken.
    pub(super) fn take(&self, env: &SimEnv, to: &mut Vec<u8>) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut heard = (state.next, env.now());
        while state.bytes.is_empty() {
            if state.next != heard.0 {
                heard = (state.next, env.now());
            }
            let left = SILENCE_MAX.saturating_sub(env.now().since(heard.1));
            state.is_broken |= left.is_zero();
            if state.is_broken {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.changed.wait_for(&mut state, left);
        }
        to.append(&mut state.bytes);
        Ok(())
    }
}
