//! [`CheckedTransport`]: checks each message that a node sends against the node's durable state.
#![expect(clippy::disallowed_types, reason = "a checker's lock must not be a scheduling point")]

use super::shared::{Shared, enforce};
use crate::check::confirmed::Acknowledged;
use crate::check::promise::{Durable, DurableCache, Lost};
use crate::check::snapshot_chunks::ChunkRequests;
use aidb_consensus::raft::wire::format::decode_messages;
use aidb_sim::runtime::nodes::durable_log_of;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

pub(super) struct CheckedTransport {
    node: u8,
    log: PathBuf,
    promises: Arc<Lost>,
    acknowledged: Arc<Acknowledged>,
    /// Neither lock is held across an `Env` call, which could switch fibers.
    durable: Mutex<DurableCache>,
    chunk_requests: Mutex<ChunkRequests>,
}

impl CheckedTransport {
    pub(super) fn new(shared: &Shared, node: u8) -> CheckedTransport {
        CheckedTransport {
            node,
            log: shared.dir(node).join("raft"),
            promises: shared.promises.clone(),
            acknowledged: shared.acknowledged.clone(),
            durable: Mutex::default(),
            chunk_requests: Mutex::default(),
        }
    }

    /// Returns the part of the node's log that survives a power loss.
    pub(super) fn durable(&self) -> Durable {
        let mut cache = self.durable.lock().expect("the checker does not panic");
        durable_log_of(self.node, &self.log, |files| cache.update(files).clone())
    }

    /// Checks a frame that the node is about to send.
    pub(super) fn check(&self, frame: &[u8]) {
        let durable = self.durable();
        enforce("broken-promise", durable.is_sound());

        for (group, message) in decode_messages(frame).expect("nodes send valid messages") {
            enforce("broken-promise", durable.covers(group, &message));
            enforce("broken-promise", self.promises.allows(group, &message, &durable));
            self.acknowledged.sends(group, &message);

            let verdict = self.chunk_requests.lock().expect("the checker does not panic").sends(group, &message);
            enforce("part-out-of-turn", verdict);
        }
    }
}
