//! The content of the manifest: [`ManifestState`], and the [`Edit`]s that change it.
//!
//! The state is plain data, modified only by [`ManifestState::apply`]. An illegal edit is an assertion failure if it
//! comes from this process, and corruption if it comes from disk.
//!
//! **Invariants**, each checked by `apply`
//! - Entries that are not [`SegmentStatus::RemoteDeleted`] are numbered without a gap, and each begins at the end of
//!   the one before, in position and in id.
//! - A status only advances: intent, archived, local deleted, remote deleted, forgotten. The oldest segment is the
//!   first to reach each of the last two.
//! - From the status archived on, an entry has the location of its object. Its description of the segment never
//!   changes.
//! - `first_id` and `fence` only grow.
//!
//! **Checked by** `illegal_edits_are_refused`.

use crate::log::Lsn;
use std::collections::BTreeMap;

/// A segment's lifecycle stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum SegmentStatus {
    /// A spare file, which is not a segment. Never in the manifest.
    Free = 0,
    /// Being written. Never in the manifest.
    Active = 1,
    /// Complete and local only. Never in the manifest.
    Sealed = 2,
    /// An upload has started, but its outcome is unknown.
    UploadIntent = 3,
    /// Uploaded and verified. The local file may still exist.
    Archived = 4,
    /// In the archive only.
    LocalDeleted = 5,
    /// Truncated or expired; its object may still exist.
    RemoteDeleted = 6,
}

/// A segment's metadata and archive status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentEntry {
    /// The segment number, starting at 1.
    pub number: u64,
    /// The segment's lifecycle stage.
    pub status: SegmentStatus,
    /// LSN of the first frame.
    pub base_lsn: Lsn,
    /// Where the next segment begins; for the active one, where the log ends.
    pub end_lsn: Lsn,
    /// Expected ID of the first record.
    pub base_id: u64,
    /// One past the last record ID.
    pub next_id: u64,
    /// Lower bound on the first frame's timestamp, in microseconds since 1970.
    pub base_ts: u64,
    /// Time of the last frame; 0 if unknown.
    pub max_ts: u64,
    /// Number of records; 0 if unknown.
    pub records: u64,
    /// Segment size in bytes, including the header.
    pub original_bytes: u64,
    /// CRC-64/NVME of the decrypted segment, or 0 if unknown.
    pub original_crc64: u64,
    /// The archived object's key, or empty if there is none.
    pub archived_key: String,
    /// Size of the archived object in bytes.
    pub archived_bytes: u64,
    /// CRC-64/NVME of the archived object.
    pub archived_crc64: u64,
}

/// The status of an upload attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum AttemptStatus {
    /// The upload is in progress.
    Live = 1,
    /// The upload was abandoned, so its key must be deleted whether or not an object has appeared.
    Abandoned = 2,
    /// The object has been deleted once. A delayed put may still recreate it, so the next open deletes it again.
    Collected = 3,
}

/// One attempt at an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The segment's number.
    pub segment: u64,
    /// When the attempt started, in microseconds since 1970.
    pub since: u64,
    /// The attempt's status.
    pub status: AttemptStatus,
}

/// A single change to the manifest state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Sets the log ID, which never changes. This is the first edit in every snapshot.
    LogId([u8; 16]),
    /// Records before this one are truncated.
    FirstId(u64),
    /// The highest fencing token passed to `append_if`.
    Fence(u64),
    /// Keeps records from `id` on; replaces an existing pin with the same name.
    Pin {
        /// The pin's name.
        name: String,
        /// The oldest record it keeps.
        id: u64,
    },
    /// Removes a pin; a missing pin is not an error.
    Unpin {
        /// The pin's name.
        name: String,
    },
    /// Adds an entry, or advances its status.
    Entry(SegmentEntry),
    /// Removes an entry.
    Forget(u64),
    /// Adds an attempt, or advances its status.
    Attempt {
        /// The object's key.
        key: String,
        /// The attempt.
        attempt: Attempt,
    },
    /// Removes an attempt.
    DropAttempt(String),
}

/// The previous value of whatever an edit changed.
enum Undo {
    LogId([u8; 16]),
    FirstId(u64),
    Fence(u64),
    Pin(String, Option<u64>),
    Entry(u64, Option<SegmentEntry>),
    Attempt(String, Option<Attempt>),
}

/// The whole content of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestState {
    /// The log's identity.
    pub log_id: [u8; 16],
    /// The oldest retained record, or 0 if the log has never been truncated.
    pub first_id: u64,
    /// The highest fencing token.
    pub fence: u64,
    /// The oldest record that each pin keeps.
    pub pins: BTreeMap<String, u64>,
    /// Uploads that are not known to have succeeded, by key.
    pub attempts: BTreeMap<String, Attempt>,
    /// Segments whose upload has started or finished, keyed by segment number.
    pub entries: BTreeMap<u64, SegmentEntry>,
}

impl SegmentEntry {
    /// Returns the name of the segment's file in the log's directory.
    pub fn file_name(&self) -> String {
        crate::log::names::segment_name(self.number)
    }

    /// Returns true if both entries describe the same segment.
    pub fn is_same_segment(&self, other: &SegmentEntry) -> bool {
        let extent = |entry: &SegmentEntry| (entry.number, entry.base_lsn, entry.end_lsn, entry.base_id, entry.next_id);
        extent(self) == extent(other)
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.status < SegmentStatus::UploadIntent || self.number == 0 {
            return Err("an entry refers to a segment that was never uploaded");
        }
        if self.base_lsn > self.end_lsn || self.base_id > self.next_id {
            return Err("an entry's segment ends before it begins");
        }
        let has_object = !self.archived_key.is_empty() && self.archived_bytes > 0;
        if matches!(self.status, SegmentStatus::Archived | SegmentStatus::LocalDeleted) && !has_object {
            return Err("an archived entry has no object");
        }
        Ok(())
    }
}

impl ManifestState {
    /// Returns the entries of segments that are still readable, oldest first.
    pub fn kept(&self) -> impl DoubleEndedIterator<Item = &SegmentEntry> {
        self.entries.values().filter(|entry| entry.status != SegmentStatus::RemoteDeleted)
    }

    /// Returns the edits that build this state from an empty one.
    pub fn edits(&self) -> Vec<Edit> {
        let mut edits = vec![Edit::LogId(self.log_id), Edit::FirstId(self.first_id), Edit::Fence(self.fence)];
        edits.extend(self.pins.iter().map(|(name, id)| Edit::Pin { name: name.clone(), id: *id }));
        edits.extend(self.entries.values().cloned().map(Edit::Entry));
        let attempts = self.attempts.iter();
        edits.extend(attempts.map(|(key, attempt)| Edit::Attempt { key: key.clone(), attempt: *attempt }));
        edits
    }

    /// Applies `edit` to the state.
    ///
    /// # Errors
    /// Returns the reason if the edit is invalid, leaving the state unchanged.
    pub fn apply(&mut self, edit: &Edit) -> Result<(), &'static str> {
        self.apply_with_undo(edit).map(drop)
    }

    /// Checks that `edits` can be applied in this order. The state is unchanged afterwards.
    ///
    /// # Errors
    /// The illegal edit, and the reason.
    pub fn check<'e>(&mut self, edits: &'e [Edit]) -> Result<(), (&'e Edit, &'static str)> {
        let mut undo_log = Vec::with_capacity(edits.len());
        let mut checked = Ok(());
        for edit in edits {
            match self.apply_with_undo(edit) {
                Ok(undo) => undo_log.push(undo),
                Err(what) => {
                    checked = Err((edit, what));
                    break;
                }
            }
        }

        for undo in undo_log.into_iter().rev() {
            self.undo(undo);
        }
        checked
    }

    fn undo(&mut self, undo: Undo) {
        fn restore<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, previous: Option<V>) {
            match previous {
                Some(previous) => map.insert(key, previous),
                None => map.remove(&key),
            };
        }

        match undo {
            Undo::LogId(log_id) => self.log_id = log_id,
            Undo::FirstId(id) => self.first_id = id,
            Undo::Fence(fence) => self.fence = fence,
            Undo::Pin(name, previous) => restore(&mut self.pins, name, previous),
            Undo::Entry(number, previous) => restore(&mut self.entries, number, previous),
            Undo::Attempt(key, previous) => restore(&mut self.attempts, key, previous),
        }
    }

    /// Like [`apply`](Self::apply), but returns what is needed to undo the edit.
    fn apply_with_undo(&mut self, edit: &Edit) -> Result<Undo, &'static str> {
        Ok(match edit {
            Edit::LogId(log_id) if self.log_id == [0; 16] || self.log_id == *log_id => {
                Undo::LogId(std::mem::replace(&mut self.log_id, *log_id))
            }
            Edit::LogId(_) => return Err("the log's id changes"),
            Edit::FirstId(id) if *id >= self.first_id => Undo::FirstId(std::mem::replace(&mut self.first_id, *id)),
            Edit::FirstId(_) => return Err("the first id decreases"),
            Edit::Fence(fence) if *fence >= self.fence => Undo::Fence(std::mem::replace(&mut self.fence, *fence)),
            Edit::Fence(_) => return Err("the fence decreases"),
            Edit::Pin { name, id } => Undo::Pin(name.clone(), self.pins.insert(name.clone(), *id)),
            Edit::Unpin { name } => Undo::Pin(name.clone(), self.pins.remove(name)),
            Edit::Entry(entry) => {
                self.check_entry(entry)?;
                Undo::Entry(entry.number, self.entries.insert(entry.number, entry.clone()))
            }
            Edit::Forget(number) => {
                let oldest = self.entries.first_key_value().filter(|(first, _)| *first == number);
                let Some((_, entry)) = oldest else { return Err("an entry that is not the oldest is forgotten") };
                if matches!(entry.status, SegmentStatus::Archived | SegmentStatus::LocalDeleted) {
                    return Err("an archived segment is forgotten before it was deleted");
                }
                Undo::Entry(*number, self.entries.remove(number))
            }
            Edit::Attempt { key, attempt } => {
                let previous = self.attempts.get(key);
                let advances =
                    |previous: &Attempt| previous.segment == attempt.segment && previous.status <= attempt.status;
                if key.is_empty() || !previous.is_none_or(advances) {
                    return Err("an upload attempt is invalid or reverts to an earlier status");
                }
                Undo::Attempt(key.clone(), self.attempts.insert(key.clone(), *attempt))
            }
            Edit::DropAttempt(key) => {
                let previous = self.attempts.remove(key).ok_or("an unknown upload attempt is dropped")?;
                Undo::Attempt(key.clone(), Some(previous))
            }
        })
    }

    fn check_entry(&self, entry: &SegmentEntry) -> Result<(), &'static str> {
        entry.check()?;
        let is_older = |kept: &SegmentEntry| kept.number < entry.number;
        if entry.status == SegmentStatus::RemoteDeleted && self.kept().next().is_some_and(is_older) {
            return Err("an entry is deleted before an older one");
        }

        if let Some(previous) = self.entries.get(&entry.number) {
            let is_retry = entry.status == SegmentStatus::UploadIntent && previous.status == entry.status;
            return match previous.is_same_segment(entry) && (is_retry || previous.status < entry.status) {
                true => Ok(()),
                false => Err("an entry reverts to an earlier status"),
            };
        }

        match self.kept().next_back() {
            Some(last) if last.number + 1 != entry.number => Err("entries leave a gap"),
            Some(last) if (last.end_lsn, last.next_id) != (entry.base_lsn, entry.base_id) => {
                Err("an entry does not begin where the previous one ends")
            }
            None if self.entries.last_key_value().is_some_and(|(last, _)| *last > entry.number) => {
                Err("an entry is out of order")
            }
            _ => Ok(()),
        }
    }
}
