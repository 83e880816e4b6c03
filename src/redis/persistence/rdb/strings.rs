//! Saves and loads string maps as RDB snapshots, for applications that do not run a server.

use super::read::read_file;
use super::save::Saver;
use super::write::{Body, put_database};
use crate::persistence::value::{Content, Head, Kind, Piece, PieceError, PieceResult, Shape};
use aidb_engine::base::Result;
use aidb_env::Env;
use bytes::Bytes;
use std::path::Path;

/// Maps each key in a database to its string value and optional expiry, in milliseconds since 1970.
#[allow(clippy::disallowed_types, reason = "applications use this map type, and its order affects only the file")]
pub type DatabaseData = std::collections::HashMap<String, (Bytes, Option<u64>)>;

/// Saves `databases`, numbered from 0, to an RDB file that any Redis server can load.
pub fn save_strings(env: &Env, path: &Path, databases: &[DatabaseData]) -> Result<()> {
    let mut saver = Saver::create(env, path, super::format::VERSION, Default::default())?;
    for (db, data) in databases.iter().enumerate() {
        let expires = data.values().filter(|(_, expiry)| expiry.is_some()).count();
        put_database(&mut saver.out, db as u64, data.len() as u64, expires as u64);
        for (key, (value, expiry)) in data {
            let shape = Shape { kind: Kind::String, len: value.len() as u64, first_expiry: None };
            let mut body = Body::of_key(&mut saver.out, super::format::VERSION, key.as_bytes(), *expiry, shape, true);
            body.piece(&mut saver.out, Piece::Text(value));
            let is_complete = body.end(&mut saver.out);
            debug_assert!(is_complete, "a string is one piece");
            saver.spill()?;
        }
    }
    saver.finish().map(drop)
}

/// Loads an RDB file written by [`save_strings`] or by any Redis server, skipping expired keys.
///
/// # Errors
/// [`ErrorKind::Persistence`](aidb_engine::ErrorKind::Persistence) with the offset if the file is corrupt or contains
/// anything but strings with UTF-8 keys (use the server or `aidb import` for other data). I/O errors are propagated.
pub fn load_strings(env: &Env, path: &Path) -> Result<Vec<DatabaseData>> {
    let mut loader = StringLoader { now_ms: env.wall().millis(), databases: Vec::new(), current: None };
    read_file(env, path, &mut loader, &mut |_, _| ())?;
    Ok(loader.databases)
}

struct StringLoader {
    now_ms: u64,
    databases: Vec<DatabaseData>,
    current: Option<(usize, String, Option<u64>)>,
}

impl Content for StringLoader {
    fn library(&mut self, _: &[u8]) -> PieceResult {
        Err(PieceError::Wrong("this API cannot return a function library: use the server or `aidb import`".into()))
    }

    fn database(&mut self, db: u64) -> PieceResult {
        const DATABASES_MAX: usize = 1 << 16;
        let count = usize::try_from(db).unwrap_or(usize::MAX).saturating_add(1);
        if count > DATABASES_MAX {
            return Err(PieceError::Wrong(format!(
                "database {db} is out of range: at most {DATABASES_MAX} are supported"
            )));
        }
        if self.databases.len() < count {
            self.databases.resize_with(count, DatabaseData::new);
        }
        Ok(())
    }

    fn key(&mut self, head: Head<'_>) -> PieceResult {
        let key = String::from_utf8(head.key.to_vec());
        let key =
            key.map_err(|_| PieceError::Wrong(format!("key {:?} is not text", String::from_utf8_lossy(head.key))))?;
        if head.kind != Kind::String {
            return Err(PieceError::Wrong(format!(
                "key {key:?} is not a string: load this file with the server or `aidb import`"
            )));
        }
        self.database(head.db)?;
        self.current = Some((head.db as usize, key, head.expiry));
        Ok(())
    }

    fn piece(&mut self, piece: Piece<'_>) -> PieceResult {
        let (Piece::Text(text), Some((db, key, expiry))) = (piece, self.current.take()) else { return Ok(()) };
        if expiry.is_some_and(|expiry| expiry <= self.now_ms) {
            return Ok(());
        }
        let value = (Bytes::copy_from_slice(text), expiry);
        match self.databases[db].insert(key.clone(), value) {
            Some(_) => Err(PieceError::Wrong(format!("duplicate key {key:?}"))),
            None => Ok(()),
        }
    }

    fn end_key(&mut self) -> PieceResult {
        Ok(())
    }
}
