//! Reading a store: the methods of [`Aof`] that return cursors and records.
//!
//! Reads may run on any thread, concurrently with any number of appenders; see [`Cursor`].

use super::super::reader_pool::ReaderStats;
use super::view::StoreView;
use super::*;
use crate::aof::archive::remote::{self, RemoteSegments};
use crate::aof::cursor::{Cursor, CursorStart, Record};

/// Creates the store's reader pool.
pub(super) fn readers(
    log: &Log,
    config: &AofConfig,
    manifest: &Arc<Manifest>,
    remote: Option<Arc<RemoteSegments>>,
) -> Arc<ReaderPool> {
    let chain = Arc::new(remote::chain(log.clone(), manifest.clone(), remote));
    ReaderPool::new(chain, config.open_segments_max, config.readers_max)
}

impl Aof {
    /// Returns a cursor that begins at `from`.
    ///
    /// ```
    /// # mod aidb { pub use {aidb_engine::*, aidb_env as env}; }
    /// use aidb::aof::{Aof, AofConfig, CursorStart, Until};
    /// use aidb::env::Env;
    /// # let dir = tempfile::tempdir()?;
    /// let (aof, _report) = Aof::open(Env::current(), dir.path(), AofConfig::default())?;
    /// aof.append_batch(&["first", "second", "third"])?.wait()?;
    /// let mut cursor = aof.cursor(CursorStart::TailMinus(2))?.until(Until::Count(1));
    /// while let Some(record) = cursor.next_ref() {
    ///     assert_eq!(record?.bytes, b"second");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`ReaderLimitExceeded`](crate::log::LogError::ReaderLimitExceeded) if there are
    /// [`readers_max`](AofConfig::readers_max) cursors.
    pub fn cursor(&self, from: CursorStart) -> Result<Cursor> {
        self.shared.check_process()?;
        self.shared.readers.cursor(from)
    }

    /// Returns the record `id`, if it is durable.
    ///
    /// # Errors
    /// [`Truncated`](crate::log::LogError::Truncated), [`NotYet`](crate::log::LogError::NotYet),
    /// [`Corruption`](crate::ErrorKind::Corruption) with the file and offset, or a read error.
    pub fn read(&self, id: u64) -> Result<Record> {
        self.shared.check_process()?;
        self.shared.readers.read(id)
    }

    /// Returns cursor and segment cache statistics.
    pub fn reader_stats(&self) -> ReaderStats {
        self.shared.readers.stats()
    }
}

impl Aof {
    /// Opens the store in `dir` for reading only, with or without a live writer.
    ///
    /// Takes no lock and changes nothing. Truncated records are hidden. Archived segments are visible if `config` has
    /// their archive, otherwise only local ones are. By default the end is the position that the log itself records as
    /// durable, see `log::view::ReadOnlyChain`.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) if the directory does not exist,
    /// [`Corruption`](crate::ErrorKind::Corruption) for a bad segment header, missing segment or corrupt manifest, or
    /// an I/O error.
    pub fn open_read_only(env: Env, dir: impl AsRef<Path>, config: AofConfig) -> Result<AofReader> {
        Self::open_dir_read_only(env, dir.as_ref(), config)
    }

    fn open_dir_read_only(env: Env, dir: &Path, config: AofConfig) -> Result<AofReader> {
        config.validate()?;
        let view = StoreView::open(env, dir, &config)?;
        let readers = ReaderPool::new(view.clone(), config.open_segments_max, config.readers_max);
        Ok(AofReader { view, readers })
    }
}

/// A store opened for reading only, by [`Aof::open_read_only`].
pub struct AofReader {
    pub(super) view: Arc<StoreView>,
    pub(super) readers: Arc<ReaderPool>,
}

impl std::fmt::Debug for AofReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.view.fmt(f)
    }
}

impl AofReader {
    /// Returns a cursor that begins at `from`. A following cursor lists the directory every few milliseconds.
    ///
    /// # Errors
    /// Same as [`Aof::cursor`].
    pub fn cursor(&self, from: CursorStart) -> Result<Cursor> {
        self.readers.cursor(from)
    }

    /// Returns record `id` if the log marks it as durable.
    ///
    /// # Errors
    /// Same as [`Aof::read`].
    pub fn read(&self, id: u64) -> Result<Record> {
        self.readers.read(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogError;
    use crate::log::names::segment_name;
    use aidb_env::{read_file, write_file_atomic};
    use parking_lot::Mutex;

    #[test]
    fn truncated_records_are_hidden_and_followers_end_with_the_last_handle() {
        let dir = tempfile::tempdir().unwrap();
        let (aof, _) = Aof::open(Env::current(), dir.path(), AofConfig::default()).unwrap();
        for number in 0..10u8 {
            drop(aof.append(&[number]).unwrap());
        }

        aof.flush().unwrap();
        aof.truncate_before(4).unwrap();
        let ids: Vec<u64> = aof.cursor(CursorStart::First).unwrap().map(|record| record.unwrap().id).collect();
        assert_eq!(ids, (4..=10).collect::<Vec<_>>());
        assert_eq!(aof.read(4).unwrap().bytes[..], [3]);
        assert_eq!(LogError::of(&aof.read(3).unwrap_err()), Some(&LogError::Truncated { id: 3, first: 4 }));
        assert_eq!(LogError::of(&aof.read(11).unwrap_err()), Some(&LogError::NotYet { id: 11, next: 11 }));
        let mut follower = aof.cursor(CursorStart::TailMinus(2)).unwrap().follow(true);

        // The first read finds the tail.
        let first = follower.next_ref().unwrap().unwrap().id;
        let seen = Arc::new(Mutex::new(vec![first]));
        let into = Arc::clone(&seen);
        let thread =
            Env::current().spawn("follower", move || into.lock().extend(follower.map(|record| record.unwrap().id)));
        aof.append_sync(b"eleven").unwrap();
        drop(aof);
        assert!(thread.unwrap().join());
        assert_eq!(*seen.lock(), [9, 10, 11]);
    }

    #[test]
    fn a_reader_does_not_take_corruption_for_the_end() {
        for len in [20, 2_000, 200_000] {
            let dir = tempfile::tempdir().unwrap();
            let (aof, _) = Aof::open(Env::current(), dir.path(), AofConfig::default()).unwrap();
            for number in 1..=5u8 {
                aof.append_sync(&vec![number; len]).unwrap();
            }
            aof.close().unwrap();

            let path = dir.path().join(segment_name(1));
            let mut bytes = read_file(Env::current().disk(), &path).unwrap();
            let third = bytes.windows(20).position(|window| window == [3; 20]).unwrap();
            bytes[third + 10] ^= 1;
            write_file_atomic(Env::current().disk(), &path, &bytes).unwrap();

            let reader = Aof::open_read_only(Env::current(), dir.path(), AofConfig::default()).unwrap();
            let ids = |from| {
                let records = reader.cursor(from).unwrap();
                Vec::from_iter(
                    records.map(|record| record.map(|record| record.id).map_err(|error| error.is_corruption())),
                )
            };
            assert_eq!(ids(CursorStart::First), [Ok(1), Ok(2), Err(true)]);
            assert_eq!(ids(CursorStart::TailMinus(4)).last(), Some(&Err(true)));
            assert!(reader.read(3).unwrap_err().is_corruption());
            assert!(!reader.verify().unwrap().is_clean());
        }
    }

    #[test]
    fn a_concurrent_reader_matches_the_writer_and_both_verify() {
        let dir = tempfile::tempdir().unwrap();
        let config = AofConfig { segment_bytes: 8192, ..AofConfig::default() };
        let (aof, _) = Aof::open(Env::current(), dir.path(), config.clone()).unwrap();
        let reader = Aof::open_read_only(Env::current(), dir.path(), config).unwrap();
        let mut follower = reader.cursor(CursorStart::First).unwrap().follow(true);
        for number in 0..50u8 {
            aof.append_sync(&[number; 700]).unwrap();
            // The next append records that the one before was durable.
            if number > 0 {
                let record = follower.next_ref().unwrap().unwrap();
                assert_eq!((record.id, record.bytes), (u64::from(number), &[number - 1; 700][..]));
            }
        }

        let report = aof.verify().unwrap();
        assert!(report.is_clean() && report.records == 50, "{report:?}");
        aof.close().unwrap();
        assert_eq!(reader.read(50).unwrap().bytes[..], [49; 700]);
        let report = reader.verify().unwrap();
        assert!(report.is_clean() && report.records == 50, "{report:?}");
    }
}
