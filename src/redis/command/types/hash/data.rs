//! [`Hash`]: a command's handle to the hash at a key.
//!
//! It wraps a [`Table`] that maps each field to a *cell*: its value and expiry time. Expired fields are removed when
//! the hash is opened. A replica must keep them until its master removes them, so its reads of a large hash only filter
//! them out.

use crate::command::db::{Class, Ctx};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::limits::Limit;
use crate::command::types::member_table::format::Cell;
use crate::command::types::member_table::{MemberChange, Table};
use crate::command::{Failure, Outcome};
use aidb_env::planted;
use std::ops::{Deref, DerefMut};

/// An open hash. A command first changes fields, then records the event, and then [saves](Hash::save) the hash.
pub(super) struct Hash<'k>(Table<'k>);

impl<'k> Deref for Hash<'k> {
    type Target = Table<'k>;

    fn deref(&self) -> &Table<'k> {
        &self.0
    }
}

impl<'k> DerefMut for Hash<'k> {
    fn deref_mut(&mut self) -> &mut Table<'k> {
        &mut self.0
    }
}

impl<'k> Hash<'k> {
    /// Opens the hash at `key`, or returns `None` if the key does not exist.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(super) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Hash<'k>>, Failure> {
        let mut hash = Hash::new(key);
        Ok(if load(ctx, key, &mut hash, false)? { Some(hash) } else { None })
    }

    /// Like [`open`](Self::open), but for commands that only look up or list fields.
    pub(super) fn read(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Hash<'k>>, Failure> {
        let mut hash = Hash::new(key);
        Ok(if load(ctx, key, &mut hash, true)? { Some(hash) } else { None })
    }

    /// Opens the hash at a key, or an empty one if there is no such key.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub(super) fn open_or_new(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Hash<'k>, Failure> {
        let mut hash = Hash::new(key);
        load(ctx, key, &mut hash, false)?;
        Ok(hash)
    }

    /// Creates an empty hash for a new key.
    pub(super) fn new(key: &'k [u8]) -> Hash<'k> {
        Hash(Table::new(key, Kind::Hash))
    }

    /// Calls `decide` with the field's current cell, and applies the change that it returns.
    ///
    /// # Errors
    /// Any error from the store or from `decide`.
    #[inline]
    pub(super) fn update<'v>(
        &mut self,
        ctx: &mut Ctx<'_>,
        field: &[u8],
        decide: impl FnOnce(Option<Cell<'_>>) -> Result<MemberChange<'v>, Failure>,
    ) -> Outcome {
        let mut longest = 0;
        let mut is_new = false;
        self.0.update(ctx, field, |old| {
            let change = decide(old)?;
            if let MemberChange::Put(cell) = &change {
                longest = field.len().max(cell.value.len());
                is_new = old.is_none();
            }
            Ok(change)
        })?;
        self.update_encoding(ctx, longest, is_new)
    }

    /// Updates the encoding after a field was set. `longest` is the greater length of its name and its value.
    #[inline]
    fn update_encoding(&mut self, ctx: &Ctx<'_>, longest: usize, is_new: bool) -> Outcome {
        if longest as u64 > ctx.limit(Limit::HashBytes) || is_new && self.len()? > ctx.limit(Limit::HashFields) {
            self.0.set_encoding(Encoding::Raw);
        }
        Ok(())
    }

    /// Sets a field and clears its expiry. Returns `true` if the field is new.
    ///
    /// # Errors
    /// Any storage error.
    #[inline]
    pub(super) fn set(&mut self, ctx: &mut Ctx<'_>, field: &[u8], value: &[u8]) -> Result<bool, Failure> {
        let is_new = self.0.put(ctx, field, Cell { value, expiry: None })?;
        self.update_encoding(ctx, field.len().max(value.len()), is_new)?;
        Ok(is_new)
    }

    /// Writes the record, or deletes the key if the hash is empty.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(super) fn save(self, ctx: &mut Ctx<'_>) -> Outcome {
        self.0.save(ctx)
    }
}

/// Returns a field's value, or `None` if the key or the field does not exist.
///
/// # Errors
/// `WRONGTYPE`, or any storage error.
pub(in crate::command) fn value_of(ctx: &mut Ctx<'_>, key: &[u8], field: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
    Hash::read(ctx, key)?.map_or(Ok(None), |hash| hash.find(ctx, field, |cell| cell.value.to_vec()))
}

/// Like [`Hash::read`], but returns the underlying table.
pub(super) fn read_table<'k>(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Table<'k>>, Failure> {
    Ok(Hash::read(ctx, key)?.map(|hash| hash.0))
}

/// [Loads](Table::load) a hash's table, removing or hiding any expired fields. Returns whether the key exists.
fn load<'k>(ctx: &mut Ctx<'_>, key: &'k [u8], table: &mut Table<'k>, may_hide: bool) -> Result<bool, Failure> {
    let exists = table.load(ctx)?;
    planted!("cmd_due_field_shown" => return Ok(exists));
    if table.header().fields.is_none_or(|next| next > ctx.now_ms) {
        return Ok(exists);
    }
    if may_hide && table.header().split.is_some() && ctx.keeps_expired() {
        table.hide_due(ctx.now_ms);
        return Ok(true);
    }
    ctx.exclude_readers()?;
    remove_due(ctx, key, std::mem::replace(table, Table::new(key, Kind::Hash)), usize::MAX)?;
    table.load(ctx)
}

/// Removes up to `limit` expired fields. Returns the count.
fn remove_due(ctx: &mut Ctx<'_>, key: &[u8], mut table: Table<'_>, limit: usize) -> Result<usize, Failure> {
    let removed = table.remove_due(ctx, limit)?;
    ctx.count_expired_fields(removed);
    ctx.notify(key, Class::Hash, "hexpired");
    table.save(ctx)?;
    Ok(removed)
}

/// Removes up to `limit` expired fields if the key is a hash that has some. Returns the count.
///
/// # Errors
/// Any storage error.
pub(in crate::command) fn remove_due_fields(ctx: &mut Ctx<'_>, key: &[u8], limit: usize) -> Result<usize, Failure> {
    Table::open(ctx, key, Kind::Hash)?.map_or(Ok(0), |table| remove_due(ctx, key, table, limit))
}

/// Returns the name that `OBJECT ENCODING` reports for a hash.
pub(in crate::command) fn encoding(header: &Header) -> &'static str {
    match (header.encoding, header.fields) {
        (Encoding::Raw, _) => "hashtable",
        (_, Some(_)) => "listpackex",
        (_, None) => "listpack",
    }
}
