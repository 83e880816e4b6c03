//! [`Set`]: a command's handle to the set at a key, implemented as a [`Table`] whose members have no values.

use crate::command::db::Ctx;
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::limits::Limit;
use crate::command::model::number::parse_integer;
use crate::command::types::member_table::format::Cell;
use crate::command::types::member_table::{MemberChange, Table};
use crate::command::{Failure, Outcome};
use std::ops::{Deref, DerefMut};

/// An open set. A command first changes members, then records the event, and then [saves](Set::save) the set.
pub(super) struct Set<'k>(Table<'k>);

impl<'k> Deref for Set<'k> {
    type Target = Table<'k>;

    fn deref(&self) -> &Table<'k> {
        &self.0
    }
}

impl<'k> DerefMut for Set<'k> {
    fn deref_mut(&mut self) -> &mut Table<'k> {
        &mut self.0
    }
}

impl<'k> Set<'k> {
    /// Opens the set at `key`, or returns `None` if the key does not exist.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(super) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Set<'k>>, Failure> {
        Ok(open_table(ctx, key)?.map(Set))
    }

    /// Creates an empty set. Saving it overwrites any existing value at `key`.
    pub(super) fn new(key: &'k [u8]) -> Set<'k> {
        Set(Table::new(key, Kind::Set))
    }

    /// Returns whether `member` is in the set.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn contains(&self, ctx: &Ctx<'_>, member: &[u8]) -> Result<bool, Failure> {
        Ok(self.find(ctx, member, |_| ())?.is_some())
    }

    /// Adds a member. Returns whether it is new.
    ///
    /// # Errors
    /// Any storage error.
    #[inline]
    pub(super) fn add(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Result<bool, Failure> {
        let mut new = false;
        self.0.update(ctx, member, |old| {
            new = old.is_none();
            Ok(if new { MemberChange::Put(Cell::default()) } else { MemberChange::Keep })
        })?;
        if new {
            self.update_encoding(ctx, member)?;
        }
        Ok(new)
    }

    /// Adds a member that the caller knows is not in the set.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn add_unknown(&mut self, ctx: &mut Ctx<'_>, member: &[u8]) -> Outcome {
        self.0.add_unknown(ctx, member)?;
        self.update_encoding(ctx, member)
    }

    /// Writes the record, or deletes the key if the set is empty.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(super) fn save(self, ctx: &mut Ctx<'_>) -> Outcome {
        self.0.save(ctx)
    }

    /// Updates the set's encoding after `member` was added. `ByValue`, `Text` and `Raw` correspond to Redis' intset,
    /// listpack and hashtable.
    #[inline]
    fn update_encoding(&mut self, ctx: &Ctx<'_>, member: &[u8]) -> Outcome {
        let (compact_encoding, limit) = match self.header().encoding {
            Encoding::Raw => return Ok(()),
            Encoding::ByValue if parse_integer(member).is_some() => (Encoding::ByValue, Limit::SetIntegers),
            _ => (Encoding::Text, Limit::SetMembers),
        };
        let is_long = compact_encoding == Encoding::Text && member.len() as u64 > ctx.limit(Limit::SetBytes);
        let is_large = is_long || self.len()? > ctx.limit(limit);
        self.0.set_encoding(if is_large { Encoding::Raw } else { compact_encoding });
        Ok(())
    }
}

/// Opens a set's underlying table.
pub(super) fn open_table<'k>(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Table<'k>>, Failure> {
    Table::open(ctx, key, Kind::Set)
}

/// Returns the name that `OBJECT ENCODING` reports for a set.
pub(in crate::command) fn encoding(header: &Header) -> &'static str {
    match header.encoding {
        Encoding::ByValue => "intset",
        Encoding::Text => "listpack",
        Encoding::Raw => "hashtable",
    }
}
