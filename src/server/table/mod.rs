//! The command table and parsed requests.

use crate::command;
use crate::command::registry::{self, Registry};

pub(crate) mod names;
pub(crate) mod request;

/// The version of Redis whose commands the server reports to clients.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// The server's commands by name, built by the handler layer.
pub(crate) type CommandTable = Registry<Dispatch>;

/// A command of either kind.
pub(crate) type Registered = registry::Registered<Dispatch>;

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dispatch {
    /// As part of a batch, on data.
    Data(command::CommandFn),
    /// By the session.
    Session(HandlerId),
}

/// The number of the function that executes a session command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerId(pub(crate) usize);
