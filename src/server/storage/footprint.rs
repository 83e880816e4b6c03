//! [`Footprint`]: estimates a request's working set from its arguments, so that it can be reserved before execution.
//!
//! The estimates leave out the input buffer and whatever depends on stored data, which the command layer reserves as
//! the command runs.

use super::backend::Backend;
use crate::command::db::bytes_of;
use crate::command::registry::{DENYOOM, HASH, Spec};

/// The overhead of an argument that may become a key or an element, and of any other argument.
const STORED_ARG_BYTES: usize = 256;
const OTHER_ARG_BYTES: usize = 48;
/// A change exists in the batch's overlay and in the write batch.
const LOCAL_COPIES: usize = 2;
/// A cluster leader also keeps it among the uncommitted writes, in the Raft log and in messages to its followers.
const CLUSTER_COPIES: usize = 5;
/// A hash encodes a value twice more before it reaches the overlay.
const HASH_COPIES: usize = 2;

/// The memory that requests take on one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// How many copies of written data exist until the write is acknowledged.
    pub(crate) copies: usize,
}

impl Footprint {
    /// An upper bound for any server.
    pub(crate) const MAX: Footprint = Footprint { copies: CLUSTER_COPIES + 1 };

    pub(crate) fn on(backend: &Backend, is_cluster: bool) -> Footprint {
        let copies = if is_cluster { CLUSTER_COPIES } else { LOCAL_COPIES };
        Footprint { copies: copies + usize::from(backend.databases().logs_commands()) }
    }

    /// Returns the estimate for one request.
    pub(crate) fn of(self, spec: &Spec, args: &[&[u8]]) -> usize {
        let bytes = bytes_of(args) as usize;
        match spec.has(DENYOOM) {
            true if spec.group == HASH => self.of_any(bytes, args.len()),
            true => bytes * self.copies + (args.len() - 1) * STORED_ARG_BYTES,
            false if spec.name.ends_with("publish") => bytes * self.copies,
            false => bytes + args.len() * OTHER_ARG_BYTES,
        }
    }

    /// Returns an upper bound on the estimates for requests with `args` arguments and `bytes` in total.
    #[inline]
    pub(crate) fn of_any(self, bytes: usize, args: usize) -> usize {
        bytes * (self.copies + HASH_COPIES) + args * STORED_ARG_BYTES
    }
}
