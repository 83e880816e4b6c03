//! Tests what the steps of a case cannot express, on a fresh log and after the faults have stopped: the presets, an
//! archive in a directory, a stream, and a follower in a read-only instance.
//!
//! **Invariant:** every reader gets every record, nothing goes to the wrong archive, and no handle prints a key.

use super::shared::Shared;
use crate::base::chooser::Salted;
use crate::check::secrets;
use crate::host::{block_on, world};
use crate::profile::engine::may_lack_space;
use crate::{SimEnv, roll};
use aidb::aof::archive::location;
use aidb::aof::{Aof, AofConfig, ArchiveConfig, CursorStart, SegmentStatus};
use aidb::env::{Disk, DiskFile, Env, EnvJoin, OpenMode};
use aidb::log::names::MANIFEST_DIR;
use aidb::log::verify::verify_store;
use aidb::{KeyRing, Result};
use futures_core::Stream;
use std::future::poll_fn;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

const DIR: &str = "/api";
const ARCHIVE_DIR: &str = "/api-archive";
const TRIAL_ONE_IN: u64 = 8;
const RECORDS: u8 = 8;
/// Long enough for the background thread to upload a few segments.
const UPLOAD_TIME: Duration = Duration::from_secs(20);

pub(super) fn run(env: &SimEnv, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "api trial", 0));
    if !random.one_in(TRIAL_ONE_IN) || shared.failed() || may_lack_space(env) {
        return;
    }

    let records = (0..RECORDS).map(|id| vec![id; random.pick(&[0, 10, 100, 10_000])]).collect();
    let mut trial = LogTrial { env, shared, random, records };
    if let Err(error) = trial.append_and_follow().and_then(|()| trial.use_wrong_archive()).and_then(|()| trial.verify())
    {
        env.violation("error-without-cause", format!("the API trial failed on a healthy disk: {error}"));
    }
}

struct LogTrial<'a> {
    env: &'a SimEnv,
    shared: &'a Shared,
    random: Salted,
    records: Vec<Vec<u8>>,
}

impl LogTrial<'_> {
    fn config(&mut self, archive_dir: &str) -> Result<AofConfig> {
        let keys = KeyRing::parse(&format!("1 {}\r\n\n2 {}\n", "01".repeat(32), "02".repeat(32)))?;
        self.shared.expect("a key file", &keys, &KeyRing::new(2, [(1, [1; 32]), (2, [2; 32])])?);
        let storage = location::open(self.env.clone(), archive_dir)?;
        let archive = ArchiveConfig { local_segments: 0, ..ArchiveConfig::new(storage) };

        let preset =
            if self.random.one_in(2) { AofConfig::builder().cost() } else { AofConfig::builder().throughput() };
        let small = preset.segment_bytes(64 << 10).buffer_bytes(16 << 10).background_interval(Duration::from_secs(1));
        small.compression_level(1).encryption(keys).archive(archive).build()
    }

    fn append_and_follow(&mut self) -> Result<()> {
        let (env, shared) = (self.env, self.shared);
        let config = self.config(ARCHIVE_DIR)?;
        let (aof, _) = Aof::open(env.clone(), DIR, config.clone())?;
        let reader = Aof::open_read_only(env.clone(), DIR, config.clone())?;
        let mut follower = reader.cursor(CursorStart::First)?.follow(true);
        let mut stream = aof.cursor(CursorStart::First)?.follow(true).into_stream();
        let watch = aof.watch_durable();
        shared.expect("a key is printed", secrets::prints_key(&[&config, &aof, &reader, &stream, &watch]), false);

        let (streamed, mut expected) = (shared.clone(), self.records.clone().into_iter());
        let streaming = env.spawn_local("stream".to_owned(), move || {
            for _ in 0..=RECORDS {
                let record = block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context))).transpose();
                let found = record.map(|record| record.map(|record| record.bytes.to_vec()));
                streamed.expect("a stream's record", found.map_err(|error| error.to_string()), Ok(expected.next()));
            }
        });

        for record in &self.records {
            shared.expect(
                "a record before its append",
                follower.next_within(Duration::from_millis(1)).is_some(),
                false,
            );
            let ticket = aof.append(record)?;
            aof.seal()?;
            shared.expect("a sealed record is durable", watch.lsn() >= ticket.end(), true);

            let followed = follower.next_within(UPLOAD_TIME).transpose()?.map(|record| record.to_record().bytes);
            shared.expect("a read-only follower's record", followed.as_deref(), Some(record));
            shared.expect("Cursor::next_id", follower.next_id(), Some(ticket.ids().end));
            shared.expect("AofReader::read", &reader.read(ticket.ids().start)?.bytes[..], record);
        }

        let sizes = aof.flush_metrics().flush_bytes;
        shared.expect("the mean is in range", (sizes.min()..=sizes.max()).contains(&(sizes.mean() as u64)), true);
        drop(follower);
        env.sleep(UPLOAD_TIME);
        shared.expect("the first segment", aof.segments()[0].status, SegmentStatus::LocalDeleted);
        aof.close()?;
        streaming.join();
        Ok(())
    }

    /// Opens the log with an empty directory, as if the archive's disk were not mounted.
    fn use_wrong_archive(&mut self) -> Result<()> {
        let config = self.config("/unmounted")?;
        let storage = config.archive.as_ref().expect("the trial has an archive").storage.clone();
        let (aof, _) = Aof::open(self.env.clone(), DIR, config)?;
        aof.append_sync(b"late")?;
        self.records.push(b"late".to_vec());
        aof.seal()?;

        self.env.sleep(UPLOAD_TIME);
        self.shared.expect("objects in the wrong archive", storage.list("aidb/")?.len(), 0);
        self.shared.expect("the wrong archive is reported", aof.background_errors().is_empty(), false);
        aof.close()
    }

    fn verify(&mut self) -> Result<()> {
        let (env, shared) = (self.env, self.shared);
        let config = self.config(ARCHIVE_DIR)?;
        let reader = Aof::open_read_only(env.clone(), DIR, config.clone())?;
        let found = reader.cursor(CursorStart::First)?.map(|record| record.map(|record| record.bytes.to_vec()));
        shared.expect("the records", &found.collect::<Result<Vec<_>>>()?, &self.records);

        let verdicts = || -> Result<[bool; 3]> {
            let offline = Aof::verify_read_only(env.clone(), DIR, &config)?;
            Ok([reader.verify()?, verify_store(env, DIR.as_ref())?, offline].map(|report| report.is_clean()))
        };
        shared.expect("verifying an intact log", verdicts()?, [true; 3]);
        self.corrupt_manifest().expect("the faults have stopped");
        shared.expect("verifying a corrupt manifest", verdicts()?, [false; 3]);
        Ok(())
    }

    fn corrupt_manifest(&mut self) -> std::io::Result<()> {
        let dir = Path::new(DIR).join(MANIFEST_DIR);
        let offset = aidb::log::format::HEADER_BYTES as u64 + self.random.below(32);
        for entry in self.env.disk().list(&dir)? {
            self.env.disk().open(&dir.join(entry.name), OpenMode::ReadWrite)?.write_at(b"corrupted", offset)?;
        }
        Ok(())
    }
}
