//! Checks what an idle database must eventually do on its own, in whatever state the run has left it.
//!
//! Clients flush, compact and reopen the database so often that a background job which never runs goes unnoticed. After
//! the last step, this creates work for one job, leaves the engine alone, and watches its files.
//!
//! **Invariant:** every job finishes within [`DEADLINE`], after which removed data takes at most the space of its
//! tombstones. **Tripped by** `scrub_never_starts`.

use super::client::Caller;
use super::edits::Edit;
use super::may_lack_space;
use super::op::Span;
use super::options::COLD_DIR;
use super::recorder::DIR;
use super::repair::has_injected_corruption;
use super::workload::IdleJob;
use crate::check::value::{KeyId, Stamp, StepId};
use aidb::Result;
use aidb::env::OpenMode;
use aidb_engine::log::verify::verify;
use aidb_sim::Simulated;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(300);
const POLLS: u32 = 30;
const SCRUB_INTERVAL: Duration = Duration::from_secs(100);
const TTL: Duration = Duration::from_secs(20);
/// The amount of data that is added before everything is removed, so that there is always some.
const BALLAST_BYTES: u32 = 32_000;
/// A value of this size fills any memtable.
const LARGE_VALUE_BYTES: u32 = 64 << 10;
/// The values of an even step do not compress, and the compaction filter keeps them.
const BALLAST_STEP: StepId = 0;

pub(super) fn check(caller: &Caller<'_>) {
    let Some(job) = caller.workload().settings.idle_job else { return };
    // The rows of an indexed map are not its only data.
    if caller.workload().is_indexed() {
        return;
    }
    if caller.shared.failed() || has_injected_corruption() || may_lack_space(caller.env) {
        return;
    }

    let finishes = |is_done: &dyn Fn() -> bool| {
        (0..POLLS).any(|_| {
            caller.env.sleep(DEADLINE / POLLS);
            is_done()
        })
    };
    match caller.create_work(job) {
        Ok(is_done) if finishes(&*is_done) => {}
        Ok(_) => {
            let message = format!("a background job missed its deadline: {job:?}, with {:?}", caller.data_files());
            caller.shared.fail("no-progress", message);
        }
        Err(error) => caller.shared.record_error(|| format!("creating work for {job:?}"), &error),
    }
}

impl Caller<'_> {
    /// Returns the test for whether the job has finished.
    fn create_work(&self, job: IdleJob) -> Result<Box<dyn Fn() -> bool + '_>> {
        let engine = &self.opened.engine;
        let keys = 0..self.keys().count();
        for name in engine.keyspaces().iter().filter(|name| super::scratch::is_scratch(name)) {
            engine.drop_keyspace(name)?;
        }

        let stamp = Stamp::put(BALLAST_STEP, 20 + BALLAST_BYTES / u32::from(keys.end));
        let ttl = (job == IdleJob::DropExpired).then_some(TTL);
        self.apply_each(keys.clone().map(|key| Edit::Put { key, stamp, ttl }))?;
        match job {
            IdleJob::Flush => {
                self.add_idle_keyspace()?;
                let seq = engine.visible_seq();
                // Fill every keyspace's memtable, which the next write then replaces.
                let large = Stamp::put(BALLAST_STEP, LARGE_VALUE_BYTES);
                self.apply_each([0, keys.end - 1, 0, keys.end - 1].map(|key: KeyId| Edit::put(key, large)))?;
                return Ok(Box::new(move || engine.flushed_seq() >= seq));
            }
            IdleJob::TrimWal => {
                engine.flush()?;
                return Ok(Box::new(|| self.is_wal_trimmed()));
            }
            _ => engine.force_compaction()?,
        }

        match job {
            IdleJob::Scrub => {
                engine.set_scrub_every(Some(SCRUB_INTERVAL))?;
                self.env.sleep(SCRUB_INTERVAL);
                self.corrupt_a_file();
                return Ok(Box::new(|| !engine.corruption_errors().is_empty()));
            }
            IdleJob::DropDeleted => self.apply_each(keys.clone().map(|key| Edit::Delete { key }))?,
            IdleJob::DropDeletedRange => self.apply_each([Edit::DeleteRange(Span::all(self.keys()))])?,
            IdleJob::PurgeObsolete => {
                let _reader = engine.iter();
                self.apply_each([Edit::DeleteRange(Span::all(self.keys()))])?;
                engine.force_compaction()?;
                self.env.sleep(Duration::from_secs(self.env.rand_u64() % 2 * 20));
            }
            IdleJob::Flush | IdleJob::TrimWal | IdleJob::DropExpired => {}
        }
        if matches!(job, IdleJob::DropDeleted | IdleJob::DropDeletedRange) {
            engine.flush()?;
        }
        let data_bytes = || self.data_files().iter().map(|(_, bytes)| bytes).sum::<u64>();
        Ok(Box::new(move || data_bytes() < u64::from(BALLAST_BYTES) / 2))
    }

    /// Writes once to a new keyspace, if a large value elsewhere must get it flushed for pinning too much of the WAL.
    fn add_idle_keyspace(&self) -> Result<()> {
        if !self.workload().has_wal() || self.workload().options.wal_bytes_max >= LARGE_VALUE_BYTES.into() {
            return Ok(());
        }
        let scratch = self.create_keyspace(0)?;
        scratch.note_write(self.shared, BALLAST_STEP);
        scratch.keyspace.put(BALLAST_STEP.to_be_bytes(), "")
    }

    fn apply_each(&self, edits: impl IntoIterator<Item = Edit>) -> Result<()> {
        for edit in edits {
            self.opened.engine.write(self.opened.spaces.batch(&[edit])?)?;
        }
        Ok(())
    }

    /// To avoid extra syncs, the engine does not trim a WAL that fills at most an eighth of a segment.
    fn is_wal_trimmed(&self) -> bool {
        let bytes_max = self.workload().options.wal_segment_bytes / 8;
        let log = || verify(self.env, &Path::new(DIR).join("wal"), false);
        !self.workload().has_wal() || log().is_ok_and(|log| log.records == 0 || log.bytes <= bytes_max)
    }

    fn corrupt_a_file(&self) {
        let files = self.data_files();
        let (path, bytes) = &files[self.env.rand_u64() as usize % files.len()];
        let offset = self.env.rand_u64() % bytes;

        let mut byte = [0];
        let file = self.env.disk().open(path, OpenMode::ReadWrite).expect("the faults have stopped");
        file.read_exact_at(&mut byte, offset).expect("the faults have stopped");
        file.write_at(&[byte[0] ^ 1], offset).expect("the faults have stopped");
        self.env.tell(|| format!("{} is corrupted at offset {offset}", path.display()));
    }

    /// Lists the tables and blob files with their sizes.
    fn data_files(&self) -> Vec<(PathBuf, u64)> {
        let mut files = Vec::new();
        for dir in [DIR, COLD_DIR].map(Path::new) {
            let entries = self.env.disk().list(dir).unwrap_or_default();
            files.extend(entries.iter().map(|entry| (dir.join(&entry.name), entry.bytes)));
        }
        files.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "sst" || extension == "val"));
        files
    }
}
