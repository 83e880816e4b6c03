//! [`Request`]: a parsed request and its command. Sessions parse requests, and the backend executes those on data.

use std::ops::Range;

use super::{Dispatch, Registered};
use aidb_redis::command::registry::tags::Tags;
use aidb_redis::command::registry::{REACHES, READONLY, WRITE};

/// Bytes of input or output after which a batch of requests ends.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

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

    /// Returns whether this is a write, or a script that is allowed to write.
    pub(crate) fn may_write(&self) -> bool {
        self.command.is_some_and(|command| command.has(WRITE) || command.has(REACHES) && !command.has(READONLY))
    }

    pub(crate) fn has_tag(&self, tag: Tags) -> bool {
        self.command.is_some_and(|command| command.has_tag(tag))
    }
}

/// Consecutive requests of one read.
#[derive(Clone, Copy)]
pub(crate) struct Requests<'r> {
    pub(crate) list: &'r [Request],
    /// The flat list of arguments, of which each request has a range.
    pub(crate) args: &'r [&'r [u8]],
}

impl<'r> Requests<'r> {
    #[inline]
    pub(crate) fn args_of(self, request: &Request) -> &'r [&'r [u8]] {
        &self.args[request.args.clone()]
    }
}
