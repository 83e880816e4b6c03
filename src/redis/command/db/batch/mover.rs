//! [`KeyMover`]: copies and renames keys of any type, for `COPY`, `RENAME` and `MOVE`.

use super::changed_records::KeyState;
use super::ctx::Ctx;
use crate::command::Failure;
use crate::command::model::format::Header;

impl<'c> Ctx<'c> {
    #[inline]
    pub(in crate::command) fn mover(&mut self) -> KeyMover<'_, 'c> {
        KeyMover { ctx: self }
    }
}

/// Writes a key of the selected database under another name, or to another database.
pub(in crate::command) struct KeyMover<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl KeyMover<'_, '_> {
    /// Copies `from`, with its expiry, to key `to` of database `to_db`, and replaces any value there. `from` must
    /// exist.
    ///
    /// # Errors
    /// Fails on a storage error, or if the key is too long.
    pub(in crate::command) fn copy(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        self.put_elsewhere(from, to, to_db, true)
    }

    /// Renames `from` to `to` in database `to_db`, and replaces any value there. `from` must exist, and be another key.
    ///
    /// # Errors
    /// Fails on a storage error, or if the key is too long.
    pub(in crate::command) fn rename(&mut self, from: &[u8], to: &[u8], to_db: usize) -> Result<(), Failure> {
        // Within a database, the elements keep their id. Moving to another database changes the store key prefix (the
        // epoch), so they must be copied.
        let keeps_elements = to_db == self.ctx.db;
        self.put_elsewhere(from, to, to_db, !keeps_elements)?;
        if keeps_elements {
            return self.ctx.remove_record(from);
        }

        let key = self.ctx.key(from)?;
        self.ctx.stage(&key, KeyState::Absent)
    }

    /// Writes the record at `from` to key `to` in `to_db`. If `copies` is set, its elements are duplicated too.
    fn put_elsewhere(&mut self, from: &[u8], to: &[u8], to_db: usize, copies: bool) -> Result<(), Failure> {
        let (mut header, mut payload, is_expensive) = self.ctx.record(from)?;
        // A copy is treated as a fresh write, so a small value is stored inline again.
        if copies
            && let Some((id, size)) = header.split
            && let Some(whole) = (self.ctx.shared.upkeep(header.kind).gather)(self.ctx, id, size, &payload)?
        {
            header.split = None;
            payload = whole;
        }

        self.ctx.work.output.changes.replaces = true;
        let from_db = self.ctx.db;
        let from_epoch = self.ctx.epoch;

        // The command's database must be reselected even on failure.
        self.ctx.select(to_db);
        let result = if copies {
            self.put_copy(to, from_epoch, header, &payload)
        } else {
            self.ctx.rewrite_record(to, header, &payload, is_expensive)
        };
        self.ctx.select(from_db);
        result
    }

    /// Sets a key to a record of `from_epoch`, with a copy of its elements.
    fn put_copy(&mut self, key: &[u8], from_epoch: u32, mut header: Header, payload: &[u8]) -> Result<(), Failure> {
        if let Some((id, size)) = header.split {
            let copied_id = self.ctx.builder().copy_elements(from_epoch, id, key)?;
            header.split = Some((copied_id, size));
        }
        self.ctx.put(key, header, &[payload])
    }
}
