//! The command table and parsed requests.

use aidb_redis::command;
use aidb_redis::command::registry;
use aidb_redis::command::registry::Registry;

pub(crate) mod names;
pub(crate) mod request;

/// The Redis version that the server reports to clients.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// The server's commands by name, built by the handler layer.
pub(crate) type CommandTable = Registry<Dispatch>;

/// A registered data or session command.
pub(crate) type Registered = registry::Registered<Dispatch>;

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dispatch {
    /// Runs against the data as part of a batch.
    Data(command::CommandFn),
    /// Runs in the session.
    Session(HandlerId),
}

/// Identifies a session command's handler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerId(pub(crate) usize);
