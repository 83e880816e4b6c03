//! [`Ctx`] methods that read, write and delete key records.
//!
//! A lookup checks the batch's [changed records](super::changed_records) before the store. An expired key reads as
//! missing, and its deletion is added to the batch.
//!
//! **Invariants**
//! - Each access begins with [`Ctx::key`], which asserts the lock of the key, or takes it. A write asserts that the
//!   lock is exclusive.
//! - A batch that deletes a record or changes its collection id also deletes the old elements.
//!
//! **Tripped by** `cmd_expired_keeps_elements`. **Checked by** `readers_share_a_key_until_one_has_to_remove_it`.

use super::changed_records::{Key, KeyState};
use super::changes::Class;
use super::corrupt_record::remove_corrupt_record;
use super::ctx::Ctx;
use super::overlay::Memo;
use super::payload::RecordPayload;
use crate::command::Failure;
use crate::command::db::damaged;
use crate::command::model::format::{self, Header, Kind, USER_KEY_BYTES_MAX};
use aidb_engine::base::Error;
use aidb_engine::base::hash::scatter;
use aidb_engine::lsm::Value;
use aidb_engine::lsm::corruption::is_corrupt_blob;
use aidb_env::planted;

/// The type of a replaced record, and the id and size of its elements.
type OldElements = (Kind, (u64, u64));

/// Maximum payload that stays inline when a key first gets an expiry. Most such keys never change again, and an inline
/// payload takes only one read.
const FIRST_EXPIRY_BYTES_MAX: usize = 8 << 10;

/// The record of a key.
pub struct Object<'o> {
    bytes: Bytes<'o>,
    header: Header,
}

enum Bytes<'o> {
    Batch(&'o [u8]),
    Store(Value),
}

impl Object<'_> {
    /// Returns the header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the data after the header.
    pub fn payload(&self) -> &[u8] {
        let record = match &self.bytes {
            Bytes::Batch(bytes) => bytes,
            Bytes::Store(value) => &value[..],
        };
        &record[self.header.payload_at..]
    }

    /// Returns whether the record came from the store. If not, the batch has changed it and will write it anyway.
    pub(in crate::command) fn is_stored(&self) -> bool {
        matches!(self.bytes, Bytes::Store(_))
    }

    /// Takes the data after the header.
    #[inline]
    pub(in crate::command) fn into_payload(self) -> RecordPayload {
        let mut payload = match self.bytes {
            Bytes::Batch(record) => RecordPayload::copy_of(record),
            Bytes::Store(record) => RecordPayload::from(record),
        };
        payload.skip(self.header.payload_at);
        payload
    }
}

#[inline(always)]
fn header_of(record: &[u8]) -> Result<Header, Error> {
    Header::decode(record).ok_or_else(|| damaged("unknown kind of record"))
}

impl Ctx<'_> {
    /// Reads a key.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Object<'_>>, Failure> {
        self.look_up(key, self.reading)
    }

    /// Reads a key. If `counts` is set, the lookup counts as a keyspace hit or miss.
    #[inline(never)]
    fn look_up(&mut self, key: &[u8], counts: bool) -> Result<Option<Object<'_>>, Failure> {
        let key = self.key(key)?;
        if let Some(at) = self.find(&key) {
            if let Some(&header) = self.work.records.entries[at].header() {
                if !self.has_expired(&header) {
                    self.work.output.tally.hits += u64::from(counts);
                    let KeyState::Present { record, .. } = &self.work.records.entries[at].now else {
                        unreachable!("a changed key with a header has a record")
                    };
                    return Ok(Some(Object { bytes: Bytes::Batch(record), header }));
                }
                self.expiry().expire(&key)?;
            }
        } else if let Some(value) = self.load(&key)? {
            let header = header_of(&value)?;
            self.work.memo.seen = Some(Some(header));
            if !self.has_expired(&header) {
                self.work.output.tally.hits += u64::from(counts);
                return Ok(Some(Object { bytes: Bytes::Store(value), header }));
            }
            self.expiry().expire(&key)?;
        } else {
            self.work.memo.seen = Some(None);
        }

        if counts {
            self.count_miss(key.bytes);
        }
        Ok(None)
    }

    #[inline]
    fn count_miss(&mut self, key: &[u8]) {
        self.work.output.tally.misses += 1;
        // `OBJECT` does not emit `keymiss` events.
        if self.work.output.changes.all && !self.command.starts_with("object|") {
            self.announce(key, Class::Missed, "keymiss");
        }
    }

    /// Reads a key for the client. It counts as a hit or a miss even if the command writes.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn read(&mut self, key: &[u8]) -> Result<Option<Object<'_>>, Failure> {
        self.look_up(key, true)
    }

    /// Reads a key's header.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn header(&mut self, key: &[u8]) -> Result<Option<Header>, Failure> {
        Ok(self.get(key)?.map(|object| object.header))
    }

    /// Takes the header and payload of a collection's record, to change them. Returns `None` if there is no such key.
    ///
    /// # Errors
    /// The key has another type, or the store fails.
    pub fn collection(&mut self, key: &[u8], kind: Kind) -> Result<Option<(Header, Vec<u8>)>, Failure> {
        let Some(object) = self.get(key)? else { return Ok(None) };
        if object.header.kind != kind {
            return Err(Failure::WRONG_TYPE);
        }
        Ok(Some((object.header, object.payload().to_vec())))
    }

    /// States that a key does not exist, so that the next write to it needs no lookup.
    ///
    /// # Errors
    /// The key is locked.
    pub(in crate::command) fn expect_absent(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.key(key)?;
        self.work.memo.seen = Some(None);
        Ok(())
    }

    /// Sets a key to a record: header, then the payload in parts. If it replaces a value, that value's elements are
    /// deleted. A long string is split into elements, so that records stay small.
    ///
    /// # Errors
    /// Fails on a storage error, or if the key is too long.
    #[inline]
    pub fn put(&mut self, key: &[u8], header: Header, payload: &[&[u8]]) -> Result<(), Failure> {
        (self.shared.upkeep(header.kind).put)(self, key, header, payload)
    }

    /// Sets a key to a record of any length.
    #[inline(never)]
    pub(in crate::command) fn put_record(
        &mut self,
        key: &[u8],
        header: Header,
        payload: &[&[u8]],
    ) -> Result<(), Failure> {
        if key.len() > USER_KEY_BYTES_MAX {
            return Err(Failure::Message(format!("ERR key is longer than {USER_KEY_BYTES_MAX} bytes")));
        }

        let header = header.with_payload_offset();
        let payload_bytes: usize = payload.iter().map(|part| part.len()).sum();
        let mut record = self.work.records.buffer();
        record.reserve(header.payload_at + payload_bytes);
        header.encode(&mut record);
        for part in payload {
            record.extend_from_slice(part);
        }

        let key = self.key(key)?;
        self.stage(&key, KeyState::Present { record, header })
    }

    /// Like [`put_record`](Self::put_record), with `front` followed by `rest` as the payload. Reuses the buffer in
    /// `rest` if possible.
    pub(in crate::command) fn put_changed_record(
        &mut self,
        key: &[u8],
        header: Header,
        front: &[u8],
        mut rest: RecordPayload,
    ) -> Result<(), Failure> {
        let header = header.with_payload_offset();
        let Some(mut record) = rest.take_with_front(header.payload_at + front.len()) else {
            return self.put_record(key, header, &[front, &rest]);
        };

        // The key had a record, so it is not too long.
        self.work.raw.clear();
        header.encode(&mut self.work.raw);
        self.work.raw.extend_from_slice(front);
        record[..self.work.raw.len()].copy_from_slice(&self.work.raw);

        let key = self.key(key)?;
        self.stage(&key, KeyState::Present { record, header })
    }

    /// Changes the expiry of a key.
    ///
    /// # Errors
    /// Fails on a storage error.
    ///
    /// # Panics
    /// The key is absent.
    pub fn set_expiry(&mut self, key: &[u8], expiry: Option<u64>) -> Result<(), Failure> {
        let (header, payload, is_expensive) = self.record(key)?;
        let may_change_again = header.expiry.is_some() || payload.len() > FIRST_EXPIRY_BYTES_MAX;
        let may_split =
            is_expensive && may_change_again && (expiry.is_some() || self.tuning().is_worth_detaching(payload.len()));
        self.rewrite_record(key, Header { expiry, ..header }, &payload, may_split)
    }

    /// Removes a key with all its elements. Returns whether it existed.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn remove(&mut self, key: &[u8]) -> Result<bool, Failure> {
        // This lookup is neither a hit nor a miss.
        let reading = std::mem::replace(&mut self.reading, false);
        let found = self.get(key).map(|object| object.is_some());
        self.reading = reading;

        let exists = match found {
            Err(Failure::Store(error)) if is_corrupt_blob(&error) => return remove_corrupt_record(self, key),
            found => found?,
        };
        if exists {
            let key = self.key(key)?;
            self.stage(&key, KeyState::Absent)?;
        }
        Ok(exists)
    }

    /// Like [`remove`](Self::remove), but also records a `del` event if the key existed.
    #[inline]
    pub(in crate::command) fn delete(&mut self, key: &[u8]) -> Result<bool, Failure> {
        let existed = self.remove(key)?;
        if existed {
            self.notify(key, Class::Generic, "del");
        }
        Ok(existed)
    }

    /// Removes a key whose elements the caller has already deleted.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn remove_record(&mut self, key: &[u8]) -> Result<(), Failure> {
        let key = self.key(key)?;
        self.stage_record(&key, KeyState::Absent)?;
        Ok(())
    }

    /// Returns the header that a key had in the store, if the batch has changed or removed that key since.
    pub(in crate::command::db) fn header_before_batch(&mut self, key: &[u8]) -> Option<Header> {
        let key = self.key(key).ok()?;
        self.work.records.entries[self.find(&key)?].before
    }

    // --- internals ---------------------------------------------------------------------------------------------------

    /// Returns a key with its hash, which is cached for the key used last.
    #[inline(always)]
    pub(in crate::command::db) fn key<'a>(&mut self, bytes: &'a [u8]) -> Result<Key<'a>, Failure> {
        let is_known = self.work.memo.address == bytes.as_ptr() as usize && self.work.memo.len == bytes.len();

        // A name that the command has built may reuse the address of an earlier one, so hash it again.
        if !is_known || self.reaches {
            self.work.memo = match self.work.locks.planned.find(bytes) {
                // Planned keys are already locked.
                Some(key) if self.slots.contains(&format::slot_of_position(key.position)) => {
                    Memo::of(&key, self.epoch, true)
                }
                _ => Memo::of(&self.unplanned_key(bytes)?, self.epoch, false),
            };
        }

        let memo = &mut self.work.memo;
        if memo.epoch != self.epoch {
            memo.epoch = self.epoch;
            memo.seen = None;
        }
        Ok(Key { bytes, hash: memo.hash, position: memo.position })
    }

    /// Hashes a key, checks its slot, and locks it unless the batch already holds it.
    #[inline(never)]
    fn unplanned_key<'a>(&mut self, bytes: &'a [u8]) -> Result<Key<'a>, Failure> {
        // The memo survives an error here, but its key may no longer be the most recent match.
        self.work.memo.is_planned = false;
        let key = Key::of(bytes);
        if !self.slots.contains(&format::slot_of_position(key.position)) {
            return Err(Failure::CROSS_SLOT);
        }

        if let Some(locks) = &mut self.locks
            && !locks.holds(key.hash)
        {
            assert!(self.reaches, "{} accessed a key that is not in the plan", self.command);
            if !locks.reach(key.hash, &mut self.work.locks.lacked) {
                return Err(Failure::Unlocked);
            }
        }
        Ok(key)
    }

    /// Finds the entry of a key, if the batch has changed it.
    #[inline(always)]
    fn find(&self, key: &Key<'_>) -> Option<usize> {
        let at = self.work.records.find(self.epoch, key)?;
        let is_changed = !matches!(self.work.records.entries[at].now, KeyState::Unchanged);
        is_changed.then_some(at)
    }

    #[inline]
    pub(super) fn has_expired(&self, header: &Header) -> bool {
        planted!("cmd_expired_written_to" => if !self.reading { return false });
        header.expired(self.now_ms)
    }

    /// Reads the record of the [key](Self::key) used last from the store.
    #[inline(always)]
    fn load(&mut self, key: &Key<'_>) -> Result<Option<Value>, Error> {
        let is_known_absent = matches!(self.work.memo.seen, Some(None));
        if key.bytes.len() > USER_KEY_BYTES_MAX || is_known_absent {
            return Ok(None);
        }

        if !self.no_touch
            && let Some(uses) = self.shared.last_uses()
        {
            uses.note(key.hash, self.now_ms, self.seed);
        }

        let raw = if self.work.memo.is_planned {
            self.work.locks.planned.record_key(self.epoch)
        } else {
            self.work.raw.clear();
            format::put_record_key(&mut self.work.raw, self.epoch, key.position, key.bytes);
            &self.work.raw
        };
        debug_assert_eq!(format::parse_record_key(raw), Some((key.position, key.bytes)));
        match &self.uses {
            Some(uses) if !self.no_touch => {
                let chance = self.seed ^ key.hash;
                self.store.get_touched(raw, &move |touch| uses.again(touch, scatter(chance)))
            }
            _ => self.store.get(raw),
        }
    }

    /// Returns an existing key's record, and whether it is expensive to rewrite and not yet modified by the batch.
    pub(super) fn record(&mut self, key: &[u8]) -> Result<(Header, RecordPayload, bool), Failure> {
        let object = self.get(key)?.expect("the caller checked that the key exists");
        let header = object.header;
        let is_stored = object.is_stored();
        let payload = object.into_payload();

        let is_expensive = is_stored && header.split.is_none() && self.tuning().is_expensive_to_rewrite(payload.len());
        Ok((header, payload, is_expensive))
    }

    /// Rewrites a payload under a new header or name. If `may_split` is set, the type may move it out of the record.
    pub(super) fn rewrite_record(
        &mut self,
        key: &[u8],
        header: Header,
        payload: &[u8],
        may_split: bool,
    ) -> Result<(), Failure> {
        if may_split {
            (self.shared.upkeep(header.kind).put_apart)(self, key, header, payload.to_vec())
        } else {
            self.put(key, header, &[payload])
        }
    }

    /// Returns the entry of a key, and creates it if the batch has none.
    #[inline(always)]
    pub(super) fn entry(&mut self, key: &Key<'_>) -> Result<usize, Failure> {
        if let Some(at) = self.work.records.find(self.epoch, key) {
            return Ok(at);
        }

        let before = match self.work.memo.seen {
            Some(seen) => seen,
            None => match self.load(key) {
                Ok(Some(ref record)) => Some(header_of(record)?),
                Ok(None) => None,
                Err(error) => return Err(error.into()),
            },
        };
        Ok(self.work.records.insert(self.epoch, key, before))
    }

    /// Changes a key in the batch. Elements of the old record that the new one does not have are deleted.
    #[inline(never)]
    pub(super) fn stage(&mut self, key: &Key<'_>, now: KeyState) -> Result<(), Failure> {
        let kept_id = match &now {
            KeyState::Present { header, .. } => header.split.map(|(id, _)| id),
            _ => None,
        };
        let Some((kind, (id, size))) = self.stage_record(key, now)? else { return Ok(()) };
        if kept_id == Some(id) {
            return Ok(());
        }
        (self.shared.upkeep(kind).delete_elements)(self, id, size)
    }

    /// Stages a record change without touching its elements, and returns their type, id and size if there were any.
    #[inline(always)]
    fn stage_record(&mut self, key: &Key<'_>, now: KeyState) -> Result<Option<OldElements>, Failure> {
        self.assert_unshared();
        let at = self.entry(key)?;
        let mut old = self.work.records.entries[at].header();
        if old.is_some_and(|old| self.has_expired(old)) {
            self.expiry().expire(key)?;
            old = None;
        }

        let changes = &mut self.work.output.changes;
        if changes.all {
            let is_new = (old.is_none() || changes.replaces) && matches!(now, KeyState::Present { .. });
            if is_new {
                changes.note_new(self.db, key.bytes);
            }
        }

        let elements = old.and_then(|old| Some((old.kind, old.split?)));
        self.work.set(at, now);
        Ok(elements)
    }
}
