//! [`Request`]: a parsed request and its command. Sessions parse requests, and the backend executes those on data.

use std::ops::Range;

use crate::command::{self, registry};
use crate::server::cluster::LeaderTerm;
use crate::server::commands::Handler;

/// Bytes of input or output after which a batch of requests ends.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// A command of either kind.
pub(crate) type Registered = registry::Registered<Dispatch>;

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dispatch {
    /// As part of a batch, on data.
    Data(command::CommandFn),
    /// By the session.
    Session(Handler),
}

/// A parsed request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The command; `None` if it is unknown or has a wrong number of arguments.
    pub(crate) command: Option<&'static Registered>,
    /// Its arguments, as a range of the flat list.
    pub(crate) args: Range<usize>,
}

impl Request {
    pub(crate) fn is_data(&self) -> bool {
        self.command.is_some_and(|command| matches!(command.run, Dispatch::Data(_)))
    }

    pub(crate) fn flushes_all(&self) -> bool {
        self.command.is_some_and(|command| command.name == "flushall")
    }
}

/// The leadership under which a client is blocked on a key, and the slot of that key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderBinding {
    pub(crate) group: usize,
    pub(crate) lead: LeaderTerm,
    pub(crate) slot: u16,
}
