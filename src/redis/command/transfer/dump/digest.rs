//! Value digests for tests. They are independent of the storage layout, so a value can be compared before and after a
//! reload.
//!
//! Order is significant for lists and streams, but not for sets, sorted sets and hashes. A consumer's last-seen time is
//! excluded because it is not replicated.

use super::{Receiver, export};
use crate::command::db::{Ctx, DatabaseSnapshot};
use crate::command::{Context, Databases, Failure, Plan};
use crate::persistence::rdb::module::Field;
use crate::persistence::value::{Kind, Piece, Shape};
use aidb_engine::base::Result;
use sha2::{Digest as _, Sha256};

/// A digest; all zeros for an empty value.
pub type Digest = [u8; 20];

#[derive(Default)]
struct ValueHasher {
    is_ordered: bool,
    ordered: Sha256,
    unordered: Digest,
}

impl Receiver for ValueHasher {
    fn begin(&mut self, shape: Shape) {
        self.is_ordered = matches!(shape.kind, Kind::List | Kind::Stream);
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        match field {
            Field::Bytes { part, .. } => self.ordered.update(part),
            field => self.ordered.update(format!("{field:?}\n")),
        }
        Ok(())
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        match piece {
            // Hash the raw bytes, so that the digest does not depend on how the string is chunked.
            Piece::Text(bytes) => self.ordered.update(bytes),
            Piece::Consumer { name, .. } => self.ordered.update(format!("Consumer {name:?}\n")),
            piece if self.is_ordered => self.ordered.update(format!("{piece:?}\n")),
            piece => xor_into(&mut self.unordered, hash_parts(&[format!("{piece:?}").as_bytes()])),
        }
        Ok(())
    }
}

fn hash_parts(parts: &[&[u8]]) -> Digest {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part);
    }
    let hash = hasher.finalize();
    std::array::from_fn(|at| hash[at])
}

fn xor_into(sum: &mut Digest, other: Digest) {
    for (byte, other) in sum.iter_mut().zip(other) {
        *byte ^= other;
    }
}

/// Returns the digest of a key's value; all zeros if there is no such key.
fn value(ctx: &mut Ctx<'_>, key: &[u8]) -> std::result::Result<Digest, Failure> {
    let Some(header) = ctx.header(key)? else { return Ok(Digest::default()) };
    let mut value = ValueHasher::default();
    export(ctx, key, header.kind, &mut value)?;
    let has_expiry = [u8::from(header.expiry.is_some())];
    let ordered = value.ordered.finalize();
    Ok(hash_parts(&[header.kind.name().as_bytes(), &has_expiry, &ordered, &value.unordered]))
}

/// Returns the digest of all keys with their values and expiry times.
///
/// # Errors
/// Fails if a store read fails.
pub fn digest(snapshot: &DatabaseSnapshot) -> Result<Digest> {
    let mut sum = Digest::default();
    for db in 0..snapshot.sizes().count() {
        let visited = snapshot.visit(db, &mut |ctx, key| {
            let value = value(ctx, key)?;
            let expiry = ctx.header(key)?.and_then(|header| header.expiry);
            let prefix = expiry.map_or_else(|| db.to_string(), |at| format!("{db}@{at}"));
            xor_into(&mut sum, hash_parts(&[prefix.as_bytes(), b" ", key, b" ", &value]));
            Ok(())
        });
        visited.map_err(Failure::into_error)?;
    }
    Ok(sum)
}

/// Returns a digest of the value stored under `key` in database `db`.
///
/// # Errors
/// Fails if a store read fails.
pub fn digest_value(databases: &Databases, context: Context, db: usize, key: &[u8]) -> Result<Digest> {
    let mut found = Digest::default();
    let result = databases.look(&mut Plan::new(), context, db, key, &mut |ctx, key| {
        found = value(ctx, key)?;
        Ok(())
    });
    result.map(|()| found)
}
