//! [`KeyExpiry`]: sets a key's expiry on behalf of a client, and removes what has expired.
//!
//! The invariants are those of [`record_access`](super::record_access).

use super::changed_records::{Key, KeyState};
use super::changes::Class;
use super::ctx::Ctx;
use crate::command::Failure;
use crate::command::model::format::Header;
use aidb_env::planted;

impl<'c> Ctx<'c> {
    #[inline(always)]
    pub(in crate::command) fn expiry(&mut self) -> KeyExpiry<'_, 'c> {
        KeyExpiry { ctx: self }
    }
}

/// Removes keys and fields whose time has come, with the events and log entries for that.
pub(in crate::command) struct KeyExpiry<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl KeyExpiry<'_, '_> {
    /// Sets the expiry of an existing key, and logs that. A time in the past removes the key.
    pub(in crate::command) fn expire_at(&mut self, key: &[u8], at: i64) -> Result<(), Failure> {
        match u64::try_from(at) {
            Ok(at) if at > self.ctx.now_ms => {
                self.ctx.set_expiry(key, Some(at))?;
                self.ctx.notify(key, Class::Generic, "expire");
                if self.ctx.is_logged() {
                    self.ctx.propagate_as(&[b"PEXPIREAT", key, at.to_string().as_bytes()]);
                }
            }
            _ => {
                self.ctx.remove(key)?;
                self.ctx.notify(key, Class::Generic, "del");
                self.ctx.propagate_as(&[b"DEL", key]);
            }
        }
        Ok(())
    }

    /// Removes a key if it has expired, and otherwise up to `limit` of its expired fields. Returns the number of
    /// fields.
    pub(in crate::command::db) fn remove_due_fields(&mut self, key: &[u8], limit: usize) -> Result<usize, Failure> {
        match self.ctx.header(key)? {
            Some(Header { kind, fields: Some(next), .. }) if next <= self.ctx.now_ms => {
                (self.ctx.shared.upkeep(kind).remove_due_fields)(self.ctx, key, limit)
            }
            _ => Ok(0),
        }
    }

    /// Removes an expired key.
    #[inline(never)]
    pub(super) fn expire(&mut self, key: &Key<'_>) -> Result<(), Failure> {
        self.ctx.exclude_readers()?;
        let at = self.ctx.entry(key)?;
        self.remove_expired(at, key.bytes);
        Ok(())
    }

    /// Removes the expired key of an entry.
    pub(in crate::command::db) fn remove_expired(&mut self, at: usize, key: &[u8]) {
        let header = self.ctx.work.records.entries[at].header().copied();
        planted!("cmd_expired_keeps_elements" => let header = None);
        if let Some(Header { kind, split: Some((id, size)), .. }) = header {
            (self.ctx.shared.upkeep(kind).delete_expired)(self.ctx, id, size);
        }

        self.ctx.notify(key, Class::Expired, "expired");
        self.ctx.work.records.expired.push(at);
        self.ctx.work.set(at, KeyState::Absent);
        planted!("cmd_expiry_unlogged" => return);
        self.ctx.log().push(&[b"DEL", key]);
    }
}
