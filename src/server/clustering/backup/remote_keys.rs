//! Streams backup keys from groups that the saving node does not replicate. They are read at the backup's *cut*, its
//! consistent snapshot across all groups.
//!
//! ```text
//! the node that saves   asks each leader for its groups -> gets the summaries -> writes its own keys -> appends those of each leader
//! a leader              takes its snapshots of the cut -> a thread encodes their keys, as fast as the other node reads them
//! ```
//!
//! The snapshots are released if the connection drops, or if they are about to fill the disk. The backup then fails,
//! and the previous file is kept.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::cut::{decode_groups, encode_groups};
use crate::clients::snapshot_hold::ExportHold;
use crate::clustering::node::Cluster;
use crate::error::{ServerError, failure};
use aidb_consensus::cluster::cut::CutId;
use aidb_consensus::cluster::frames::request::format::{KeysReply, Outcome, RequestKind};
use aidb_consensus::membership::bus::request::Requester;
use aidb_consensus::runtime::Runtime;
use aidb_engine::base::{Error, Result};
use aidb_env::{Env, NodeId};
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::command::dump::{KeySummary, RemoteKeys, encode_keys};
use aidb_redis::command::store::Store;
use aidb_redis::persistence::rdb::SaveOptions;

/// Maximum size of the key data in one reply.
const PART_BYTES: usize = 1 << 20;

/// A stream of keys from another node.
pub(super) struct NodeKeys {
    address: String,
    summary: KeySummary,
    requester: Requester,
    runtime: Runtime,
}

/// Extracts the payload from a reply sent by the node at `address`.
fn reply_payload(reply: std::io::Result<Outcome>, address: &str) -> Result<bytes::Bytes, ServerError> {
    let why = match reply {
        Ok(Outcome::Done(bytes)) => return Ok(bytes),
        Ok(Outcome::Refused(why)) => why,
        Ok(Outcome::Elsewhere(_)) => "it does not know this node yet".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(failure!("{address} has stopped sending its keys: {why}"))
}

impl RemoteKeys for NodeKeys {
    fn summary(&self) -> KeySummary {
        self.summary
    }

    fn read(&mut self, out: &mut Vec<u8>) -> Result<Option<u64>> {
        let reply = self.runtime.block_on(self.requester.reply());
        match KeysReply::decode(&reply_payload(reply, &self.address).map_err(Error::timed_out)?) {
            Some(KeysReply::Part(bytes)) => out.extend_from_slice(bytes),
            Some(KeysReply::End(keys)) => return Ok(Some(keys)),
            _ => return Err(Error::invalid_argument(format_args!("unexpected reply from {}", self.address))),
        }
        Ok(None)
    }
}

impl Cluster {
    /// Asks `node` for the keys of `groups` at a cut.
    pub(super) async fn ask_for_keys(
        &self,
        node: NodeId,
        id: CutId,
        groups: &[usize],
        options: SaveOptions,
    ) -> Result<NodeKeys, ServerError> {
        let address = self.links.members().node(node).to_string();
        let request = [&id[..], &[options.compresses.into()], &encode_groups(groups)].concat();
        let connected = self.links.requester(node).await;
        let mut requester = connected.map_err(|error| failure!("cannot reach {address} for its keys: {error}"))?;
        let first = reply_payload(requester.ask(RequestKind::Keys, &request).await, &address)?;
        let Some(KeysReply::Summary(keys, expires, expires_fields)) = KeysReply::decode(&first) else {
            return Err(failure!("unexpected reply from {address}"));
        };
        let summary = KeySummary { keys, expires, expires_fields };
        Ok(NodeKeys { address, summary, requester, runtime: Runtime::current() })
    }

    /// Streams the requested groups' keys to the node that is saving.
    pub(crate) async fn send_keys(&self, request: &[u8], to: mpsc::Sender<Outcome>) {
        let taken = request.split_first_chunk().and_then(|(id, rest): (&CutId, _)| {
            let (compresses, groups) = rest.split_first()?;
            let stores = decode_groups(groups).into_iter().map(|group| self.node.take_cut(*id, group));
            Some((stores.collect::<Option<Vec<_>>>()?, *compresses == 1))
        });
        let now_ms = self.now_ms();
        let replies = to.clone();
        let runtime = Runtime::current();
        let hold = self.parts.clients.hold_export();
        let reply = move |outcome| {
            // A refusal is sent after the snapshots have been released.
            let holds_snapshots = matches!(outcome, Outcome::Done(_));
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    () = hold.cancelled.wait(), if holds_snapshots => Err(Error::timed_out(ExportHold::CANCELLED)),
                    sent = replies.send(outcome) => sent.map_err(|_| Error::closed()),
                }
            })
        };
        let started = taken.ok_or("it no longer has the cut".to_owned()).and_then(|(stores, compresses)| {
            let send = move || {
                let options = SaveOptions { compresses, ..SaveOptions::default() };
                if let Err(error) = encode(stores, now_ms, options, reply.clone()) {
                    // Ignore the result: the other node may have disconnected.
                    let _ = reply(Outcome::Refused(error.to_string()));
                }
            };
            Env::current().spawn("aikv-save-keys", send).map_err(|error| format!("it cannot start a thread: {error}"))
        });
        if let Some(why) = started.err() {
            let _ = to.send(Outcome::Refused(why)).await;
        }
    }
}

/// Sends a summary of `stores` followed by their keys. Blocks if the receiver falls behind.
fn encode(
    stores: Vec<Arc<dyn Store>>,
    now_ms: u64,
    options: SaveOptions,
    reply: impl Fn(Outcome) -> Result<()> + Clone + Send + 'static,
) -> Result<()> {
    let send = move |keys: KeysReply<'_>| reply(Outcome::Done(keys.encode().into()));
    let snapshots = stores.into_iter().map(|store| DatabaseSnapshot::of(store, now_ms)).collect::<Result<Vec<_>>>()?;
    let KeySummary { keys, expires, expires_fields } = KeySummary::of(&snapshots)?;
    send(KeysReply::Summary(keys, expires, expires_fields))?;
    let send_part = send.clone();
    let send_bytes = move |bytes: &[u8]| -> Result<()> {
        for part in bytes.chunks(PART_BYTES) {
            send_part(KeysReply::Part(part))?;
        }
        Ok(())
    };
    let (last, keys) = encode_keys(&snapshots, options, Box::new(send_bytes.clone()))?;
    send_bytes(&last)?;
    send(KeysReply::End(keys))
}
