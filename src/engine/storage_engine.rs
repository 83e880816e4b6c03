//! [`LSMStorageEngine`]: a minimal async interface to the default keyspace.
//!
//! It is a thin wrapper around [`AsyncDb`], which new code should use directly. Writes take effect in the order in
//! which their futures were first polled. Unlike in `AsyncDb`, a write whose future is dropped after that is always
//! completed, however many such writes are queued.

use crate::async_db::{AsyncDb, AsyncKeyspace};
use crate::base::Result;
use crate::blocking::OnCancel;
use crate::lsm::{DB, IntegrityReport, Options, Statistics, WriteBatch, WriteOptions};
use std::path::PathBuf;

/// Compaction thresholds, for applications that need no other [`Options`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionConfig {
    /// Number of L0 tables at which writes stall; see [`Options::l0_stall_files`]. Default 24.
    pub max_sstables: usize,
    /// Number of L0 tables that triggers a compaction; see [`Options::l0_compaction_files`]. Default 8.
    pub min_compaction_files: usize,
}

impl Default for CompactionConfig {
    fn default() -> CompactionConfig {
        let Options { l0_stall_files, l0_compaction_files, .. } = Options::default();
        CompactionConfig { max_sstables: l0_stall_files, min_compaction_files: l0_compaction_files }
    }
}

/// An async database handle. Clones are cheap and share the same database, which closes when the last one is dropped.
///
/// ```
/// # use aidb_engine as aidb;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> aidb::Result<()> {
/// # let dir = tempfile::tempdir().unwrap();
/// let engine = aidb::LSMStorageEngine::open(dir.path()).await?;
/// engine.put("user:1", "ada").await?;
/// engine.put("user:2", "grace").await?;
/// assert_eq!(engine.get("user:1").await?, Some(b"ada".to_vec()));
/// assert_eq!(engine.scan("user:").await?.len(), 2);
/// # engine.close().await
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct LSMStorageEngine {
    db: AsyncDb,
    keyspace: AsyncKeyspace,
}

impl LSMStorageEngine {
    /// Same as [`open`](Self::open).
    ///
    /// # Errors
    /// Same as [`DB::open`].
    pub async fn new(path: impl Into<PathBuf>) -> Result<LSMStorageEngine> {
        LSMStorageEngine::open(path).await
    }

    /// Same as [`with_compaction`](Self::with_compaction).
    ///
    /// # Errors
    /// Same as [`with_compaction`](Self::with_compaction).
    pub async fn with_config(path: impl Into<PathBuf>, config: CompactionConfig) -> Result<LSMStorageEngine> {
        LSMStorageEngine::with_compaction(path, config).await
    }

    /// Opens or creates a database in directory `path`, with default options.
    ///
    /// # Errors
    /// Same as [`DB::open`].
    pub async fn open(path: impl Into<PathBuf>) -> Result<LSMStorageEngine> {
        LSMStorageEngine::open_with(path, Options::default()).await
    }

    /// Like [`open`](Self::open), but uses the thresholds in `config`.
    ///
    /// # Errors
    /// Same as [`DB::open`]. An out-of-range field causes an [`InvalidArgument`](crate::ErrorKind::InvalidArgument)
    /// error that mentions the corresponding option.
    pub async fn with_compaction(path: impl Into<PathBuf>, config: CompactionConfig) -> Result<LSMStorageEngine> {
        let CompactionConfig { max_sstables: l0_stall_files, min_compaction_files: l0_compaction_files } = config;
        LSMStorageEngine::open_with(path, Options { l0_stall_files, l0_compaction_files, ..Options::default() }).await
    }

    /// Like [`open`](Self::open), but uses `options`.
    ///
    /// # Errors
    /// Same as [`DB::open`].
    pub async fn open_with(path: impl Into<PathBuf>, options: Options) -> Result<LSMStorageEngine> {
        let builder = DB::builder(path.into()).options(options);
        let db = builder.open_async().await?;
        Ok(LSMStorageEngine { keyspace: db.default_keyspace(), db })
    }

    /// Returns the underlying blocking database, after waiting for any writes whose futures were dropped.
    pub fn db(&self) -> &DB {
        self.db.engine.target()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    /// Same as [`DB::put`].
    ///
    /// # Durability
    /// Determined by [`Options::durability`]; by default the write is on disk once the future is ready.
    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<()> {
        let key = key.into();
        let value = value.into();
        self.write(move |batch| batch.put(key, value)).await
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<Vec<u8>>> {
        let key = key.into();
        Ok(self.keyspace.get(key).await?.map(|value| value.to_vec()))
    }

    /// Removes `key`. It is not an error if the key does not exist.
    ///
    /// # Errors
    /// Same as [`DB::delete`].
    ///
    /// # Durability
    /// Same as [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<()> {
        let key = key.into();
        self.write(move |batch| batch.delete(key)).await
    }

    /// Returns every entry whose key starts with `prefix`, in key order, from a consistent snapshot. The whole result
    /// is collected in memory.
    ///
    /// # Errors
    /// Same as [`DB::get`].
    pub async fn scan(&self, prefix: impl Into<Vec<u8>>) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let prefix = prefix.into();
        self.db
            .run(move |db| {
                db.prefix(prefix).map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec()))).collect()
            })
            .await
    }

    /// Returns the engine's statistics.
    ///
    /// # Errors
    /// Never fails at present; future errors would come from the disk.
    pub async fn get_stats(&self) -> Result<Statistics> {
        self.db.run(|db| Ok(db.statistics())).await
    }

    /// Flushes, then compacts every table down to the last level in use.
    ///
    /// # Errors
    /// Same as [`DB::force_compaction`].
    pub async fn force_compaction(&self) -> Result<()> {
        self.db.after_writes(DB::force_compaction).await
    }

    /// Reclaims WAL space; see [`DB::cleanup_wal`].
    ///
    /// # Errors
    /// Same as [`DB::flush`].
    pub async fn cleanup_wal(&self) -> Result<u64> {
        self.db.after_writes(DB::cleanup_wal).await
    }

    /// Reads every table and verifies its integrity.
    ///
    /// # Errors
    /// Same as [`DB::validate_integrity`].
    pub async fn validate_integrity(&self) -> Result<IntegrityReport> {
        self.db.run(DB::validate_integrity).await
    }

    /// Closes the database for all clones.
    ///
    /// # Errors
    /// Same as [`DB::close`].
    pub async fn close(&self) -> Result<()> {
        self.db.close().await
    }

    async fn write(&self, fill: impl FnOnce(&mut WriteBatch)) -> Result<()> {
        let mut batch = WriteBatch::new();
        fill(&mut batch);
        self.db.commit(batch, WriteOptions::default(), OnCancel::Run).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ErrorKind;
    use crate::blocking::tests::abandon;

    #[tokio::test]
    async fn calls_match_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let engine = LSMStorageEngine::open(dir.path()).await.unwrap();
        for number in 0..100u8 {
            engine.put([b'a', number], [number]).await.unwrap();
        }

        engine.delete([b'a', 7]).await.unwrap();
        engine.put("b", "outside of the prefix").await.unwrap();
        assert_eq!(engine.get([b'a', 7]).await.unwrap(), None);
        let expected: Vec<_> = (0..100).filter(|n| *n != 7).map(|n| (vec![b'a', n], vec![n])).collect();
        assert_eq!(engine.scan("a").await.unwrap(), expected);
        assert_eq!(engine.cleanup_wal().await.unwrap(), 0, "one segment is kept");
        engine.force_compaction().await.unwrap();
        assert!(engine.validate_integrity().await.unwrap().is_sound());
        let stats = engine.get_stats().await.unwrap();
        assert_eq!((stats.write_operations, stats.read_operations, stats.sstable_count), (102, 1, 1));
        assert_eq!(stats.total_size, stats.table_bytes());
        engine.close().await.unwrap();
        assert_eq!(engine.get("b").await.unwrap_err().kind(), &ErrorKind::Closed);
        let config = CompactionConfig { max_sstables: 20, min_compaction_files: 6 };
        let engine = LSMStorageEngine::with_config(dir.path(), config).await.unwrap();
        assert_eq!(engine.scan("a").await.unwrap(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn no_call_times_out_under_a_paused_clock() {
        let dir = tempfile::tempdir().unwrap();
        let calls = async {
            let engine = LSMStorageEngine::open(dir.path()).await?;
            engine.put("key", "value").await?;
            engine.force_compaction().await?;
            assert!(engine.get("key").await?.is_some());
            engine.close().await
        };
        tokio::time::timeout(std::time::Duration::from_millis(1), calls).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_config_out_of_range_names_the_option() {
        let dir = tempfile::tempdir().unwrap();
        let config = CompactionConfig { max_sstables: 2, ..CompactionConfig::default() };
        let error = LSMStorageEngine::with_compaction(dir.path(), config).await.unwrap_err();
        assert!(error.to_string().contains("l0_stall_files is 2"), "{error}");
    }

    #[tokio::test]
    async fn an_abandoned_write_never_overtakes_a_later_one() {
        let dir = tempfile::tempdir().unwrap();
        let engine = LSMStorageEngine::open(dir.path()).await.unwrap();
        for key in 0..10u8 {
            abandon(engine.put([key], vec![key; 1 << 20]));
            match key % 2 {
                0 => engine.put([key], "newer").await.unwrap(),
                _ => engine.db().put([key], "newer").unwrap(),
            }
        }

        abandon(engine.put("last", "newer"));
        drop(engine);
        let all = LSMStorageEngine::open(dir.path()).await.unwrap().scan("").await.unwrap();
        assert_eq!(all.iter().filter(|(_, value)| value == b"newer").count(), 11);
    }

    #[tokio::test]
    async fn an_abandoned_open_does_not_block_the_next() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..5 {
            abandon(LSMStorageEngine::open(dir.path()));
            LSMStorageEngine::open(dir.path()).await.unwrap();
        }
    }
}
