//! The [`Aof`] append methods, in blocking, non-blocking, conditional and synchronous variants.
//!
//! Called on any thread. The plain path checks for background errors and back-pressure (loads only), appends to the log
//! (its one lock), and checks whether it has reached the *alarm*, the position or record ID at which to wake the
//! flusher (two loads).

use super::super::manifest::Edit;
use super::super::record::format::{LENGTH_BYTES_MAX, Length, RECORD_BYTES_MAX, RECORDS_MAX};
use super::{Aof, Shared, Ticket};
use crate::aof::knobs;
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, Result};
use crate::log::LogError;
use crate::log::format::FrameKind;
use crate::log::types::{Append, Appended};
use aidb_env::planted;
use std::ops::Range;

impl Aof {
    /// Appends one record, which may be empty. The maximum size is 2 GiB minus 4101 bytes.
    ///
    /// Waits while [`pending_bytes_max`](super::AofConfig::pending_bytes_max) bytes are not durable, or
    /// [`unarchived_segments_max`](super::AofConfig::unarchived_segments_max) segments are not archived.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the record is too large, [`LogError::Backpressure`]
    /// after waiting for [`pressure_timeout`](super::AofConfig::pressure_timeout),
    /// [`Poisoned`](crate::ErrorKind::Poisoned), [`Closed`](crate::ErrorKind::Closed), a write error, or a background
    /// error, which is returned only once. Nothing is appended on error.
    ///
    /// # Durability
    /// The record is durable once the [`FlushStrategy`](super::FlushStrategy) triggers a sync or a wait on the ticket
    /// returns.
    pub fn append(&self, record: &[u8]) -> Result<Ticket> {
        self.append_tagged(0, record)
    }

    /// Appends one record with a caller-defined `tag`, which cursors return.
    ///
    /// # Errors
    /// Same as [`append`](Self::append).
    pub fn append_tagged(&self, tag: u32, record: &[u8]) -> Result<Ticket> {
        self.shared.admit()?;
        let appended = self.shared.append_one(None, tag, record)?;
        self.shared.appended(appended.first_id + 1, &appended);
        Ok(Ticket::new(&self.shared, appended, 1))
    }

    /// Like [`append`](Self::append), but fails instead of waiting under backpressure.
    ///
    /// # Errors
    /// Same as [`append`](Self::append), and [`LogError::WouldBlock`].
    pub fn try_append(&self, record: &[u8]) -> Result<Ticket> {
        self.shared.try_admit()?;
        let appended = self.shared.append_one(None, 0, record)?;
        self.shared.appended(appended.first_id + 1, &appended);
        Ok(Ticket::new(&self.shared, appended, 1))
    }

    /// Appends up to 65,535 records, which are recovered together or not at all.
    ///
    /// # Errors
    /// Same as [`append`](Self::append). Also returns [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the
    /// batch is empty or has too many records.
    pub fn append_batch(&self, records: &[impl AsRef<[u8]>]) -> Result<Ticket> {
        let appended = self.append_records(records)?;
        let count = records.len() as u64;
        self.shared.appended(appended.first_id + count, &appended);
        Ok(Ticket::new(&self.shared, appended, count))
    }

    /// Like [`append_batch`](Self::append_batch), but blocks until the records are durable and returns their IDs.
    ///
    /// # Errors
    /// Same as [`append_batch`](Self::append_batch) and [`Ticket::wait`].
    pub fn append_batch_sync(&self, records: &[impl AsRef<[u8]>]) -> Result<Range<u64>> {
        let appended = self.append_records(records)?;
        self.sync_inline(&appended)?;
        Ok(appended.first_id..appended.first_id + records.len() as u64)
    }

    /// Appends a batch without waking the flusher.
    fn append_records(&self, records: &[impl AsRef<[u8]>]) -> Result<Appended> {
        if records.is_empty() || records.len() > RECORDS_MAX {
            let what = format_args!("batch of {} records: must have 1 to {RECORDS_MAX}", records.len());
            return Err(Error::invalid_argument(what));
        }

        let bytes = records.iter().fold(0usize, |sum, record| sum.saturating_add(record.as_ref().len()));
        if bytes > RECORD_BYTES_MAX {
            return Err(Error::invalid_argument(format_args!(
                "batch of {bytes} bytes exceeds the limit of {BATCH_BYTES_MAX}"
            )));
        }

        let append = |parts: &[&[u8]]| {
            self.shared.admit()?;
            let count = records.len() as u16;
            self.shared.log.append(&Append { kind: FrameKind::Data, count, first_id: None, tag: 0, parts })
        };
        let lengths = records.iter().map(|record| Length::encode(record.as_ref().len()));

        if !knobs::SMALL_RECORD_BYTES.record(bytes >= records.len() * knobs::SMALL_RECORD_BYTES.get()) {
            let mut payload = Vec::with_capacity(bytes + records.len() * LENGTH_BYTES_MAX);
            for (length, record) in lengths.zip(records) {
                payload.extend_from_slice(length.as_slice());
                payload.extend_from_slice(record.as_ref());
            }
            return append(&[&payload]);
        }

        let lengths: Vec<Length> = lengths.collect();
        let parts = lengths.iter().zip(records).flat_map(|(length, record)| [length.as_slice(), record.as_ref()]);
        append(&parts.collect::<Vec<&[u8]>>())
    }

    /// Appends one record and blocks until it is durable. Returns a range that contains only its ID.
    ///
    /// # Errors
    /// Same as [`append`](Self::append) and [`Ticket::wait`].
    pub fn append_sync(&self, record: &[u8]) -> Result<Range<u64>> {
        self.shared.admit()?;
        let appended = self.shared.append_one(None, 0, record)?;
        self.sync_inline(&appended)?;
        Ok(appended.first_id..appended.first_id + 1)
    }

    /// Makes the calling thread's append durable. The thread joins the group commit itself, and the flusher stays
    /// asleep.
    fn sync_inline(&self, appended: &Appended) -> Result<()> {
        self.shared.tell_spare(appended);
        self.shared.log.sync_for(appended.end, self.shared.wait_cause)
    }

    /// Appends one record only if its ID would be `next_id` and no higher `fence` has been seen.
    ///
    /// Use this for writer failover. The new writer passes a higher fencing token, and from then on every call with a
    /// lower token is rejected, even after a crash. The other append methods are not fenced.
    ///
    /// # Errors
    /// [`LogError::Fenced`], [`LogError::NextId`], a manifest error while raising the fence, or any error from
    /// [`append`](Self::append).
    ///
    /// # Durability
    /// A raised fence is made durable before the append, and stays raised even if the append is rejected.
    pub fn append_if(&self, next_id: u64, fence: u64, record: &[u8]) -> Result<Ticket> {
        let shared = &self.shared;
        shared.admit()?;
        // Hold the lock during the append, so that no call succeeds with a fence that was just overtaken.
        let mut highest = shared.fence.lock();
        if fence < *highest {
            return Err(LogError::Fenced { fence, highest: *highest }.into());
        }

        planted!("aof_fence_not_persisted" => *highest = fence);
        if fence > *highest {
            shared.commit(Edit::Fence(fence))?;
            *highest = fence;
        }

        let appended = shared.append_one(Some(next_id), 0, record)?;
        drop(highest);
        shared.appended(next_id + 1, &appended);
        Ok(Ticket::new(shared, appended, 1))
    }
}

impl Shared {
    /// Wakes the flusher and background thread if an append has given them work. `next_id` is the ID after its last
    /// record.
    #[inline]
    fn appended(&self, next_id: u64, appended: &Appended) {
        self.flusher.appended(next_id, appended.end);
        self.tell_spare(appended);
    }

    /// Wakes the background thread if it is dormant or needs to preallocate the next segment.
    #[inline]
    fn tell_spare(&self, appended: &Appended) {
        self.background.wake_if_dormant();
        if self.log.tell_spare(appended.end) {
            self.background.kick();
        }
    }

    #[inline]
    fn append_one(&self, first_id: Option<u64>, tag: u32, record: &[u8]) -> Result<Appended> {
        if record.len() > RECORD_BYTES_MAX {
            let what = format_args!("record of {} bytes exceeds the limit of {RECORD_BYTES_MAX}", record.len());
            return Err(Error::invalid_argument(what));
        }
        let length = Length::encode(record.len());
        let parts = &[length.as_slice(), record];
        self.log.append(&Append { kind: FrameKind::Data, count: 1, first_id, tag, parts })
    }
}
