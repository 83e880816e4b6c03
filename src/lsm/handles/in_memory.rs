//! Databases in memory, mostly for tests.

use super::db::{DB, Engine};
use crate::base::Result;
use crate::env::{StdEnv, new_dir_in_memory};
use crate::lsm::parts::options::Options;

impl Engine<StdEnv> {
    /// Opens an empty database in memory, for tests and for data that may be lost. It has the same type and functions as any other.
    ///
    /// The data is lost when the database is closed or its last clone is dropped; a forked child cannot use it. Its [`path`](Engine::path)
    /// names no file of the operating system. [Checkpoints](Engine::checkpoint) and [backups](Engine::backup) can be written to the disk,
    /// and opened there.
    ///
    /// ```
    /// fn visit(db: &aidb::DB) -> aidb::Result<()> {
    ///     db.put("visited", "yes")
    /// }
    ///
    /// let db = aidb::DB::open_in_memory(aidb::Options::default())?;
    /// visit(&db)?;
    /// assert_eq!(db.get("visited")?.unwrap(), b"yes");
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for an option out of range.
    ///
    /// # Durability
    /// None: nothing survives the process, whatever the options are. Requested syncs cost almost nothing.
    pub fn open_in_memory(options: Options) -> Result<DB> {
        Engine::open_in(StdEnv, new_dir_in_memory(), Options { create_if_missing: true, ..options })
    }
}
