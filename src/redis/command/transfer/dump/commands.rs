//! Writes a snapshot as the commands that recreate it, for use as a command log's base file when the RDB preamble is
//! disabled.

use super::{Receiver, export};
use crate::command::db::DatabaseSnapshot;
use crate::command::{Failure, types};
use crate::persistence::append_only::CommandFile;
use crate::persistence::value::{Piece, Shape};
use aidb_engine::base::Result;
use aidb_env::Env;
use std::path::Path;

/// Writes one key's value to a command file.
struct Writer<'f> {
    file: &'f mut CommandFile,
    key: &'f [u8],
    expiry: Option<u64>,
}

impl Receiver for Writer<'_> {
    fn begin(&mut self, shape: Shape) {
        self.file.begin_key(self.key, self.expiry, shape);
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        self.file.piece(piece)
    }
}

/// Writes `snapshot` as commands to the file at `path`, and returns the file size.
///
/// # Durability
/// The file survives a power loss once this returns.
///
/// # Errors
/// Fails if reading the store or writing the file fails.
pub fn save_commands(env: &Env, snapshot: &DatabaseSnapshot, path: &Path) -> Result<u64> {
    let mut file = CommandFile::create_guarded(env, path, snapshot.export_guard.clone())?;
    snapshot.visit_libraries(&mut |library| file.command(&[b"FUNCTION", b"LOAD", b"REPLACE", library]))?;

    for db in 0..snapshot.sizes().count() {
        let mut is_first = true;
        let visited = snapshot.visit(db, &mut |ctx, key| {
            let Some(header) = ctx.header(key)? else { return Ok(()) };
            if std::mem::take(&mut is_first) {
                file.command(&[b"SELECT", db.to_string().as_bytes()])?;
            }
            if let Some(module) = types::of(header.kind).module() {
                (module.rewrite)(ctx, key, &mut |args| file.command(args))?;
                return Ok(header
                    .expiry
                    .map_or(Ok(()), |at| file.command(&[b"PEXPIREAT", key, at.to_string().as_bytes()]))?);
            }
            export(ctx, key, header.kind, &mut Writer { file: &mut file, key, expiry: header.expiry })?;
            Ok(file.end_key()?)
        });
        visited.map_err(Failure::into_error)?;
    }
    file.finish()
}
