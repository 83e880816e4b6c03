//! [`Footprint`]: estimates a request's working set from its arguments, so that it can be reserved before execution.
//!
//! The estimates leave out the input buffer and whatever depends on stored data, which the command layer reserves as
//! the command runs.

use super::backend::Backend;
use crate::command::db::bytes_of;
use crate::command::registry::{DENYOOM, HASH, LIST, SET, STRING, Spec};

/// The overhead of an argument that may become a key or an element, and of any other argument.
const STORED_ARG_BYTES: usize = 256;
const OTHER_ARG_BYTES: usize = 48;
/// The overhead of a list or set element in the memory engine, where it bypasses the overlay and the write batch.
const IN_PLACE_ARG_BYTES: usize = 176;
/// The longest string that is stored in its key's record.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// A change exists in the batch's overlay and in the write batch.
const LOCAL_COPIES: usize = 2;
/// A cluster leader also keeps it among the uncommitted writes, in the Raft log and in messages to its followers.
const CLUSTER_COPIES: usize = 5;
/// A hash encodes a value twice more before it reaches the overlay, one value at a time.
const HASH_COPIES: usize = 2;

/// The memory that requests take on one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    /// How many copies of written data exist until the write is acknowledged.
    pub(crate) copies: usize,
    is_in_memory: bool,
}

impl Footprint {
    /// An upper bound for any server.
    pub(crate) const MAX: Footprint = Footprint { copies: CLUSTER_COPIES + 1, is_in_memory: false };

    pub(crate) fn on(backend: &Backend, is_cluster: bool) -> Footprint {
        let copies = if is_cluster { CLUSTER_COPIES } else { LOCAL_COPIES };
        Footprint {
            copies: copies + usize::from(backend.databases().logs_commands()),
            is_in_memory: backend.engine().is_none(),
        }
    }

    /// Returns the estimate for one request.
    pub(crate) fn of(self, spec: &Spec, args: &[&[u8]]) -> usize {
        let bytes = bytes_of(args) as usize;
        if !spec.has(DENYOOM) {
            // A message is copied like a write, except into the store.
            let copies = if spec.name.ends_with("publish") { self.copies - 1 } else { 1 };
            return bytes * copies + args.len() * OTHER_ARG_BYTES;
        }

        let longest = args.iter().map(|arg| arg.len()).max().unwrap_or(0);
        let is_in_place = self.is_in_memory && [LIST, SET].contains(&spec.group);
        let arg_bytes = if is_in_place { IN_PLACE_ARG_BYTES } else { STORED_ARG_BYTES };
        let estimate = bytes * self.copies + (args.len() - 1) * arg_bytes;
        if spec.group == HASH {
            estimate + longest * HASH_COPIES
        } else if self.is_in_memory && spec.group == STRING && longest <= INLINE_BYTES_MAX {
            // The store copies inline strings again, and the write batch doubles as it grows beyond the first one.
            estimate + 2 * bytes - longest
        } else if self.is_in_memory && [LIST, STRING].contains(&spec.group) {
            // A long value is copied only once, into the store. The remaining half covers the store's overhead.
            estimate - longest / 2
        } else {
            estimate
        }
    }

    /// Returns an upper bound on the estimates for requests with `args` arguments and `bytes` in total.
    #[inline]
    pub(crate) fn of_any(self, bytes: usize, args: usize) -> usize {
        bytes * (self.copies + HASH_COPIES) + args * STORED_ARG_BYTES
    }
}
