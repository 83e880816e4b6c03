//! A log with a preset configuration and an archive in a directory, read by a stream and by a read-only follower.
//!
//! **Invariant:** every reader gets every record, and nothing goes to the wrong archive.

use super::support::run_once;
use aidb::aof::{Aof, AofConfig, ArchiveConfig, CursorStart, SegmentStatus};
use aidb::env::{Env, OpenMode};
use aidb::{KeyRing, Result};
use aidb_engine::aof::archive::location;
use aidb_engine::log::names::MANIFEST_DIR;
use aidb_engine::log::verify::verify_store;
use aidb_sim::host::block_on;
use aidb_sim::test_scale::scaled;
use aidb_sim::{Simulated, WorldConfig};
use futures_core::Stream;
use std::future::poll_fn;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

const DIR: &str = "/api";
const ARCHIVE_DIR: &str = "/api-archive";
const RECORDS: u8 = 8;
/// Long enough for the background thread to upload a few segments.
const UPLOAD_TIME: Duration = Duration::from_secs(20);

#[test]
fn records_reach_every_reader_and_only_the_right_archive() {
    for seed in 0..scaled(4, 200) {
        let outcome = run_once(&WorldConfig::calm(seed), |env| {
            let records = (0..RECORDS).map(|id| vec![id; [0, 10, 100, 10_000][env.below(4) as usize]]).collect();
            let mut trial = LogTrial { env, records };
            trial.append_and_follow()?;
            trial.use_wrong_archive()?;
            trial.verify()
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

struct LogTrial<'a> {
    env: &'a Env,
    records: Vec<Vec<u8>>,
}

impl LogTrial<'_> {
    fn config(&self, archive_dir: &str) -> Result<AofConfig> {
        let keys = KeyRing::parse(&format!("1 {}\r\n\n2 {}\n", "01".repeat(32), "02".repeat(32)))?;
        assert_eq!(&keys, &KeyRing::new(2, [(1, [1; 32]), (2, [2; 32])])?, "a key file");
        let storage = location::open(self.env.clone(), archive_dir)?;
        let archive = ArchiveConfig { local_segments: 0, ..ArchiveConfig::new(storage) };

        let preset =
            if self.env.below(2) == 0 { AofConfig::builder().cost() } else { AofConfig::builder().throughput() };
        let small = preset.segment_bytes(64 << 10).buffer_bytes(16 << 10).background_interval(Duration::from_secs(1));
        small.compression_level(1).encryption(keys).archive(archive).build()
    }

    fn append_and_follow(&self) -> Result<()> {
        let env = self.env;
        let config = self.config(ARCHIVE_DIR)?;
        let (aof, _) = Aof::open(env.clone(), DIR, config.clone())?;
        let reader = Aof::open_read_only(env.clone(), DIR, config.clone())?;
        let mut follower = reader.cursor(CursorStart::First)?.follow(true);
        let mut stream = aof.cursor(CursorStart::First)?.follow(true).into_stream();
        let watch = aof.watch_durable();
        let printed = format!("{config:?} {aof:?} {reader:?} {stream:?} {watch:?}");
        assert!(!printed.contains("1, 1, 1, 1") && !printed.contains("01010101"), "a key is printed: {printed}");

        let mut expected = self.records.clone().into_iter();
        let streaming = env.spawn_local("stream".to_owned(), move || {
            for _ in 0..=RECORDS {
                let record = block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context))).transpose();
                let found = record.map(|record| record.map(|record| record.bytes.to_vec()));
                assert_eq!(found.map_err(|error| error.to_string()), Ok(expected.next()), "a stream's record");
            }
        });

        for record in &self.records {
            assert!(follower.next_within(Duration::from_millis(1)).is_none(), "a record before its append");
            let ticket = aof.append(record)?;
            aof.seal()?;
            assert!(watch.lsn() >= ticket.end(), "a sealed record is durable");

            let followed = follower.next_within(UPLOAD_TIME).transpose()?.map(|record| record.to_record().bytes);
            assert_eq!(followed.as_deref(), Some(&record[..]), "a read-only follower's record");
            assert_eq!(follower.next_id(), Some(ticket.ids().end), "Cursor::next_id");
            assert_eq!(&reader.read(ticket.ids().start)?.bytes[..], record, "AofReader::read");
        }

        let sizes = aof.flush_metrics().flush_bytes;
        assert!((sizes.min()..=sizes.max()).contains(&(sizes.mean() as u64)), "the mean is in range");
        drop(follower);
        env.sleep(UPLOAD_TIME);
        assert_eq!(aof.segments()[0].status, SegmentStatus::LocalDeleted, "the first segment");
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
        assert_eq!(storage.list("aidb/")?.len(), 0, "objects in the wrong archive");
        assert!(!aof.background_errors().is_empty(), "the wrong archive is reported");
        aof.close()
    }

    fn verify(&self) -> Result<()> {
        let env = self.env;
        let config = self.config(ARCHIVE_DIR)?;
        let reader = Aof::open_read_only(env.clone(), DIR, config.clone())?;
        let found = reader.cursor(CursorStart::First)?.map(|record| record.map(|record| record.bytes.to_vec()));
        assert_eq!(&found.collect::<Result<Vec<_>>>()?, &self.records, "the records");

        let verdicts = || -> Result<[bool; 3]> {
            let offline = Aof::verify_read_only(env.clone(), DIR, &config)?;
            Ok([reader.verify()?, verify_store(env, DIR.as_ref())?, offline].map(|report| report.is_clean()))
        };
        assert_eq!(verdicts()?, [true; 3], "verifying an intact log");
        self.corrupt_manifest().expect("the faults have stopped");
        assert_eq!(verdicts()?, [false; 3], "verifying a corrupt manifest");
        Ok(())
    }

    fn corrupt_manifest(&self) -> std::io::Result<()> {
        let dir = Path::new(DIR).join(MANIFEST_DIR);
        let offset = aidb_engine::log::format::HEADER_BYTES as u64 + self.env.below(32);
        for entry in self.env.disk().list(&dir)? {
            self.env.disk().open(&dir.join(entry.name), OpenMode::ReadWrite)?.write_at(b"corrupted", offset)?;
        }
        Ok(())
    }
}
