//! [`Footprint`]: estimates a request's working set from its arguments, so that it can be reserved before execution.
//!
//! The estimates leave out the input buffer and whatever depends on stored data, which the command layer reserves as
//! the command runs.

use super::backend::Backend;
use crate::clients::pubsub::{ChannelKind, PubSub};
use aidb_redis::command::db::bytes_of;
use aidb_redis::command::registry::tags::{PUBLISHES, REENCODES, TO_SHARD};
use aidb_redis::command::registry::{DENYOOM, HASH, LIST, SET, SORTED_SET, STRING, Spec};

/// The largest [overhead](Footprint::stored_arg_bytes) of an argument that may become a key or an element.
const STORED_ARG_BYTES_MAX: usize = 288;
/// The overhead of any other argument.
const OTHER_ARG_BYTES: usize = 48;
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
    has_backlog: bool,
    /// Whether commands pass through a file's write buffer, which takes the place of an earlier, temporary copy.
    logs_to_files: bool,
}

impl Footprint {
    /// An upper bound for any server.
    pub(crate) const MAX: Footprint =
        Footprint { copies: CLUSTER_COPIES + 2, is_in_memory: false, has_backlog: false, logs_to_files: true };

    /// Returns the copies that storing a change takes, without any log of commands.
    pub(crate) fn store_copies(is_cluster: bool) -> usize {
        if is_cluster { CLUSTER_COPIES } else { LOCAL_COPIES }
    }

    pub(crate) fn on(backend: &Backend, is_cluster: bool) -> Footprint {
        let copies = Footprint::store_copies(is_cluster);
        // The batch records its commands, and the replication backlog copies them.
        let databases = backend.databases();
        let has_backlog = databases.stream().is_on();
        Footprint {
            copies: copies + usize::from(databases.logs_commands()) + usize::from(has_backlog),
            has_backlog,
            logs_to_files: databases.logs_to_files(),
            is_in_memory: backend.engine().is_none(),
        }
    }

    /// Returns the estimate for one request.
    pub(crate) fn of(self, spec: &Spec, args: &[&[u8]]) -> usize {
        let bytes = bytes_of(args) as usize;
        if !spec.has(DENYOOM) {
            // A message is copied like a write, except into the store.
            let copies = if spec.has_tag(PUBLISHES) { self.copies - 1 } else { 1 };
            return bytes * copies + args.len() * OTHER_ARG_BYTES;
        }

        let longest = args.iter().map(|arg| arg.len()).max().unwrap_or(0);
        let estimate = bytes * self.copies + (args.len() - 1) * self.stored_arg_bytes(spec);
        // With a write buffer, all copies exist at once, and the store's overhead comes on top.
        let estimate = estimate + if self.is_in_memory && self.logs_to_files { bytes / 8 } else { 0 };
        let skips_a_copy = self.is_in_memory && !self.logs_to_files;
        // Temporary encodings are freed before the backlog makes its copy.
        let reused = if self.has_backlog { longest } else { 0 };
        if spec.group == HASH {
            estimate + longest * HASH_COPIES - reused + if self.is_in_memory { longest / 4 } else { 0 }
        } else if self.is_in_memory && spec.group == STRING && longest <= INLINE_BYTES_MAX {
            // The store copies inline strings again, and the write batch doubles as it grows beyond the first one.
            estimate + 2 * bytes - longest
        } else if skips_a_copy && [LIST, STRING].contains(&spec.group) {
            // A long value is copied only once, into the store. The remaining quarter covers the store's overhead.
            estimate - longest / 4 * 3
        } else if skips_a_copy && spec.has_tag(REENCODES) {
            estimate - reused / 4 * 3
        } else {
            estimate
        }
    }

    /// Returns the part of the estimate that a request does not need because it is a message without subscribers.
    pub(crate) fn unused_by(self, spec: &Spec, args: &[&[u8]], pubsub: &PubSub) -> usize {
        if !spec.has_tag(PUBLISHES) {
            return 0;
        }
        let kind = if spec.has_tag(TO_SHARD) { ChannelKind::Shard } else { ChannelKind::Channel };
        let is_unheard = args.get(1).is_some_and(|channel| pubsub.receivers(kind, channel) == 0);
        if is_unheard && !self.logs_to_files && self.copies < CLUSTER_COPIES { bytes_of(args) as usize } else { 0 }
    }

    /// Returns an upper bound on the estimates for requests with `args` arguments and `bytes` in total.
    #[inline]
    pub(crate) fn of_any(self, bytes: usize, args: usize) -> usize {
        bytes * (self.copies + HASH_COPIES + usize::from(self.is_in_memory)) + args * STORED_ARG_BYTES_MAX
    }

    /// Returns the overhead of an argument that may become a key or an element, as measured with long requests.
    fn stored_arg_bytes(self, spec: &Spec) -> usize {
        match (self.is_in_memory, spec.group) {
            // These bypass the overlay and the write batch.
            (true, LIST | SET | SORTED_SET) => 176,
            (false, SET) => 224,
            (true, STRING) | (false, SORTED_SET) => STORED_ARG_BYTES_MAX,
            _ => 256,
        }
    }
}
