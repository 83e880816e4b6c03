//! Exports and imports sets.

use super::data::Set;
use crate::command::types::transfer::{Parts, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};
use std::ops::ControlFlow;

/// Exports the set at a key.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(set) = Set::open(ctx, key)? else { return Ok(()) };
    receiver.begin(Shape { kind: Kind::Set, len: set.len()?, first_expiry: None });
    let mut result = Ok(());
    set.walk(ctx, 0, &mut |_, member, _| {
        result = receiver.piece(Piece::Item(member));
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(result?)
}

/// Adds imported members to the set at `key`. A duplicate member is an error.
pub(super) fn import(ctx: &mut Ctx<'_>, key: &[u8], parts: &Parts) -> Outcome {
    let mut set = Set::open(ctx, key)?.unwrap_or_else(|| Set::new(key));
    set.expect_members(parts.len())?;
    for member in parts.items() {
        if !set.add(ctx, member)? {
            return Err(Failure::Text("ERR a set has a member twice"));
        }
    }
    set.save(ctx)
}
