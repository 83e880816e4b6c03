//! Streams all databases to another store in the form of RDB contents, without writing a file.

use super::{Receiver, export};
use crate::base::{Error, Result};
use crate::command::Failure;
use crate::command::db::{DatabaseSnapshot, VisitKeyOf};
use crate::persistence::rdb::module::{Field, ModuleHead};
use crate::persistence::value::{Content, Head, Piece, PieceError, PieceResult, Shape};
use std::collections::BTreeMap;

/// Number of keys between `progress` calls.
const PROGRESS_KEYS: u64 = 1024;

/// A key that is being passed on.
struct Key<'c> {
    content: &'c mut dyn Content,
    db: u64,
    name: &'c [u8],
    expiry: Option<u64>,
    /// Set once the key has begun: whether its head was accepted.
    begun: Option<PieceResult>,
}

impl Receiver for Key<'_> {
    fn begin(&mut self, shape: Shape) {
        let head = Head { db: self.db, key: self.name, expiry: self.expiry, kind: shape.kind };
        self.begun = Some(self.content.key(head));
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        self.begun = Some(Ok(()));
        accepted(match field {
            Field::Begin(id) => {
                self.content.module_key(ModuleHead { db: self.db, key: self.name, expiry: self.expiry, id })
            }
            field => self.content.module_field(field),
        })
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        accepted(self.begun.replace(Ok(())).unwrap_or(Ok(())))?;
        accepted(self.content.piece(piece))
    }
}

fn accepted(result: PieceResult) -> Result<()> {
    result.map_err(|error| match error {
        PieceError::Wrong(why) => Error::invalid_argument(why),
        PieceError::Failed(error) => error,
    })
}

/// Passes databases whose keys are divided among `snapshots` to `content`. Calls `progress` with the number of keys so
/// far, and of all.
///
/// # Errors
/// The store fails, or `content` refuses something.
pub(crate) fn export_all(
    snapshots: &[DatabaseSnapshot],
    content: &mut dyn Content,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let mut sizes = BTreeMap::<usize, u64>::new();
    for snapshot in snapshots {
        for library in &snapshot.libraries()? {
            accepted(content.library(library))?;
        }
        for (db, (keys, _)) in snapshot.sizes().enumerate() {
            *sizes.entry(db).or_default() += keys;
        }
    }

    let mut exported = 0;
    let all = sizes.values().sum();
    for (db, keys) in sizes.into_iter().filter(|(_, keys)| *keys > 0) {
        accepted(content.database(db as u64))?;
        content.size(db as u64, keys);
        let visit: &mut VisitKeyOf<'_> = &mut |ctx, name| {
            let Some(header) = ctx.header(name)? else { return Ok(()) };
            let mut key = Key { content: &mut *content, db: db as u64, name, expiry: header.expiry, begun: None };
            export(ctx, name, header.kind, &mut key)?;
            if let Some(begun) = key.begun {
                accepted(begun)?;
                accepted(content.end_key())?;
            }
            exported += 1;
            if exported % PROGRESS_KEYS == 0 {
                progress(exported, all);
            }
            Ok(())
        };
        for snapshot in snapshots.iter().filter(|snapshot| db < snapshot.sizes().count()) {
            snapshot.visit(db, visit).map_err(Failure::into_error)?;
        }
    }
    progress(all, all);
    Ok(())
}
