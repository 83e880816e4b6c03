//! [`Ctx`]: the access of a running command to the keys of one database.
//!
//! [`Batch::execute`](crate::command::db::Batch::execute) creates one for each command. Through it, commands read and write user keys and the elements
//! of collections. They never see counters, epochs or the index of expiry times. Reads see the changes of the batch. An expired key is
//! absent, and its removal joins the batch.
//!
//! **A collection** is a record. Small collections lie whole in it; large ones have elements in the store under an id
//! ([`format`](crate::command::model::format)). The module of the type takes the record with [`collection`](Ctx::collection). It changes elements
//! with [`element`](Ctx::element), [`put_element`](Ctx::put_element) and similar methods, and writes the record back.
//!
//! **Invariants:** a key is accessed only under its lock (asserted). If the record of elements is deleted or gets another id, the same
//! batch deletes those elements.

use super::changed_records::{Key, KeyState};
use super::changes::Class;
use super::elements::Merged;
use super::overlay::{BatchOverlay, Memo, Refusal};
use super::payload::RecordPayload;
use super::rights::Rights;
use crate::base::Result;
use crate::base::hash::scatter;
use crate::command::Failure;
use crate::command::db::locks::locking::Reach;
use crate::command::db::upkeep::collection_cache::Companion;
use crate::command::db::upkeep::last_use::LastUses;
use crate::command::db::{Context, State, Upkeep, damaged};
use crate::command::model::eviction::Uses;
use crate::command::model::format::{self, Header, Kind, USER_KEY_BYTES_MAX, Zone};
use crate::command::model::limits::{Limit, Limits};
use crate::command::model::module_settings::ModuleSettings;
use crate::command::model::slot::SLOTS;
use crate::command::store::Readers;
use crate::command::store::{Edit, ElementTrees, Store};
use crate::lsm::Value;
use crate::planted;
use std::any::Any;
use std::ops::Range;

/// Up to this many elements are deleted one by one; more are deleted as a range.
const SINGLE_DELETES_MAX: u64 = 64;
/// On disk, a small change does not rewrite a longer payload again and again.
const REWRITTEN_BYTES_MAX: u64 = 1024;
/// A payload up to this length stays in its record when it gets its first expiry. Most such keys never change again, and need one read.
const FIRST_EXPIRY_BYTES_MAX: usize = 8 << 10;
/// One call of a scan passes so many tombstones for each entry of its `COUNT`.
const TOMBSTONES_EACH: usize = 32;

/// Services that batches share, besides the store.
pub(in crate::command::db) trait BatchServices: Sync {
    /// Returns a new number for a collection.
    fn new_number(&self) -> Result<u64>;
    /// Takes the companion of a collection. The caller holds the key's lock.
    fn take_companion(&self, id: u64) -> Option<Box<dyn Companion>>;
    /// Returns the data attached by the layer above.
    fn attached(&self) -> Option<&(dyn Any + Send + Sync)>;
    /// Returns the limits for small collections.
    fn limits(&self) -> &Limits;
    /// Returns the settings for data of Redis modules. A reader of a snapshot needs none of them.
    fn module_settings(&self) -> &ModuleSettings {
        static USUAL: ModuleSettings = ModuleSettings::new();
        &USUAL
    }
    /// Returns the table of last uses, if the store does not keep them.
    fn last_uses(&self) -> Option<&LastUses>;
    /// Returns the functions of a type. A reader of a snapshot needs none of them.
    fn upkeep(&self, _kind: Kind) -> &'static Upkeep {
        &Upkeep::PLAIN
    }
    /// Returns the programs that have to read new data.
    fn readers(&self) -> Readers {
        Readers::default()
    }
    /// Returns the space for further data.
    fn free_bytes(&self) -> u64 {
        u64::MAX
    }
    /// Returns whether a large copy is written ahead of its batch.
    fn copies_in_parts(&self) -> bool {
        false
    }
    /// Returns whether expired keys stay in the store at this time.
    fn is_expiry_paused(&self, _now_ms: u64) -> bool {
        false
    }
    /// Records that the store may have the mark of a copy.
    fn note_copy_mark(&self) {}
}

/// The access of one command to one database.
pub struct Ctx<'c> {
    pub(in crate::command::db) store: &'c dyn Store,
    /// The trees of the store, if elements are changed [in place](super::in_place).
    pub(in crate::command::db) trees: Option<ElementTrees<'c>>,
    pub(in crate::command::db) shared: &'c dyn BatchServices,
    pub(in crate::command::db) state: &'c State,
    pub(in crate::command::db) work: &'c mut BatchOverlay,
    /// The locks of the batch; `None` if no other thread sees the data.
    pub(in crate::command::db) locks: Option<&'c mut dyn Reach>,
    pub(in crate::command::db) exclusive: bool,
    /// Whether other batches may read the keys of the command meanwhile.
    pub(in crate::command::db) shares: bool,
    pub(in crate::command::db) reading: bool,
    /// Whether the command may access keys that it does not name; see [`Failure::Unlocked`].
    pub(in crate::command::db) reaches: bool,
    /// The hash slots that belong to these databases.
    pub(in crate::command::db) slots: Range<u16>,
    /// Updates a key's touch when it is used; and whether the command leaves touches alone.
    pub(in crate::command::db) uses: Option<Uses>,
    pub(in crate::command::db) no_touch: bool,
    /// Whether a script called the running command.
    pub(in crate::command::db) is_called: bool,
    /// Whether the command runs again for a blocked client.
    pub(in crate::command::db) is_served: bool,
    /// Whether the memory limit was exceeded when the command began. It applies to the commands that this one calls.
    pub(in crate::command::db) is_full: bool,
    /// The rights of the client, if they may be limited.
    pub(in crate::command::db) rights: Option<&'c dyn Rights>,
    /// The name of the running command, for error texts.
    pub command: &'static str,
    /// The time of the command, in milliseconds since 1970.
    pub now_ms: u64,
    /// The microseconds beyond `now_ms`.
    pub(in crate::command::db) micros: u16,
    pub(in crate::command::db) seed: u64,
    pub(in crate::command::db) db: usize,
    pub(in crate::command::db) epoch: u32,
}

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

    /// Returns false if the batch has changed the record, and so writes it in any case.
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

impl<'c> Ctx<'c> {
    /// Creates the context for database `db` of data that no other thread sees.
    #[inline]
    pub(in crate::command::db) fn unlocked(
        store: &'c dyn Store,
        shared: &'c dyn BatchServices,
        state: &'c State,
        work: &'c mut BatchOverlay,
        context: Context,
        db: usize,
    ) -> Ctx<'c> {
        Ctx {
            epoch: epoch_of(state, work, db),
            store,
            trees: None,
            shared,
            state,
            work,
            locks: None,
            exclusive: false,
            shares: false,
            reading: false,
            reaches: false,
            slots: 0..SLOTS,
            uses: None,
            no_touch: true,
            is_called: false,
            is_served: false,
            is_full: false,
            rights: None,
            command: "",
            now_ms: context.now_ms,
            micros: 0,
            seed: context.seed,
            db,
        }
    }

    /// Returns the time of the command, in microseconds since 1970.
    #[doc(hidden)]
    pub fn now_us(&self) -> u64 {
        self.now_ms * 1000 + u64::from(self.micros)
    }

    /// Returns whether expired data has to stay in the store: at a replica, and while writes are paused.
    pub(in crate::command) fn keeps_expired(&self) -> bool {
        self.work.refusal == Refusal::Follows || self.shared.is_expiry_paused(self.now_ms)
    }

    /// Takes the keys of a read for this batch alone, because the command has to change something.
    ///
    /// # Errors
    /// Another batch reads one of them.
    pub(in crate::command) fn exclude_readers(&mut self) -> Result<(), Failure> {
        if self.shares && self.locks.as_mut().is_some_and(|locks| !locks.upgrade(&mut self.work.locks.lacked)) {
            return Err(Failure::Unlocked);
        }
        self.shares = false;
        Ok(())
    }

    /// Returns the number of this database.
    pub fn db(&self) -> usize {
        self.db
    }

    /// Returns the hash slots whose keys the command may use.
    pub(in crate::command) fn slots(&self) -> Range<u16> {
        self.slots.clone()
    }

    /// Returns the largest size of a small collection.
    #[inline]
    pub fn limit(&self, limit: Limit) -> u64 {
        self.shared.limits().get(limit)
    }

    pub(in crate::command) fn limits(&self) -> &Limits {
        self.shared.limits()
    }

    pub(in crate::command) fn module_settings(&self) -> &ModuleSettings {
        self.shared.module_settings()
    }

    /// Returns the number of databases.
    pub fn db_count(&self) -> usize {
        self.state.dbs.len()
    }

    /// Switches to database `db`, which must exist.
    pub fn select(&mut self, db: usize) {
        assert!(db < self.db_count(), "database {db} of {}", self.db_count());
        self.db = db;
        self.epoch = epoch_of(self.state, self.work, db);
    }

    /// Returns the value of an internal limit, which is lower in some simulated worlds.
    pub(in crate::command) fn internal_limit(&self, name: &'static str, usual: u64) -> u64 {
        self.store.limit(name, usual)
    }

    /// Returns whether elements are changed [in place](super::in_place). Then they can be counted and found by rank, and leave no tombstones.
    pub(in crate::command) fn is_in_place(&self) -> bool {
        self.trees.is_some()
    }

    /// Returns whether a payload of this length is too long to be written for each small change.
    #[inline]
    pub(in crate::command) fn is_dear_to_rewrite(&self, bytes: usize) -> bool {
        !self.is_in_place() && bytes as u64 > self.internal_limit("cmd.rewritten_bytes", REWRITTEN_BYTES_MAX)
    }

    /// Returns whether a [planted bug](crate::command::HANDLER_PLANTED_BUGS) is switched on; never without debug assertions.
    #[inline(always)]
    pub fn planted(&self, name: &'static str) -> bool {
        crate::command::HAS_HANDLER_BUGS && self.store.planted(name)
    }

    /// Returns the next random number of this command, which follows from the batch's seed.
    pub fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        scatter(self.seed)
    }

    /// Records that the command has changed `key`, for notifications.
    pub fn notify(&mut self, key: &[u8], class: Class, event: &'static str) {
        self.work.output.changes.note(self.db, key, class, event, true);
    }

    /// Counts expired fields of a hash.
    pub fn count_expired_fields(&mut self, count: usize) {
        self.work.output.tally.expired_fields += count as u64;
    }

    /// Returns whether a script called the running command.
    pub fn is_called(&self) -> bool {
        self.is_called
    }

    /// Returns whether the running command runs again for a blocked client.
    pub fn is_served(&self) -> bool {
        self.is_served
    }

    /// Returns whether the running command comes from a master or a log. Such commands run at a time before every expiry.
    pub(in crate::command) fn is_replayed(&self) -> bool {
        self.now_ms == 0
    }

    /// Returns the space that a new value may reserve. A replica has to apply what its master has executed, so it has no limit.
    pub(in crate::command) fn free_bytes(&self) -> u64 {
        if self.is_replayed() { u64::MAX } else { self.shared.free_bytes() }
    }

    /// Returns the rights that commands of the client have to observe.
    pub fn rights(&self) -> Option<&'c dyn Rights> {
        self.rights
    }

    /// Sets whether later lookups are reads for the client, which count as hits or misses. Commands that write use it for their source
    /// keys.
    pub fn reads(&mut self, on: bool) {
        self.reading = on;
    }

    /// Records an event that does not modify `key` for watchers and clients that cache it.
    pub fn announce(&mut self, key: &[u8], class: Class, event: &'static str) {
        self.work.output.changes.note(self.db, key, class, event, false);
    }

    /// Records a modification of `key` for watchers and clients that cache it, without an event.
    pub fn modified(&mut self, key: &[u8]) {
        self.work.output.changes.note(self.db, key, Class::Generic, "", true);
    }

    // --- keys ---------------------------------------------------------------------------------------------------------

    /// Reads a key.
    ///
    /// # Errors
    /// The store fails.
    pub fn get(&mut self, key: &[u8]) -> Result<Option<Object<'_>>, Failure> {
        self.look_up(key, self.reading)
    }

    #[inline]
    fn look_up(&mut self, key: &[u8], counts: bool) -> Result<Option<Object<'_>>, Failure> {
        let key = self.key(key)?;
        let changed = self.find(&key);
        let (value, header) = match changed {
            Some(at) => (None, self.work.records.entries[at].header()),
            None => self.load(&key)?.unzip(),
        };
        let header = match header {
            Some(header) if self.has_expired(&header) => {
                self.expire(&key)?;
                None
            }
            header => header,
        };

        if counts {
            let counter =
                if header.is_some() { &mut self.work.output.tally.hits } else { &mut self.work.output.tally.misses };
            *counter += 1;
            // `OBJECT` reports no missed key.
            if header.is_none() && self.work.output.changes.all && !self.command.starts_with("object|") {
                self.announce(key.bytes, Class::Missed, "keymiss");
            }
        }

        let Some(header) = header else { return Ok(None) };
        let bytes = match (value, changed) {
            (Some(value), _) => Bytes::Store(value),
            (None, Some(at)) => match &self.work.records.entries[at].now {
                KeyState::Present { record, .. } => Bytes::Batch(record),
                _ => unreachable!("a changed key with a header has a record"),
            },
            (None, None) => unreachable!("a header comes with its record"),
        };
        Ok(Some(Object { bytes, header }))
    }

    /// Reads a key for the client. It counts as a hit or a miss even if the command writes.
    ///
    /// # Errors
    /// The store fails.
    pub fn read(&mut self, key: &[u8]) -> Result<Option<Object<'_>>, Failure> {
        self.look_up(key, true)
    }

    /// Reads a key's header.
    ///
    /// # Errors
    /// The store fails.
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

    /// Sets a key to a record: header, then the payload in parts. If it replaces a value, that value's elements are deleted. A long string
    /// is split into elements, so that records stay small.
    ///
    /// # Errors
    /// The store fails, or the key is too long.
    #[inline]
    pub fn put(&mut self, key: &[u8], header: Header, payload: &[&[u8]]) -> Result<(), Failure> {
        (self.shared.upkeep(header.kind).put)(self, key, header, payload)
    }

    /// Sets a key to a record of any length.
    #[inline]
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
        let mut record = self.work.records.buffer();
        record.reserve(header.payload_at + payload.iter().map(|part| part.len()).sum::<usize>());
        header.encode(&mut record);
        for part in payload {
            record.extend_from_slice(part);
        }
        let key = self.key(key)?;
        self.stage(&key, KeyState::Present { record, header })
    }

    /// As [`put_record`](Self::put_record), with the payload `front` and then `rest`. A changed copy of the old record becomes the new one.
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
    /// The store fails.
    ///
    /// # Panics
    /// The key is absent.
    pub fn set_expiry(&mut self, key: &[u8], expiry: Option<u64>) -> Result<(), Failure> {
        let (header, payload, is_dear) = self.record(key)?;
        let may_change_again = header.expiry.is_some() || payload.len() > FIRST_EXPIRY_BYTES_MAX;
        self.put_again(key, Header { expiry, ..header }, &payload, is_dear && may_change_again && expiry.is_some())
    }

    /// Sets the expiry of an existing key, and logs that. A time in the past removes the key.
    pub(in crate::command) fn expire_at(&mut self, key: &[u8], at: i64) -> Result<(), Failure> {
        match u64::try_from(at) {
            Ok(at) if at > self.now_ms => {
                self.set_expiry(key, Some(at))?;
                self.notify(key, Class::Generic, "expire");
                if self.is_logged() {
                    self.propagate_as(&[b"PEXPIREAT", key, at.to_string().as_bytes()]);
                }
            }
            _ => {
                self.remove(key)?;
                self.notify(key, Class::Generic, "del");
                self.propagate_as(&[b"DEL", key]);
            }
        }
        Ok(())
    }

    /// Removes a key with all its elements. Returns whether it existed.
    ///
    /// # Errors
    /// The store fails.
    pub fn remove(&mut self, key: &[u8]) -> Result<bool, Failure> {
        let reading = std::mem::replace(&mut self.reading, false);
        let exists = self.get(key)?.is_some();
        self.reading = reading;
        if exists {
            let key = self.key(key)?;
            self.stage(&key, KeyState::Absent)?;
        }
        Ok(exists)
    }

    /// As [`remove`](Self::remove), and records the event `del` if the key existed.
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
    /// The store fails.
    pub fn remove_record(&mut self, key: &[u8]) -> Result<(), Failure> {
        let key = self.key(key)?;
        self.stage_record(&key, KeyState::Absent).map(drop)
    }

    /// Copies `from`, with its expiry, to key `to` of database `to_db`, and replaces any value there. `from` must exist.
    ///
    /// # Errors
    /// The store fails, or the key is too long.
    pub fn copy(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        self.put_elsewhere(from, to, to_db, true)
    }

    /// Puts the record of `from` at `to` of database `to_db`. With `copies` it gets elements of its own.
    fn put_elsewhere(&mut self, from: &[u8], to: &[u8], to_db: usize, copies: bool) -> Result<(), Failure> {
        let (mut header, mut payload, is_dear) = self.record(from)?;
        // A copy counts as written whole, so a small one lies in its record.
        if copies
            && let Some((id, size)) = header.split
            && let Some(whole) = (self.shared.upkeep(header.kind).gather)(self, id, size, &payload)?
        {
            header.split = None;
            payload = whole;
        }

        self.work.output.changes.replaces = true;
        let db = self.db;
        let epoch = self.epoch;
        self.select(to_db);
        let split = match header.split {
            Some((id, size)) if copies => self.copy_elements(epoch, id, to).map(|id| Some((id, size))),
            split => Ok(split),
        };
        let result =
            split.and_then(|split| self.put_again(to, Header { split, ..header }, &payload, is_dear && !copies));
        self.select(db);
        result
    }

    /// Renames `from` to `to` in database `to_db`, and replaces any value there. `from` must exist, and be another key.
    ///
    /// # Errors
    /// The store fails, or the key is too long.
    pub fn rename(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        let moves = to_db == self.db;
        self.put_elsewhere(from, to, to_db, !moves)?;
        let key = self.key(from)?;
        if moves { self.stage_record(&key, KeyState::Absent).map(drop) } else { self.stage(&key, KeyState::Absent) }
    }

    /// Returns the number of keys.
    pub fn size(&self) -> u64 {
        let stored = self.state.of_epoch(self.epoch).map_or(0, |db| db.counts().0);
        let delta =
            self.work.records.deltas.iter().find(|delta| delta.epoch == self.epoch).map_or(0, |delta| delta.keys);
        stored.checked_add_signed(delta).expect("a database has no fewer keys than none")
    }

    /// Removes all keys of this database.
    pub fn flush(&mut self) {
        assert!(self.exclusive, "flush without the exclusive lock");
        if self.size() == 0 {
            // Caching clients are notified of every flush, even of an empty database.
            self.work.output.exchanged = true;
            return;
        }
        let layout = self.work.layout.get_or_insert_with(|| self.state.layout());
        layout.epochs[self.db] = layout.next_epoch;
        layout.next_epoch = layout.next_epoch.checked_add(1).expect("four thousand million flushes");
        planted!(self, "cmd_epoch_reused" => self.work.layout.iter_mut().for_each(|layout| layout.next_epoch -= 1));
        self.work.changed = true;
        self.select(self.db);
    }

    /// Swaps two databases.
    pub fn swap(&mut self, a: usize, b: usize) {
        assert!(self.exclusive, "swap without the exclusive lock");
        if a != b {
            self.work.layout.get_or_insert_with(|| self.state.layout()).epochs.swap(a, b);
            self.work.changed = true;
            self.select(self.db);
        }
    }

    /// Removes a key if it has expired, and otherwise up to `limit` of its expired fields. Returns the number of fields.
    pub(in crate::command::db) fn remove_due_fields(&mut self, key: &[u8], limit: usize) -> Result<usize, Failure> {
        match self.header(key)? {
            Some(Header { kind, fields: Some(next), .. }) if next <= self.now_ms => {
                (self.shared.upkeep(kind).remove_due_fields)(self, key, limit)
            }
            _ => Ok(0),
        }
    }

    // --- elements -----------------------------------------------------------------------------------------------------

    /// Returns a new id for the elements of a collection at `key`.
    ///
    /// # Errors
    /// The store fails.
    pub fn new_id(&mut self, key: &[u8]) -> Result<u64, Failure> {
        let slot = self.key(key)?.position >> 32;
        Ok(slot << 48 | self.shared.new_number()?)
    }

    /// Begins the store key of an element of collection `id`. The caller appends its part and its name.
    #[inline]
    pub fn element_key(&self, id: u64) -> Vec<u8> {
        let mut raw = Vec::with_capacity(64);
        format::put_element_prefix(&mut raw, self.epoch, id);
        raw
    }

    /// As [`element_key`](Self::element_key), without an allocation.
    #[inline]
    pub(in crate::command) fn element_prefix(&self, id: u64) -> [u8; format::ELEMENT_PREFIX_BYTES] {
        format::element_prefix(self.epoch, id)
    }

    /// Reads an element by its store key.
    ///
    /// # Errors
    /// The store fails.
    #[inline]
    pub fn element(&self, raw: &[u8]) -> Result<Option<Value>, Failure> {
        match self.work.elements.get(raw) {
            Some(changed) => {
                self.work.collected.check_undo(self.work.elements.saved_bytes())?;
                Ok(changed.map(Value::from))
            }
            None => Ok(self.store.get(raw)?),
        }
    }

    /// Sets an element.
    #[inline]
    pub fn put_element(&mut self, raw: &[u8], value: Vec<u8>) {
        self.set_element(raw, Some(value));
    }

    /// Removes an element.
    #[inline]
    pub fn delete_element(&mut self, raw: &[u8]) {
        self.set_element(raw, None::<&[u8]>);
    }

    /// Removes an element, and returns it. In memory that is one search.
    #[inline]
    pub(in crate::command) fn take_element(&mut self, raw: &[u8]) -> Result<Option<Value>, Failure> {
        let Some(trees) = self.trees else { return self.element(raw).inspect(|_| self.delete_element(raw)) };
        assert!(!self.shares, "{} writes under a shared lock", self.command);
        self.work.changed = true;
        Ok(self.work.in_place.change(trees, raw, Edit::Remove))
    }

    /// Sets an element, or removes it.
    #[inline]
    pub(in crate::command) fn set_element(&mut self, raw: &[u8], value: Option<impl AsRef<[u8]> + Into<Vec<u8>>>) {
        assert!(!self.shares, "{} writes under a shared lock", self.command);
        match self.trees {
            Some(trees) => {
                let edit = value.as_ref().map_or(Edit::Remove, |value| Edit::Set(value.as_ref()));
                _ = self.work.in_place.change(trees, raw, edit);
            }
            None => self.work.elements.set(raw, value.map(Into::into)),
        }
        self.work.compact_call(self.trees);
        self.work.changed = true;
    }

    /// Sets the bits of `mask` in byte `at` of an element, which grows to that byte with zeros. That is one search.
    ///
    /// # Panics
    /// Elements are not changed [in place](Self::is_in_place).
    pub(in crate::command) fn set_bits_in_place(&mut self, raw: &[u8], at: usize, mask: u8) {
        assert!(!self.shares, "{} writes under a shared lock", self.command);
        let trees = self.trees.expect("the caller has asked");
        self.work.in_place.change(trees, raw, Edit::SetBits { at, mask });
        self.work.compact_call(self.trees);
        self.work.changed = true;
    }

    /// Removes the elements of one collection from `from` to below `to`.
    pub fn delete_elements(&mut self, from: &[u8], to: &[u8]) {
        match self.trees {
            Some(trees) if from < to => _ = self.work.in_place.change(trees, from, Edit::RemoveTo(to)),
            _ => self.work.elements.delete_range(from, to),
        }
        self.work.changed = true;
    }

    /// Removes all elements of a collection at the commit. The caller must not use its id again.
    pub(in crate::command) fn delete_collection(&mut self, id: u64) {
        let (low, high) = format::element_range(self.epoch, id);
        self.work.elements.delete_range(&low, &high);
        self.work.changed = true;
    }

    /// Iterates over the elements from `from` to below `to`, or backward.
    ///
    /// # Errors
    /// The store fails.
    pub fn elements(&self, from: &[u8], to: &[u8], backward: bool) -> Result<Merged<'_>, Failure> {
        let walk = self.work.elements.walk(self.store, from, to, backward)?;
        Ok(walk.counted(self.collects().then_some(&self.work.collected), self.command != "hkeys"))
    }

    /// Returns the store key at which one call of a scan for `count` entries has passed enough tombstones; see [`Store::horizon`].
    pub(in crate::command) fn horizon(&self, from: &[u8], to: &[u8], count: i64) -> Result<Option<Vec<u8>>, Failure> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let tombstones =
            self.internal_limit("cmd.scan_tombstones", count.max(10).saturating_mul(TOMBSTONES_EACH) as u64);
        Ok(self.store.horizon(from, to, count.saturating_add(1), tombstones as usize)?)
    }

    /// Takes the companion of collection `id`; `None` if none is cached.
    pub(in crate::command) fn take_companion<C: Companion>(&mut self, id: u64) -> Option<Box<C>> {
        let taken: Box<dyn Any> = self.work.companions.take(id).or_else(|| self.shared.take_companion(id))?;
        taken.downcast().ok()
    }

    /// Keeps a companion for the next command. If it was changed, an undo of this command drops it.
    pub(in crate::command) fn keep_companion(&mut self, id: u64, companion: Box<dyn Companion>, changed: bool) {
        self.work.companions.keep(id, companion, changed);
    }

    /// Removes all elements of a collection of `size` members: one by one if they are few.
    pub(in crate::command) fn delete_members(&mut self, id: u64, size: u64) -> Result<(), Failure> {
        if size > self.internal_limit("cmd.elements_deleted", SINGLE_DELETES_MAX) {
            self.delete_collection(id);
            return Ok(());
        }
        let (low, high) = format::element_range(self.epoch, id);
        self.delete_singly(&low, &high, usize::MAX)
    }

    /// Removes the first `count` elements from `from` to below `to`, one by one.
    pub(in crate::command) fn delete_singly(&mut self, from: &[u8], to: &[u8], count: usize) -> Result<(), Failure> {
        let mut walk = self.elements(from, to, false)?;
        let mut keys = Vec::new();
        while keys.len() < count
            && let Some((raw, _)) = walk.next()?
        {
            keys.push(raw.to_vec());
        }
        drop(walk);
        for raw in &keys {
            self.delete_element(raw);
        }
        Ok(())
    }

    // --- inside -------------------------------------------------------------------------------------------------------

    /// Returns a key with its hash, which is cached for the key used last.
    #[inline]
    pub(in crate::command::db) fn key<'a>(&mut self, bytes: &'a [u8]) -> Result<Key<'a>, Failure> {
        let address = bytes.as_ptr() as usize;
        let known = (self.work.memo.address, self.work.memo.len) == (address, bytes.len());
        // A name that the command has built may reuse the address of an earlier one, so hash it again.
        if !known || self.reaches {
            let planned = self.work.locks.planned.find(bytes);
            let Key { hash, position, .. } = planned.unwrap_or_else(|| Key::of(bytes));
            if !self.slots.contains(&((position >> 32) as u16)) {
                return Err(Failure::CROSS_SLOT);
            }
            if planned.is_none() && !self.reach(hash) {
                return Err(Failure::Unlocked);
            }
            self.work.memo = Memo { address, len: bytes.len(), hash, position, epoch: self.epoch, seen: None };
        }

        let memo = &mut self.work.memo;
        if memo.epoch != self.epoch {
            memo.epoch = self.epoch;
            memo.seen = None;
        }
        Ok(Key { bytes, hash: memo.hash, position: memo.position })
    }

    /// Returns whether the batch has the lock of a key, or gets it now.
    fn reach(&mut self, hash: u64) -> bool {
        let Some(locks) = self.locks.as_mut().filter(|locks| !locks.holds(hash)) else { return true };
        assert!(self.reaches, "{} touches a key that was not planned for", self.command);
        locks.reach(hash, &mut self.work.locks.lacked)
    }

    /// Finds the entry of a key in the batch.
    #[inline]
    fn find(&self, key: &Key<'_>) -> Option<usize> {
        self.work
            .records
            .find(self.epoch, key)
            .filter(|&at| !matches!(self.work.records.entries[at].now, KeyState::Unchanged))
    }

    #[inline]
    fn has_expired(&self, header: &Header) -> bool {
        planted!(self, "cmd_expired_written_to" => if !self.reading { return false });
        header.expired(self.now_ms)
    }

    /// Removes an expired key.
    fn expire(&mut self, key: &Key<'_>) -> Result<(), Failure> {
        self.exclude_readers()?;
        let at = self.entry(key)?;
        self.remove_expired(at, key.bytes);
        Ok(())
    }

    /// Removes the expired key of an entry.
    pub(in crate::command::db) fn remove_expired(&mut self, at: usize, key: &[u8]) {
        let header = self.work.records.entries[at].header();
        planted!(self, "cmd_expired_keeps_elements" => let header = None);
        if let Some(Header { kind, split: Some((id, size)), .. }) = header {
            (self.shared.upkeep(kind).delete_expired)(self, id, size);
        }
        self.notify(key, Class::Expired, "expired");
        self.work.records.expired.push(at);
        self.work.set(at, KeyState::Absent);
        planted!(self, "cmd_expiry_unlogged" => return);
        self.also_propagate(&[b"DEL", key]);
    }

    /// Reads a record from the store.
    #[inline]
    fn load(&mut self, key: &Key<'_>) -> Result<Option<(Value, Header)>, Failure> {
        if key.bytes.len() > USER_KEY_BYTES_MAX || self.work.memo.seen == Some(None) {
            return Ok(None);
        }
        self.work.raw.clear();
        format::put_record_key(&mut self.work.raw, self.epoch, key.position, key.bytes);
        let found = match self.uses.filter(|_| !self.no_touch) {
            Some(uses) => {
                let chance = self.seed ^ key.hash;
                self.store.get_touched(&self.work.raw, &|touch| uses.again(touch, scatter(chance)))?
            }
            None => self.store.get(&self.work.raw)?,
        };

        if !self.no_touch
            && let Some(uses) = self.shared.last_uses()
        {
            uses.note(key.hash, self.now_ms);
        }

        let Some(value) = found else {
            self.work.memo.seen = Some(None);
            return Ok(None);
        };
        let header = Header::decode(&value).ok_or_else(|| damaged("unknown kind of record"))?;
        self.work.memo.seen = Some(Some(header));
        Ok(Some((value, header)))
    }

    /// Takes the record of a key that exists. Returns also whether it has a long value that the batch does not write yet.
    fn record(&mut self, key: &[u8]) -> Result<(Header, RecordPayload, bool), Failure> {
        let object = self.get(key)?.expect("the caller has seen the key");
        let header = object.header;
        let is_stored = object.is_stored();
        let payload = object.into_payload();

        let is_dear = is_stored && header.split.is_none() && self.is_dear_to_rewrite(payload.len());
        Ok((header, payload, is_dear))
    }

    /// Writes an unchanged payload with another header or name. With `is_apart` its type may move it out of the record.
    fn put_again(&mut self, key: &[u8], header: Header, payload: &[u8], is_apart: bool) -> Result<(), Failure> {
        if is_apart {
            (self.shared.upkeep(header.kind).put_apart)(self, key, header, payload.to_vec())
        } else {
            self.put(key, header, &[payload])
        }
    }

    /// Returns the entry of a key, and creates it if the batch has none.
    #[inline]
    fn entry(&mut self, key: &Key<'_>) -> Result<usize, Failure> {
        if let Some(at) = self.work.records.find(self.epoch, key) {
            return Ok(at);
        }
        let before = match self.work.memo.seen {
            Some(seen) => seen,
            None => self.load(key)?.map(|(_, header)| header),
        };
        Ok(self.work.records.insert(self.epoch, key, before))
    }

    /// Changes a key in the batch. Elements of the old record that the new one does not have are deleted.
    #[inline]
    fn stage(&mut self, key: &Key<'_>, now: KeyState) -> Result<(), Failure> {
        let kept = match &now {
            KeyState::Present { header, .. } => header.split.map(|(id, _)| id),
            _ => None,
        };
        let old = self.stage_record(key, now)?;
        match old {
            Some(Header { kind, split: Some((id, size)), .. }) if Some(id) != kept => {
                (self.shared.upkeep(kind).delete_elements)(self, id, size)
            }
            _ => Ok(()),
        }
    }

    /// Changes a key in the batch, without its elements. Returns the previous header.
    #[inline]
    fn stage_record(&mut self, key: &Key<'_>, now: KeyState) -> Result<Option<Header>, Failure> {
        assert!(!self.shares, "{} writes under a shared lock", self.command);
        let at = self.entry(key)?;
        let mut old = self.work.records.entries[at].header();
        if old.is_some_and(|old| self.has_expired(&old)) {
            self.expire(key)?;
            old = None;
        }

        let changes = &mut self.work.output.changes;
        if changes.all && (old.is_none() || changes.replaces) && matches!(now, KeyState::Present { .. }) {
            changes.note_new(self.db, key.bytes);
        }
        self.work.set(at, now);
        Ok(old)
    }
}

/// Returns the epoch of database `db` as the batch sees it.
pub(in crate::command::db) fn epoch_of(state: &State, work: &BatchOverlay, db: usize) -> u32 {
    match &work.layout {
        Some(layout) => layout.epochs[db],
        None => state.dbs[db].epoch,
    }
}

/// Returns the first store key of the records of `epoch` from `position` on, and the exclusive end of all of them.
pub(super) fn records_from(epoch: u32, position: u64) -> (Vec<u8>, Vec<u8>) {
    let mut low = Vec::with_capacity(16);
    format::put_prefix(&mut low, Zone::Record, epoch);
    format::put_position(&mut low, position);
    (low, format::epoch_range(Zone::Record, epoch).1)
}
