//! Lets the server store a client's replies atomically with its writes, as a *receipt* that survives a failover.
//!
//! The server defines a receipt's format and lifetime. This layer only adds it to the batch, under
//! [`RECEIPT_KEYS`](crate::command::db::format::RECEIPT_KEYS).

use super::Batch;
use super::changes::Message;
use super::overlay::CommandsRun;

/// Produces the receipt for a blocked client, inside the batch that serves it.
pub trait WaiterReceipt: Send + Sync {
    /// Returns the [reopen count](crate::command::Databases::openings) for the leadership term in which the client
    /// blocked. The client is skipped if the count has changed, because another leader may have served it since.
    fn opening(&self) -> u64;

    /// Returns the receipt's key and value. `reply` is `None` if it is streamed.
    fn complete(&self, reply: Option<&[u8]>) -> (Vec<u8>, Vec<u8>);
}

impl Batch<'_> {
    /// Returns whether a write command has run and the batch has an effect that must not be repeated.
    pub fn needs_receipt(&self) -> bool {
        self.plan.work.ran == CommandsRun::Write && (self.plan.work.changed || !self.plan.messages().is_empty())
    }

    /// Adds a receipt, which is stored even if the batch's changes cancel each other out.
    pub fn put_receipt(&mut self, key: &[u8], value: &[u8]) {
        self.plan.work.writes.put(key, value);
        self.plan.work.changed = true;
    }

    /// Drops the batch's messages, because an earlier leader may have published them.
    pub fn drop_messages(&mut self) {
        self.withhold_messages();
    }

    /// Like [`drop_messages`](Self::drop_messages), but returns them.
    pub fn withhold_messages(&mut self) -> Vec<Message> {
        self.plan.work.output.changes.take_messages()
    }
}
