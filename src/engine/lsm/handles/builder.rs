//! [`Builder`]: configures and opens a database.

use super::db::DB;
use super::ops::read_only::ReadOnly;
use crate::base::Result;
use crate::base::release::Release;
use crate::lsm::config::declarations::Declarations;
use crate::lsm::config::options::{Durability, KeyspaceOptions, Options};
use crate::lsm::config::prefix_filter::PrefixFilter;
use aidb_env::{Env, new_dir_in_memory};
use std::path::{Path, PathBuf};

/// Configures and opens a database. Start with [`DB::builder`].
///
/// Settings are not stored in the database, so pass the same ones every time you open it.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::lsm::merge::AddI64;
/// use aidb::{DB, KeyspaceOptions};
/// use std::sync::Arc;
///
/// # let dir = tempfile::tempdir()?;
/// let counters = KeyspaceOptions { merge_operator: Some(Arc::new(AddI64)), ..KeyspaceOptions::default() };
/// let db = DB::builder(&dir).memory(512 << 20).keyspace("visits", counters).open()?;
///
/// let visits = db.find_keyspace("visits").expect("declared above");
/// visits.merge("/home", 1i64.to_le_bytes())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is opened"]
pub struct Builder {
    pub(crate) path: PathBuf,
    options: Options,
    memory_bytes: Option<usize>,
    durability: Option<Durability>,
    compatible_with: Option<Release>,
    declarations: Declarations,
}

impl DB {
    /// Returns a builder for the database in the directory `path`, which is created if it does not exist.
    pub fn builder(path: impl AsRef<Path>) -> Builder {
        Builder {
            path: path.as_ref().to_path_buf(),
            options: Options::default(),
            memory_bytes: None,
            durability: None,
            compatible_with: None,
            declarations: Declarations::default(),
        }
    }

    /// Returns a builder for an empty [in-memory database](DB::open_in_memory), which is convenient for unit tests.
    pub fn builder_in_memory() -> Builder {
        DB::builder(new_dir_in_memory())
    }
}

impl Builder {
    /// Sets the memory budget of the whole database, in bytes. The minimum is 4 MiB.
    ///
    /// Memtables, indexes and compactions get their shares, and the block cache gets what is left, which is about
    /// 40%. Sizes that you changed from their defaults through [`options`](Self::options) remain upper limits.
    ///
    /// Without a budget, the block cache has 64 MiB and each map or keyspace has its own 64 MiB memtables.
    pub fn memory(mut self, bytes: usize) -> Builder {
        self.memory_bytes = Some(bytes);
        self
    }

    /// Sets how durable a write is when it returns. The default, [`Durability::Sync`], survives a power loss.
    pub fn durability(mut self, durability: Durability) -> Builder {
        self.durability = Some(durability);
        self
    }

    /// Writes only formats that `release` can read, so that you can still downgrade to it. Opening fails if it is older
    /// than [`Release::PREVIOUS`].
    pub fn compatible_with(mut self, release: Release) -> Builder {
        self.compatible_with = Some(release);
        self
    }

    /// Sets all other options. The builder's own methods take precedence, in whichever order you call them.
    pub fn options(mut self, options: Options) -> Builder {
        self.options = options;
        self
    }

    /// Declares a keyspace, or sets the options of the map with this name.
    ///
    /// The options take effect before the first read, flush or compaction. Opening the database for writing creates
    /// the keyspace if necessary, and [`DB::find_keyspace`] returns it.
    pub fn keyspace(mut self, name: &str, options: KeyspaceOptions) -> Builder {
        self.declarations.add(name, options);
        self
    }

    /// Speeds up scans within one key prefix in the keyspace or map with this name, where `""` is the default keyspace.
    ///
    /// See [`PrefixFilter`] for an example. This does not create the keyspace.
    pub fn prefix_filter(mut self, keyspace: &str, filter: PrefixFilter) -> Builder {
        self.declarations.set_prefix_filter(keyspace, filter);
        self
    }

    /// Puts a disk limit in force before the first compaction, which could otherwise merge all the small tables that
    /// were written under that limit into one.
    #[doc(hidden)]
    pub fn disk_limit(mut self, limit: Option<crate::lsm::DiskLimit>) -> Builder {
        self.declarations.disk_limit = limit;
        self
    }

    /// Opens the database for blocking use.
    ///
    /// # Errors
    /// Same as [`DB::open`] and [`DB::keyspace`] for each declared keyspace.
    pub fn open(self) -> Result<DB> {
        self.open_in(Env::current())
    }

    /// Opens the database in another environment, such as the simulator.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub fn open_in(self, env: Env) -> Result<DB> {
        DB::open_dir(env, &self.path, self.effective_options(), self.declarations)
    }

    /// Opens the database for reading, even while another process writes to it. This creates and changes nothing.
    ///
    /// # Errors
    /// Same as [`DB::open_read_only`].
    pub fn open_read_only(self) -> Result<ReadOnly> {
        self.open_read_only_in(Env::current())
    }

    /// Opens the database for reading in another environment, such as the simulator.
    ///
    /// # Errors
    /// Same as [`DB::open_read_only`].
    pub fn open_read_only_in(self, env: Env) -> Result<ReadOnly> {
        DB::open_dir_read_only(env, &self.path, self.effective_options(), self.declarations)
    }

    fn effective_options(&self) -> Options {
        let options = Options {
            durability: self.durability.unwrap_or(self.options.durability),
            compatible_with: self.compatible_with.or(self.options.compatible_with),
            ..self.options.clone()
        };
        match self.memory_bytes {
            Some(bytes) => options.sized_for(bytes),
            None => options,
        }
    }
}
