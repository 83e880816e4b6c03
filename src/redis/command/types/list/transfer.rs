//! Exports and imports lists.

use super::handle::List;
use super::span::End;
use crate::command::types::transfer::{Parts, Receiver};
use crate::command::{Ctx, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};
use std::ops::ControlFlow;

/// Exports the list at a key.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(list) = List::open(ctx, key)? else { return Ok(()) };
    receiver.begin(Shape { kind: Kind::List, len: list.len(), first_expiry: None });
    let mut result = Ok(());
    list.walk(ctx, 0, End::Left, &mut |item| {
        result = receiver.piece(Piece::Item(item));
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(result?)
}

/// Appends elements to the list at a key.
pub(super) fn import(ctx: &mut Ctx<'_>, key: &[u8], parts: &Parts) -> Outcome {
    let mut list = List::open(ctx, key)?.unwrap_or_else(|| List::new(key));
    list.push(ctx, End::Right, &parts.items().collect::<Vec<_>>())?;
    list.store(ctx)
}
