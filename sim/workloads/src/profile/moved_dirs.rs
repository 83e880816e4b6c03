//! An operator moves, swaps or deletes a directory of a running database or record log, while clients write to it.
//!
//! Some runs of the `engine`, `txn` and `aof` profiles end with this trial, on a fresh store with the run's options.
//! Their main workloads also run with their directories [displaced](aidb_sim::SimDisk::displace), under every fault.
//!
//! **Invariant:** a store that was moved keeps every acknowledged write, and the directory that took its place is
//! untouched. **Tripped by** `directory_not_held`.
//!
//! **Invariant:** after a deletion no synced write is acknowledged, other writes fail within [`DETECTION_TIME`], closing
//! fails, and nothing is recreated. **Tripped by** `aof_ack_into_deleted_file`.

use super::shared::{Shared, Subject};
use aidb::env::{Disk, Env, read_file};
use aidb::{Error, Result};
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::{SimDisk, Simulated, roll};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

const TRIAL_ONE_IN: u64 = 4;
const WRITERS: u32 = 2;
const DETECTION_TIME: Duration = Duration::from_secs(5);
const ROW_BYTES: usize = 300;
/// The rows of the store that takes the place of the other one, and those that are written last.
const SUCCESSOR_ROWS: std::ops::Range<u32> = 1_000_000..1_000_005;
const LAST_ROW: u32 = 2_000_000;

const ROOT: &str = "/trial";
const PARENT: &str = "/trial/parent";
const DIR: &str = "/trial/parent/store";
const COLD: &str = "/trial/parent/cold";
const ASIDE: &str = "/trial/aside";
const SUCCESSOR: &str = "/trial/successor";

/// An open database or record log that holds numbered rows.
pub(super) trait Store: Clone + 'static {
    /// The directory of the log's segments, relative to the store's own.
    const LOG_DIR: &str;
    /// Whether there can be a cold directory.
    const HAS_COLD_DIR: bool;
    /// Whether all files stay open, so that the rows can be read after a deletion.
    const KEEPS_FILES_OPEN: bool;

    fn write(&self, row: u32, padding: &[u8], is_synced: bool) -> Result<()>;
    /// Makes the store create, rename and delete files.
    fn maintain(&self) -> Result<()>;
    fn rows(&self) -> Result<BTreeSet<u32>>;
    fn shut_down(&self) -> Result<()>;
}

/// Opens a store in a directory, with an optional cold directory.
pub(super) type Open<'a, S> = &'a dyn Fn(&Path, Option<&Path>) -> Result<S>;

/// What the operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// Renames a directory.
    Move(&'static str),
    /// Moves the contents of the store's directory elsewhere.
    MoveContents,
    /// Deletes a directory's contents.
    Empty(&'static str),
    Delete(&'static str),
    DeleteLog,
}

/// Why a trial ended early.
enum Failure {
    /// The kind and the message.
    Violation(&'static str, String),
    /// An operation failed that the operator's mistake should not have affected.
    Error(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Error(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Error(Error::io("prepare", ROOT.as_ref(), error))
    }
}

/// What the writers have seen.
#[derive(Default)]
struct Writes {
    acknowledged: RefCell<BTreeSet<u32>>,
    first_error: RefCell<Option<Error>>,
    is_over: Cell<bool>,
    /// Set once the operator has finished deleting.
    is_deleted: Cell<bool>,
    /// A synced write that began after that, and was acknowledged.
    late_row: Cell<Option<u32>>,
}

impl Writes {
    fn write(&self, store: &impl Store, row: u32, is_synced: bool) -> bool {
        let must_fail = is_synced && self.is_deleted.get();
        if let Err(error) = store.write(row, &[row as u8; ROW_BYTES], is_synced) {
            self.first_error.borrow_mut().get_or_insert(error);
            return false;
        }
        self.acknowledged.borrow_mut().insert(row);
        if must_fail {
            self.late_row.set(Some(row));
        }
        true
    }

    /// Writes every [`WRITERS`]th row from `first` on, until a write fails or the trial is over.
    fn run(&self, env: &Env, store: &impl Store, first: u32, mut random: Salted) {
        for row in (first..).step_by(WRITERS as usize) {
            if self.is_over.get() || !self.write(store, row, random.one_in(3)) {
                return;
            }
            if random.one_in(16)
                && let Err(error) = store.maintain()
            {
                self.first_error.borrow_mut().get_or_insert(error);
            }
            env.sleep(Duration::from_micros(random.below(2000)));
        }
    }
}

/// Runs the trial, if the seed has one.
pub(super) fn check<S: Store>(env: &Env, shared: &Shared<impl Subject>, open: Open<'_, S>) {
    let mut random = Salted::new(roll(world().seed(), "moved directories", 0));
    if !random.one_in(TRIAL_ONE_IN) {
        return;
    }

    let cold = (S::HAS_COLD_DIR && random.one_in(2)).then_some(COLD);
    let dir = random.pick(&[DIR, cold.unwrap_or(DIR)]);
    let mistake = random.pick(&[
        Mistake::Move(dir),
        Mistake::Move(dir),
        Mistake::Move(PARENT),
        Mistake::MoveContents,
        Mistake::Empty(dir),
        Mistake::Delete(dir),
        Mistake::DeleteLog,
    ]);
    env.tell(|| format!("the operator's mistake: {mistake:?}"));

    let result = Trial { env, open, cold, mistake }.run(&mut random);
    let cleaned = delete(env.sim_disk(), ROOT.as_ref());
    match result.and(cleaned.map_err(Failure::from)) {
        Ok(()) => {}
        Err(Failure::Violation(kind, message)) => shared.fail(kind, message),
        Err(Failure::Error(error)) => shared.fail("moved-dir", format!("the trial of {mistake:?} failed: {error}")),
    }
}

struct Trial<'a, S> {
    env: &'a Env,
    open: Open<'a, S>,
    cold: Option<&'static str>,
    mistake: Mistake,
}

impl<S: Store> Trial<'_, S> {
    fn run(&self, random: &mut Salted) -> Result<(), Failure> {
        let env = self.env;
        let successor = (self.open)(SUCCESSOR.as_ref(), None)?;
        for row in SUCCESSOR_ROWS {
            successor.write(row, &[], false)?;
        }
        successor.maintain()?;
        successor.shut_down()?;
        drop(successor);

        let store = (self.open)(DIR.as_ref(), self.cold.map(Path::new))?;
        let writes = Rc::new(Writes::default());
        let writers = Vec::from_iter((0..WRITERS).map(|first| {
            let writer_env = env.clone();
            let store = store.clone();
            let writes = Rc::clone(&writes);
            let random = Salted::new(random.below(u64::MAX));
            env.spawn_local("writer", move || writes.run(&writer_env, &store, first, random))
        }));
        let stop_writers = || {
            writes.is_over.set(true);
            for writer in writers {
                writer.join();
            }
        };

        // The mistake hits either a busy store or an idle one.
        env.sleep(Duration::from_micros(random.below(30_000)));
        let is_busy = !random.one_in(3);
        let pause = Duration::from_micros(random.below(30_000));
        let has_successor = !random.one_in(3);
        let left_behind = if is_busy {
            let left_behind = self.make_mistake(&writes, has_successor);
            env.sleep(pause);
            stop_writers();
            left_behind
        } else {
            stop_writers();
            self.make_mistake(&writes, has_successor)
        }?;

        if let Mistake::Move(moved) = self.mistake {
            self.check_moved(store, &writes, moved)?;
        } else {
            self.check_deleted(&store, &writes, random)?;
        }
        let now_there = contents(env.sim_disk(), self.place().as_ref())?;
        let differs = |path: &&PathBuf| now_there.get(*path) != left_behind.get(*path);
        match now_there.keys().chain(left_behind.keys()).find(differs) {
            Some(path) if self.mistake != Mistake::DeleteLog => {
                Err(self.violation("wrong-directory", format!("the old store has changed {}", path.display())))
            }
            _ => Ok(()),
        }
    }

    /// Returns the path that no longer leads to the store's files after the mistake.
    fn place(&self) -> &'static str {
        match self.mistake {
            Mistake::Move(PARENT) | Mistake::MoveContents | Mistake::DeleteLog => DIR,
            Mistake::Move(dir) | Mistake::Empty(dir) | Mistake::Delete(dir) => dir,
        }
    }

    /// Returns the contents of the [`place`](Self::place) afterwards.
    fn make_mistake(&self, writes: &Writes, has_successor: bool) -> io::Result<Contents> {
        let disk = self.env.sim_disk();
        let place = Path::new(self.place());
        match self.mistake {
            Mistake::Move(dir) => disk.rename(dir.as_ref(), ASIDE.as_ref())?,
            Mistake::MoveContents => move_contents(disk, place, ASIDE.as_ref())?,
            Mistake::Empty(_) => empty(disk, place, |_| true)?,
            Mistake::Delete(_) => delete(disk, place)?,
            Mistake::DeleteLog if S::LOG_DIR.is_empty() => empty(disk, place, |name| name != Path::new("LOCK"))?,
            Mistake::DeleteLog => delete(disk, &place.join(S::LOG_DIR))?,
        }
        writes.is_deleted.set(!matches!(self.mistake, Mistake::Move(_)));
        if !has_successor || self.mistake == Mistake::DeleteLog {
            return Ok(Contents::from_iter(disk.list(place).is_ok().then(|| (place.to_path_buf(), Vec::new()))));
        }

        // Read the successor before it is in reach of the old store.
        let successor = contents(disk, SUCCESSOR.as_ref())?;
        move_contents(disk, SUCCESSOR.as_ref(), place)?;
        let moved = |path: &Path| place.join(path.strip_prefix(SUCCESSOR).expect("it was listed there"));
        Ok(successor.into_iter().map(|(path, bytes)| (moved(&path), bytes)).collect())
    }

    fn check_moved(&self, store: S, writes: &Writes, moved: &str) -> Result<(), Failure> {
        writes.write(&store, LAST_ROW, true);
        let finished = store.maintain().and(store.shut_down());
        drop(store);
        if let Some(error) = writes.first_error.take().or(finished.err()) {
            return Err(error.into());
        }

        let new_path = |path: &str| match Path::new(path).strip_prefix(moved) {
            Ok(rest) => Path::new(ASIDE).join(rest),
            Err(_) => path.into(),
        };
        let reopened = (self.open)(&new_path(DIR), self.cold.map(new_path).as_deref())?;
        self.check_rows(&reopened, writes)?;
        Ok(reopened.shut_down()?)
    }

    fn check_deleted(&self, store: &S, writes: &Writes, random: &mut Salted) -> Result<(), Failure> {
        // Each way of noticing must work without the others.
        let is_acknowledged = match random.below(3) {
            0 => writes.write(store, LAST_ROW, true),
            1 => {
                writes.write(store, LAST_ROW, false);
                self.env.sleep(DETECTION_TIME);
                writes.write(store, LAST_ROW + 1, false)
            }
            _ => false,
        };
        if let Some(row) = writes.late_row.get() {
            return Err(self.violation("deleted-write", format!("the synced write of row {row} was acknowledged")));
        }
        if is_acknowledged {
            return Err(self.violation("deleted-write", format!("writes still succeed after {DETECTION_TIME:?}")));
        }

        if S::KEEPS_FILES_OPEN {
            self.check_rows(store, writes)?;
        }
        match store.shut_down() {
            Ok(()) => Err(self.violation("deleted-write", "closing has succeeded".into())),
            Err(_) => Ok(()),
        }
    }

    fn check_rows(&self, store: &S, writes: &Writes) -> Result<(), Failure> {
        match writes.acknowledged.take().difference(&store.rows()?).next() {
            Some(row) => Err(self.violation("lost-write", format!("the acknowledged row {row} is missing"))),
            None => Ok(()),
        }
    }

    fn violation(&self, kind: &'static str, message: String) -> Failure {
        Failure::Violation(kind, format!("after {:?}, {message}", self.mistake))
    }
}

/// Every file and directory in a tree. A directory has no bytes.
type Contents = BTreeMap<PathBuf, Vec<u8>>;

fn contents(disk: &SimDisk, dir: &Path) -> io::Result<Contents> {
    let entries = match disk.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Contents::new()),
        entries => entries?,
    };
    let mut found = Contents::from([(dir.to_path_buf(), Vec::new())]);
    for entry in entries {
        let path = dir.join(entry.name);
        if entry.is_dir {
            found.append(&mut contents(disk, &path)?);
        } else {
            found.insert(path.clone(), read_file(disk, &path)?);
        }
    }
    Ok(found)
}

/// Calls `take` on the selected entries of `dir` until none is left, because the running store may add or remove some.
fn drain(
    disk: &SimDisk,
    dir: &Path,
    is_selected: fn(&Path) -> bool,
    take: &dyn Fn(&Path, bool) -> io::Result<()>,
) -> io::Result<()> {
    loop {
        let mut entries = disk.list(dir)?;
        entries.retain(|entry| is_selected(entry.name.as_ref()));
        if entries.is_empty() {
            return Ok(());
        }
        for entry in entries {
            match take(entry.name.as_ref(), entry.is_dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
}

fn move_contents(disk: &SimDisk, from: &Path, to: &Path) -> io::Result<()> {
    disk.create_dir_all(to)?;
    drain(disk, from, |_| true, &|name, _| disk.rename(&from.join(name), &to.join(name)))
}

fn empty(disk: &SimDisk, dir: &Path, is_selected: fn(&Path) -> bool) -> io::Result<()> {
    let remove =
        |name: &Path, is_dir| if is_dir { delete(disk, &dir.join(name)) } else { disk.remove(&dir.join(name)) };
    drain(disk, dir, is_selected, &remove)
}

fn delete(disk: &SimDisk, dir: &Path) -> io::Result<()> {
    loop {
        empty(disk, dir, |_| true)?;
        match disk.remove_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            removed => return removed,
        }
    }
}
