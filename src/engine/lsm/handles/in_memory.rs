//! In-memory databases, mostly for tests.

use super::db::DB;
use crate::base::Result;
use crate::lsm::config::options::Options;
use aidb_env::{Env, new_dir_in_memory};

impl DB {
    /// Opens an empty in-memory database, for tests and temporary data. It has the same type and API as one on disk.
    ///
    /// The data is lost when the database is closed or its last clone is dropped, and a forked child cannot use it. Its
    /// [`path`](DB::path) does not exist in the file system. To persist it, write a
    /// [checkpoint](DB::checkpoint) or [backup](DB::backup) to disk.
    ///
    /// ```
    /// # use aidb_engine as aidb;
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
        DB::open_in(Env::current(), new_dir_in_memory(), Options { create_if_missing: true, ..options })
    }
}
