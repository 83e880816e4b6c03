//! Deadlines for the engine's background jobs.
//!
//! In a normal run, clients flush, compact and reopen the database so often that a job which never runs goes unnoticed.
//! This trial creates work for one job in a fresh database, leaves the engine idle, and watches its files.
//!
//! **Invariant:** every job finishes within [`DEADLINE`]. **Tripped by** `scrub_never_starts`.

use super::Shared;
use super::trials::may_lack_space;
use crate::base::chooser::Salted;
use crate::host::world;
use crate::{SimEnv, roll};
use aidb::Result;
use aidb::env::{Disk, DiskFile, Env, OpenMode};
use aidb::log::verify::verify;
use aidb::lsm::{Engine, Options};
use std::path::Path;
use std::time::Duration;

const DIR: &str = "/idle";
const TRIAL_ONE_IN: u64 = 8;
const DEADLINE: Duration = Duration::from_secs(300);
const SCRUB_INTERVAL: Duration = Duration::from_secs(100);
const TTL: Duration = Duration::from_secs(20);
const KEYS: u8 = 8;
const VALUE_BYTES: u64 = 2000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdleJob {
    Scrub,
    Flush,
    TrimWal,
    DropExpired,
    DropDeleted,
    DropDeletedRange,
    /// Deleting the files that an iterator has kept alive.
    PurgeObsolete,
}

const JOBS: [IdleJob; 7] = [
    IdleJob::Scrub,
    IdleJob::Flush,
    IdleJob::TrimWal,
    IdleJob::DropExpired,
    IdleJob::DropDeleted,
    IdleJob::DropDeletedRange,
    IdleJob::PurgeObsolete,
];

/// Checks one job in some of the runs.
pub(super) fn check(env: &SimEnv, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "idle job", 0));
    if !random.one_in(TRIAL_ONE_IN) || shared.failed() || may_lack_space(env) {
        return;
    }

    let job = random.pick(&JOBS);
    let scrub_every = (job == IdleJob::Scrub).then_some(SCRUB_INTERVAL);
    let options =
        Options { scrub_every, compaction_filter: None, ..shared.plan().workload.options.options(env.incarnation()) };
    let result = Engine::open_in(env.clone(), DIR, options.clone()).and_then(|engine| {
        let mut trial = IdleTrial { env, engine, options, random, job };
        trial.create_work()?;
        if !trial.finishes() {
            shared.fail("no-progress", format!("a background job missed its deadline: {job:?}"));
        }
        trial.engine.close()
    });
    if let Err(error) = result {
        shared.record_side_error(|| format!("the trial of {job:?}"), &error);
    }
}

struct IdleTrial<'a> {
    env: &'a SimEnv,
    engine: Engine<SimEnv>,
    options: Options,
    random: Salted,
    job: IdleJob,
}

impl IdleTrial<'_> {
    fn create_work(&mut self) -> Result<()> {
        let engine = &self.engine;
        if self.job == IdleJob::Flush {
            engine.put("large", vec![0; self.options.memtable_bytes])?;
            return engine.put("small", "").map(drop);
        }

        for key in 0..KEYS {
            let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| self.random.bits().to_le_bytes()).collect();
            if self.job == IdleJob::DropExpired {
                engine.put_with_ttl([key], value, TTL)?;
            } else {
                engine.put([key], value)?;
            }
        }
        engine.force_compaction()?;

        match self.job {
            IdleJob::Scrub => self.corrupt_after_first_pass(),
            IdleJob::DropDeleted => {
                for key in 0..KEYS {
                    engine.delete([key])?;
                }
                engine.flush()?;
            }
            IdleJob::DropDeletedRange => {
                engine.delete_range([0]..[KEYS])?;
                engine.flush()?;
            }
            IdleJob::PurgeObsolete => {
                let _reader = engine.iter();
                engine.delete_range([0]..[KEYS])?;
                engine.force_compaction()?;
                self.env.sleep(Duration::from_secs(self.random.pick(&[0, 20])));
            }
            IdleJob::Flush | IdleJob::TrimWal | IdleJob::DropExpired => {}
        }
        Ok(())
    }

    fn corrupt_after_first_pass(&mut self) {
        self.env.sleep(SCRUB_INTERVAL);
        let files = self.data_files();
        let (path, bytes) = &files[self.random.below(files.len() as u64) as usize];
        let offset = self.random.below(*bytes);

        let mut byte = [0];
        let file = self.env.disk().open(path.as_ref(), OpenMode::ReadWrite).expect("the faults have stopped");
        file.read_exact_at(&mut byte, offset).expect("the faults have stopped");
        file.write_at(&[byte[0] ^ 1], offset).expect("the faults have stopped");
        self.env.tell(|| format!("{path} is corrupted at offset {offset}"));
    }

    /// Lists the tables and blob files with their sizes.
    fn data_files(&self) -> Vec<(String, u64)> {
        let entries = self.env.disk().list(DIR.as_ref()).unwrap_or_default();
        let files = entries.iter().map(|entry| (format!("{DIR}/{}", entry.name.display()), entry.bytes));
        files.filter(|(path, _)| path.ends_with(".sst") || path.ends_with(".val")).collect()
    }

    fn is_done(&self) -> bool {
        let data_bytes: u64 = self.data_files().iter().map(|(_, bytes)| bytes).sum();
        match self.job {
            IdleJob::Scrub => !self.engine.corruption_errors().is_empty(),
            IdleJob::Flush => data_bytes > 0,
            IdleJob::TrimWal => verify(self.env, &Path::new(DIR).join("wal"), false)
                .is_ok_and(|log| log.records == 0 || log.bytes <= self.options.wal_segment_bytes / 8),
            IdleJob::DropExpired | IdleJob::DropDeleted | IdleJob::DropDeletedRange | IdleJob::PurgeObsolete => {
                data_bytes < u64::from(KEYS) * VALUE_BYTES / 2
            }
        }
    }

    fn finishes(&self) -> bool {
        const POLLS: u32 = 30;
        (0..POLLS).any(|_| {
            self.env.sleep(DEADLINE / POLLS);
            self.is_done()
        })
    }
}
