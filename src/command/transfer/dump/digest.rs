//! Value digests for tests. They are independent of the storage layout, so a value can be compared before and after a
//! reload.
//!
//! Order is significant for lists and streams, but not for sets, sorted sets and hashes. A consumer's last-seen time is
//! excluded because it is not replicated.

use super::{Receiver, export};
use crate::base::Result;
use crate::command::db::{Ctx, DatabaseSnapshot};
use crate::command::{Context, Databases, Failure, Plan};
use crate::env::Env;
use crate::persistence::rdb::module::Field;
use crate::persistence::value::{Kind, Piece, Shape};
use sha2::{Digest as _, Sha256};

/// A digest; all zeros for an empty value.
pub type Digest = [u8; 20];

#[derive(Default)]
struct Value {
    is_ordered: bool,
    in_order: Sha256,
    in_any_order: Digest,
}

impl Receiver for Value {
    fn begin(&mut self, shape: Shape) {
        self.is_ordered = matches!(shape.kind, Kind::List | Kind::Stream);
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        match field {
            Field::Bytes { part, .. } => self.in_order.update(part),
            field => self.in_order.update(format!("{field:?}\n")),
        }
        Ok(())
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        match piece {
            // A string may come in pieces of any size.
            Piece::Text(bytes) => self.in_order.update(bytes),
            Piece::Consumer { name, .. } => self.in_order.update(format!("Consumer {name:?}\n")),
            piece if self.is_ordered => self.in_order.update(format!("{piece:?}\n")),
            piece => add(&mut self.in_any_order, of(&[format!("{piece:?}").as_bytes()])),
        }
        Ok(())
    }
}

fn of(parts: &[&[u8]]) -> Digest {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    let hash = hasher.finalize();
    std::array::from_fn(|at| hash[at])
}

fn add(sum: &mut Digest, more: Digest) {
    for (byte, more) in sum.iter_mut().zip(more) {
        *byte ^= more;
    }
}

/// Returns the digest of a key's value; all zeros if there is no such key.
fn value(ctx: &mut Ctx<'_>, key: &[u8]) -> std::result::Result<Digest, Failure> {
    let Some(header) = ctx.header(key)? else { return Ok(Digest::default()) };
    let mut value = Value::default();
    export(ctx, key, header.kind, &mut value)?;
    let has_expiry = [u8::from(header.expiry.is_some())];
    let in_order = value.in_order.finalize();
    Ok(of(&[header.kind.name().as_bytes(), &has_expiry, &in_order, &value.in_any_order]))
}

/// Returns the digest of all keys with their values and expiry times.
///
/// # Errors
/// The store fails.
pub fn digest(snapshot: &DatabaseSnapshot) -> Result<Digest> {
    let mut sum = Digest::default();
    for db in 0..snapshot.sizes().count() {
        let visited = snapshot.visit(db, &mut |ctx, key| {
            let value = value(ctx, key)?;
            let expiry = ctx.header(key)?.and_then(|header| header.expiry);
            let front = expiry.map_or_else(|| db.to_string(), |at| format!("{db}@{at}"));
            add(&mut sum, of(&[front.as_bytes(), b" ", key, b" ", &value]));
            Ok(())
        });
        visited.map_err(Failure::into_error)?;
    }
    Ok(sum)
}

/// Returns the digest of the value of one key in database `db`.
///
/// # Errors
/// The store fails.
pub fn digest_value<E: Env>(databases: &Databases<E>, context: Context, db: usize, key: &[u8]) -> Result<Digest> {
    let mut found = Digest::default();
    let looked = databases.look(&mut Plan::new(), context, db, key, &mut |ctx, key| {
        found = value(ctx, key)?;
        Ok(())
    });
    looked.map(|()| found)
}
