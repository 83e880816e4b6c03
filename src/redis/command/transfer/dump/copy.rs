//! Streams all databases to another store in the form of RDB contents, without writing a file.

use super::{Receiver, export};
use crate::command::Failure;
use crate::command::db::{DatabaseSnapshot, VisitKeyOf};
use crate::persistence::rdb::module::{Field, ModuleHead};
use crate::persistence::value::{Content, Head, Piece, PieceError, PieceResult, Shape};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};

/// Number of keys between `progress` calls.
const PROGRESS_KEYS: u64 = 1024;

/// Forwards one key's value to a [`Content`].
struct KeyForwarder<'c> {
    content: &'c mut dyn Content,
    db: u64,
    name: &'c [u8],
    expiry: Option<u64>,
    /// Whether `content` accepted the key's header, or `None` if it has not been sent yet.
    header_result: Option<PieceResult>,
}

impl Receiver for KeyForwarder<'_> {
    fn begin(&mut self, shape: Shape) {
        let head = Head { db: self.db, key: self.name, expiry: self.expiry, kind: shape.kind };
        self.header_result = Some(self.content.key(head));
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        self.header_result = Some(Ok(()));
        convert_error(match field {
            Field::Begin(id) => {
                self.content.module_key(ModuleHead { db: self.db, key: self.name, expiry: self.expiry, id })
            }
            field => self.content.module_field(field),
        })
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        convert_error(self.header_result.replace(Ok(())).unwrap_or(Ok(())))?;
        convert_error(self.content.piece(piece))
    }
}

fn convert_error(result: PieceResult) -> Result<()> {
    result.map_err(|error| match error {
        PieceError::Wrong(reason) => Error::invalid_argument(reason),
        PieceError::Failed(error) => error,
    })
}

/// Exports databases whose keys are spread across `snapshots` to `content`. Calls `progress` with the number of keys
/// exported so far and the total.
///
/// # Errors
/// Fails if a store read fails or `content` rejects the data.
pub(crate) fn export_all(
    snapshots: &[DatabaseSnapshot],
    content: &mut dyn Content,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<()> {
    let mut sizes = SortedMap::<usize, u64>::new();
    for snapshot in snapshots {
        for library in &snapshot.libraries()? {
            convert_error(content.library(library))?;
        }
        for (db, (keys, _)) in snapshot.sizes().enumerate() {
            *sizes.entry(db).or_default() += keys;
        }
    }

    let mut exported = 0;
    let total = sizes.values().sum();
    for (db, keys) in sizes.into_iter().filter(|(_, keys)| *keys > 0) {
        convert_error(content.database(db as u64))?;
        content.size(db as u64, keys);
        let visit: &mut VisitKeyOf<'_> = &mut |ctx, name| {
            let Some(header) = ctx.header(name)? else { return Ok(()) };
            let mut key = KeyForwarder {
                content: &mut *content,
                db: db as u64,
                name,
                expiry: header.expiry,
                header_result: None,
            };
            export(ctx, name, header.kind, &mut key)?;
            if let Some(header_result) = key.header_result {
                convert_error(header_result)?;
                convert_error(content.end_key())?;
            }
            exported += 1;
            if exported % PROGRESS_KEYS == 0 {
                progress(exported, total);
            }
            Ok(())
        };
        for snapshot in snapshots.iter().filter(|snapshot| db < snapshot.sizes().count()) {
            snapshot.visit(db, visit).map_err(Failure::into_error)?;
        }
    }
    progress(total, total);
    Ok(())
}
