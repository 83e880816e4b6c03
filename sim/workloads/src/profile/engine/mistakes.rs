//! Generates the mistakes of operators and programmers, in fresh databases without injected faults.
//!
//! An application stores a row under each ID that it draws. Meanwhile its backups rot, other databases use its backup
//! directory, copies replace it, repairs lose its tables, and its closures write past their transactions.
//!
//! **Invariants**
//! - A backup that succeeds can be restored, and no purge removes the newest backup of any database.
//! - Only the newest copy of the application's database can add backups.
//! - No ID is returned twice, and IDs are consecutive until data is lost.
//! - A write from inside a closure fails, while those of other threads succeed.
//!
//! **Tripped by** `backup_reuses_corrupt_file`, `backup_purge_ignores_owners`, `backup_accepts_any_database`,
//! `sequence_ignores_rollback` and `txn_closure_writes_directly`.

use super::{Shared, may_lack_space};
use aidb::backup::{list_in, purge_in, restore_in};
use aidb::env::{Env, OpenMode};
use aidb::lsm::repair_in;
use aidb::{DB, Error, ErrorKind, MapDef, Options, RepairOptions, Result};
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::{Simulated, roll};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const TRIAL_ONE_IN: u64 = 8;
const STEPS: usize = 12;
const BACKUPS: &str = "/mistakes/backups";
const ROWS: MapDef<u64, Vec<u8>> = MapDef::new("rows");

struct Trial<'a> {
    env: &'a Env,
    shared: &'a Shared,
    random: Salted,
    db: DB,
    dirs_made: u32,
    ids: BTreeSet<u64>,
    has_lost_data: bool,
    /// The newest backup of each database that has made one.
    newest_backups: BTreeMap<PathBuf, u64>,
    checkpoint: Option<PathBuf>,
}

pub(super) fn check(env: &Env, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "mistakes", 0));
    if !random.one_in(TRIAL_ONE_IN) || shared.failed() || may_lack_space(env) {
        return;
    }
    if let Err(error) = run(env, shared, random) {
        shared.fail("error-without-cause", format!("the trial of mistakes failed without a fault: {error}"));
    }
}

fn options() -> Options {
    let sizes = Options { memtable_bytes: 64 << 10, wal_segment_bytes: 64 << 10, ..Options::default() };
    Options { separated_value_bytes_min: Some(1000), ..sizes }
}

fn run(env: &Env, shared: &Shared, random: Salted) -> Result<()> {
    let mut trial = Trial {
        env,
        shared,
        random,
        db: DB::open_in(env.clone(), "/mistakes/0", options())?,
        dirs_made: 0,
        ids: BTreeSet::new(),
        has_lost_data: false,
        newest_backups: BTreeMap::new(),
        checkpoint: None,
    };
    trial.back_up()?;
    for _ in 0..STEPS {
        trial.add_row()?;
        match trial.random.below(8) {
            0 => trial.damage_backups().and_then(|()| trial.back_up())?,
            1 => trial.back_up()?,
            2 => trial.back_up_another_database()?,
            3 => trial.restore()?,
            4 => trial.use_checkpoint()?,
            5 => trial.lose_table()?,
            6 => trial.write_inside_closure()?,
            _ => trial.db.flush()?,
        }
    }
    trial.db.close()
}

impl Trial<'_> {
    fn new_dir(&mut self) -> PathBuf {
        self.dirs_made += 1;
        PathBuf::from(format!("/mistakes/{}", self.dirs_made))
    }

    fn open(&self, dir: &Path) -> Result<DB> {
        DB::open_in(self.env.clone(), dir, options())
    }

    fn note_id(&mut self, id: u64) {
        if !self.ids.insert(id) {
            self.shared.fail("repeated-id", format!("the ID {id} was returned again after a loss of data"));
        } else if !self.has_lost_data {
            self.shared.expect("the next ID", id, self.ids.len() as u64);
        }
    }

    fn add_row(&mut self) -> Result<()> {
        let id = self.db.sequence("IDs")?.next()?;
        self.note_id(id);
        let value = Vec::from_iter((0..self.random.pick(&[10, 5000])).map(|_| self.random.bits() as u8));
        self.db.map(ROWS)?.put(&id, &value)
    }

    fn back_up(&mut self) -> Result<()> {
        let number = self.db.backup(BACKUPS)?.number;
        self.newest_backups.insert(self.db.path().to_owned(), number);
        let dir = self.new_dir();
        if let Err(error) = restore_in(self.env, BACKUPS, Some(number), dir, None) {
            self.shared.fail("lost-backup", format!("backup {number} succeeded, but cannot be restored: {error}"));
        }

        purge_in(self.env, BACKUPS, 1)?;
        let kept = BTreeSet::from_iter(list_in(self.env, BACKUPS)?.backups.iter().map(|backup| backup.number));
        self.shared.expect("the backups after a purge", kept, self.newest_backups.values().copied().collect());
        Ok(())
    }

    /// Returns one of the files in `dir` that have one of the `extensions`, and its length.
    fn pick_file(&mut self, dir: &Path, extensions: &[&str]) -> Option<(PathBuf, u64)> {
        let entries = self.env.disk().list(dir).expect("the faults have stopped");
        let files = entries.iter().map(|entry| (dir.join(&entry.name), entry.bytes));
        let mut files = Vec::from_iter(files);
        files.retain(|(path, _)| extensions.iter().any(|extension| path.extension() == Some(extension.as_ref())));
        (!files.is_empty()).then(|| files.swap_remove(self.random.below(files.len() as u64) as usize))
    }

    /// Corrupts, shortens or removes a file that the next backup is likely to share.
    fn damage_backups(&mut self) -> Result<()> {
        self.db.flush()?;
        self.back_up()?;
        let Some((path, bytes)) = self.pick_file(&Path::new(BACKUPS).join("tables"), &["sst", "val"]) else {
            return Ok(());
        };

        let disk = self.env.disk();
        let offset = self.random.below(bytes.max(1));
        let damaged = disk.open(&path, OpenMode::ReadWrite).and_then(|file| match self.random.below(4) {
            0 => disk.remove(&path),
            1 => file.truncate(offset),
            _ => file.write_at(b"rot", offset),
        });
        damaged.map_err(|error| Error::io("damage", &path, error))
    }

    fn back_up_another_database(&mut self) -> Result<()> {
        let dir = self.new_dir();
        let other = self.open(&dir)?;
        let result = other.backup(BACKUPS).map(drop).map_err(|error| error.kind().clone());
        self.shared.expect("a backup into another database's directory", result, Err(ErrorKind::InvalidArgument));
        other.close()
    }

    fn restore(&mut self) -> Result<()> {
        let dir = self.new_dir();
        restore_in(self.env, BACKUPS, None, &dir, None)?;
        self.replace_with(&dir)
    }

    /// Creates a checkpoint, or rolls back to the one that exists.
    fn use_checkpoint(&mut self) -> Result<()> {
        if let Some(dir) = self.checkpoint.take() {
            return self.replace_with(&dir);
        }
        let dir = self.new_dir();
        self.db.checkpoint(&dir)?;
        self.checkpoint = Some(dir);
        Ok(())
    }

    /// Continues with the copy in `dir`, which takes over the backup directory.
    fn replace_with(&mut self, dir: &Path) -> Result<()> {
        self.db.close()?;
        self.db = self.open(dir)?;
        self.has_lost_data = true;
        self.checkpoint = None;
        self.back_up()
    }

    fn lose_table(&mut self) -> Result<()> {
        let dir = self.db.path().to_owned();
        self.db.flush()?;
        self.db.close()?;
        if let Some((path, _)) = self.pick_file(&dir, &["sst"]) {
            self.env.disk().remove(&path).expect("the faults have stopped");
        }

        let report = repair_in(self.env, &dir, RepairOptions { dry_run: false, options: options() })?;
        self.has_lost_data |= report.needed;
        self.db = self.open(&dir)?;
        Ok(())
    }

    fn write_inside_closure(&mut self) -> Result<()> {
        let db = self.db.clone();
        let rows = db.map(ROWS)?;
        let mut escape = || {
            let (other, shared) = (db.clone(), self.shared.clone());
            let writer = self.env.spawn_local("writer", move || {
                shared.expect("a write beside a closure", other.put("other", "").is_ok(), true);
            });
            writer.join();

            if let Ok(id) = db.sequence("IDs").and_then(|ids| ids.next()) {
                self.note_id(id);
            } else {
                self.shared.fail("error-without-cause", "a closure cannot draw an ID".into());
            }

            let written = match self.random.below(4) {
                0 => rows.put(&0, &Vec::new()),
                1 => rows.clear(),
                2 => db.ingest([("key", "")]).map(drop),
                _ => db.try_transact(|inner| inner.put("key", "")),
            };
            if !written.is_err_and(|error| *error.kind() == ErrorKind::InvalidArgument) {
                self.shared.fail("escaped-write", "a closure has written outside its transaction".into());
            }
        };

        db.try_transact(|_| {
            escape();
            Ok::<_, Error>(())
        })?;
        rows.update(&0, |_| {
            escape();
            None
        })
        .map(drop)
    }
}
