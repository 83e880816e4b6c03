//! Exports and imports hashes.

use super::data::Hash;
use super::expire::log_expiry;
use crate::command::types::member_table::MemberChange;
use crate::command::types::member_table::format::Cell;
use crate::command::types::transfer::{Parts, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};
use std::ops::ControlFlow;

/// Exports the hash at a key, or nothing if all its fields have expired.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(hash) = Hash::open(ctx, key)? else { return Ok(()) };
    receiver.begin(Shape { kind: Kind::Hash, len: hash.len()?, first_expiry: hash.header().fields });
    let mut result = Ok(());
    hash.walk(ctx, 0, &mut |_, name, Cell { value, expiry }| {
        result = receiver.piece(Piece::Field { name, value, expiry });
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(result?)
}

/// Logs commands that recreate the hash at `key`, in place of the running command.
pub(in crate::command) fn log_fields(ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
    let Some(hash) = Hash::open(ctx, key)? else { return Ok(()) };
    let mut fields = Vec::new();
    hash.walk(ctx, 0, &mut |_, name, Cell { value, expiry }| {
        fields.push((name.to_vec(), value.to_vec(), expiry));
        ControlFlow::Continue(())
    })?;
    for (name, value, expiry) in &fields {
        ctx.propagate_as(&[b"HSET", key, name, value]);
        if expiry.is_some() {
            log_expiry(ctx, key, *expiry, &[name]);
        }
    }
    Ok(())
}

/// Adds imported fields to the hash at `key`. Expired fields are skipped, and a duplicate field is an error.
pub(super) fn import(ctx: &mut Ctx<'_>, key: &[u8], parts: &Parts) -> Outcome {
    let mut hash = Hash::open_or_new(ctx, key)?;
    hash.expect_members(parts.len())?;
    for (field, value, expiry) in parts.fields() {
        if expiry.is_some_and(|expiry| expiry <= ctx.now_ms) {
            continue;
        }
        hash.update(ctx, field, |old| match old {
            Some(_) => Err(Failure::Text("ERR a hash has a field twice")),
            None => Ok(MemberChange::Put(Cell { value, expiry })),
        })?;
    }
    hash.save(ctx)
}
