//! [`Attachments`]: the leader's table of resumable connections, and the receipts that they have in the store.
//!
//! An *attachment* links the client's node (the *entry node*) to one session on the leader. A *receipt* holds replies
//! that were stored with a write, for replay after a failover.
//!
//! **Invariant:** a connection has at most one [`Attachment`] on a node, and only its holders can write for that
//! connection. A broken link can lead back to the same leader, so a later attachment tells the earlier one to stop and
//! waits until it is dropped. A blocked request holds it too, until the batch that serves it has ended. **Tripped by**
//! `resume_unfenced`.
//!
//! **Invariant:** receipts are deleted only when their connection can never be resumed, so a missing receipt proves
//! that nothing was written. **Tripped by** `resume_receipts_expire`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};

use super::format::{ConnectionId, KILLED_PART};
use aidb_consensus::runtime::tasks::Changes;
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::db::format::RECEIPT_KEYS;
use aidb_redis::command::store::Store;

/// A deletion batch takes no further connection beyond this size.
const DELETION_BYTES_MAX: usize = 4 << 20;

/// What the leader knows about a connection.
#[derive(Default)]
struct ConnectionRecord {
    /// The highest attachment number so far.
    latest: AtomicU64,
    is_attached: AtomicBool,
    /// Signals changes to the two fields above.
    changes: Changes,
    /// The ID under which its session is registered.
    client_id: AtomicU64,
    /// The highest part number that a receipt may have.
    last_part: AtomicU16,
    /// Whether the leader has closed it, although the entry node may not know that yet.
    is_killed: AtomicBool,
    /// Whether the entry node will never resume it.
    is_gone: AtomicBool,
}

/// The connections that are attached to this node or have receipts.
#[derive(Default)]
pub(crate) struct Attachments(Mutex<BTreeMap<ConnectionId, Arc<ConnectionRecord>>>);

impl Attachments {
    /// Announces an attachment. From now on the connection's receipts are kept until the result is dropped.
    pub(crate) fn announce(&self, id: ConnectionId, number: u64) -> PendingAttachment {
        PendingAttachment { id, number, record: self.0.lock().entry(id).or_default().clone() }
    }

    /// Keeps these clients from resuming on this node, and returns the writes that do so on later leaders.
    pub(crate) fn kill(&self, client_ids: &BTreeSet<u64>) -> WriteBatch {
        let mut writes = WriteBatch::new();
        for (id, record) in self.0.lock().iter() {
            if client_ids.contains(&record.client_id.load(SeqCst)) {
                record.is_killed.store(true, SeqCst);
                writes.put(id.receipt_key(KILLED_PART), b"");
            }
        }
        writes
    }

    /// Adds the connections for which earlier leaders have stored receipts.
    pub(crate) fn load(&self, store: &dyn Store) -> Result<()> {
        let mut walk = store.walk(RECEIPT_KEYS.0, RECEIPT_KEYS.1, false)?;
        while let Some(key) = walk.key() {
            if let Some((id, part)) = ConnectionId::from_receipt_key(key) {
                let mut records = self.0.lock();
                let record = records.entry(id).or_default();
                record.last_part.fetch_max(part, SeqCst);
                record.is_killed.fetch_or(part == KILLED_PART, SeqCst);
            }
            walk.next()?;
        }
        Ok(())
    }

    /// Records that connections will never be resumed.
    pub(crate) fn note_gone(&self, ids: &[ConnectionId]) {
        let records = self.0.lock();
        for record in ids.iter().filter_map(|id| records.get(id)) {
            record.is_gone.store(true, SeqCst);
        }
    }

    /// Removes the connections that are gone, and returns the deletions of their receipts. Also returns the other
    /// unattached connections that have receipts, in order.
    pub(crate) fn sweep(&self) -> (WriteBatch, Vec<ConnectionId>) {
        let mut deletions = WriteBatch::new();
        let mut unattached = Vec::new();
        self.0.lock().retain(|id, record| {
            if Arc::strong_count(record) > 1 || deletions.bytes() >= DELETION_BYTES_MAX {
                return true;
            }
            let first_part = if record.is_killed.load(SeqCst) { KILLED_PART } else { KILLED_PART + 1 };
            let parts = first_part..=record.last_part.load(SeqCst);
            let is_gone = record.is_gone.load(SeqCst);
            planted!("resume_receipts_expire" => let is_gone = true);
            if !is_gone && !parts.is_empty() {
                unattached.push(*id);
                return true;
            }

            for part in parts {
                deletions.delete(id.receipt_key(part));
            }
            false
        });
        (deletions, unattached)
    }

    /// Forgets all unattached connections, because another node is now responsible for their receipts.
    pub(crate) fn forget_unattached(&self) {
        self.0.lock().retain(|_, record| Arc::strong_count(record) > 1);
    }
}

/// An attachment that has not stopped its predecessor yet.
pub(crate) struct PendingAttachment {
    id: ConnectionId,
    number: u64,
    record: Arc<ConnectionRecord>,
}

impl PendingAttachment {
    /// Waits until no earlier attachment can write. Returns `None` if there is a later one.
    pub(crate) async fn fence(self, opening: u64) -> Option<Arc<Attachment>> {
        let PendingAttachment { id, number, record } = self;
        let attach = |record| Arc::new(Attachment { id, number, opening, record, acknowledged: AtomicU64::new(0) });
        planted!("resume_unfenced" => return Some(attach(record)));
        record.latest.fetch_max(number, SeqCst);
        record.changes.notify();

        let mut is_superseded = false;
        let is_decided = || {
            is_superseded = record.latest.load(SeqCst) > number;
            is_superseded || !record.is_attached.swap(true, SeqCst)
        };
        record.changes.until(is_decided).await;
        (!is_superseded).then(|| attach(record))
    }
}

/// The exclusive right to execute a connection's requests on this node.
pub(crate) struct Attachment {
    pub(crate) id: ConnectionId,
    pub(crate) number: u64,
    /// How often the databases had been reopened when it began, which identifies its term under a batch's locks.
    pub(crate) opening: u64,
    record: Arc<ConnectionRecord>,
    acknowledged: AtomicU64,
}

impl Attachment {
    /// Returns the input offset up to which the entry node is known to have the replies.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(SeqCst)
    }

    pub(crate) fn acknowledge(&self, offset: u64) {
        self.acknowledged.store(offset, SeqCst);
    }

    /// Completes when the connection has a later attachment.
    pub(crate) async fn superseded(&self) {
        self.record.changes.until(|| self.record.latest.load(SeqCst) > self.number).await;
    }

    pub(crate) fn set_client_id(&self, client_id: u64) {
        self.record.client_id.store(client_id, SeqCst);
    }

    /// Keeps the connection from resuming on this node.
    pub(crate) fn kill(&self) {
        self.record.is_killed.store(true, SeqCst);
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.record.is_killed.load(SeqCst)
    }

    /// Returns the key for a receipt that is about to be written, and remembers to delete it.
    pub(super) fn claim_key(&self, part: u16) -> Vec<u8> {
        self.record.last_part.fetch_max(part, SeqCst);
        self.id.receipt_key(part)
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.record.is_attached.store(false, SeqCst);
        self.record.changes.notify();
    }
}
