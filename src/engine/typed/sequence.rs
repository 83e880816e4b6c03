//! [`Sequence`]: hands out IDs that never repeat, even after a crash or a restore.
//!
//! After a *rollback*, such as a restore, nobody knows how many IDs were returned since the stored value was written.
//! The sequence then continues at a number taken from the wall clock, scaled to advance faster than any sequence. The
//! database changes its rollback ID at every such event, and the catalog records the last one that each sequence has
//! handled.
//!
//! **Invariants**
//! - An ID is returned only once a number at least as high is durable as the sequence's stored value.
//! - After a rollback, IDs exceed all earlier ones if the clock is right, and otherwise lie in a random, distant range.
//!
//! **Tripped by** `sequence_block_not_synced` and `sequence_ignores_rollback`.

use super::{KeyWriter, Map, MapDef, record};
use crate::base::{Error, Result};
use crate::lsm::{DB, Durability};
use aidb_env::Mutex;
use aidb_env::planted;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// Blocks start with one ID and double, so that a short-lived handle skips few.
const BLOCK_IDS_MAX: u64 = 4096;
const IDS_PER_MICROSECOND: u64 = 1 << 10;
/// Later clock readings (from the year 2112 on) are ignored, so that a wrong clock cannot exhaust the IDs.
const CLOCK_MICROS_MAX: u64 = 1 << 52;
/// The number of forgotten IDs to allow for when the clock is of no use.
const MARGIN: u64 = 1 << 40;

/// A source of unique, increasing IDs, starting at 1. It is cheap to clone, and keeps the database open.
///
/// It reserves IDs in blocks with one synced write each, whatever the database's durability, so most calls do no I/O.
/// An ID is therefore never returned twice, but a restart skips up to 4,095. IDs increase among the clones of one
/// handle. Handles from separate calls to [`DB::sequence`] use separate blocks.
///
/// # After a restore
/// A restored backup or a checkpoint cannot know which IDs the original has returned since. Each of its sequences
/// therefore jumps once, to about 2<sup>61</sup> by the clock, which fits an `i64` but not a JavaScript number. The
/// same happens after a repair or discard that may have lost its value, and after `aidb import-map` has loaded a
/// sequence or added integer keys. If you know the highest ID that was ever returned and prefer small IDs, call `next`
/// once, drop the handle, and put that ID into the [sequence's map](DB::sequence).
///
/// ```
/// # use aidb_engine as aidb;
/// # let db = aidb::DB::builder_in_memory().open()?;
/// let ids = db.sequence("order IDs")?;
/// assert_eq!((ids.next()?, ids.next()?), (1, 2));
/// # Ok::<(), aidb::Error>(())
/// ```
#[derive(Clone)]
pub struct Sequence(Arc<SequenceState>);

struct SequenceState {
    /// Its only row is the highest ID that has been reserved.
    map: Map<(), u64, super::Plain>,
    block: Mutex<IdBlock>,
}

#[derive(Default)]
struct IdBlock {
    unused: Range<u64>,
    size: u64,
}

impl DB {
    /// Opens the ID sequence `name`, creating it if it does not exist.
    ///
    /// It is stored as the map `name` from `()` to `u64`, which holds the highest ID that may have been returned. To
    /// continue after IDs that you already use, put the highest of them there first.
    ///
    /// # Errors
    /// Same as [`map`](Self::map).
    pub fn sequence(&self, name: &str) -> Result<Sequence> {
        let map = self.map(MapDef::new(name))?;
        Ok(Sequence(Arc::new(SequenceState { map, block: Mutex::new(IdBlock::default()) })))
    }
}

impl Sequence {
    /// Returns the next ID. It is not part of any transaction, so a rollback does not return it.
    ///
    /// # Errors
    /// A new block cannot be written, or the IDs have reached `u64::MAX`.
    pub fn next(&self) -> Result<u64> {
        let mut block = self.0.block.lock();
        if block.unused.is_empty() {
            let size = (2 * block.size).clamp(1, BLOCK_IDS_MAX);
            *block = IdBlock { unused: self.reserve(size)?, size };
        }
        Ok(block.unused.next().expect("the block has IDs"))
    }

    /// Returns the next ID if that needs neither I/O nor waiting.
    pub(crate) fn try_next(&self) -> Option<u64> {
        self.0.block.try_lock()?.unused.next()
    }

    fn reserve(&self, size: u64) -> Result<Range<u64>> {
        let map = &self.0.map;
        let db = map.raw().engine();
        let _allowed = db.leave_closure();
        let catalog = db.catalog()?;
        let rollback_key = record::rollback_key(map.name());
        let ids = db.try_transact(|transaction| {
            let mut last = transaction.map(map).get(&())?.unwrap_or(0);

            // A rollback is recorded before it changes the value, so this has to be read second.
            let rollback = db.rollback_id()?;
            planted!("sequence_ignores_rollback" => let rollback = 0);
            if rollback != 0 {
                let handled = KeyWriter::of(&(map.raw().id(), rollback));
                if transaction.get_in(&catalog, &rollback_key)?.as_deref() != Some(handled.as_ref()) {
                    last = skip_forgotten_ids(last, db.env().wall().0, db.env().rand_u64());
                    transaction.put_in(&catalog, &rollback_key, handled)?;
                }
            }

            let end = last.saturating_add(size + 1);
            if end - last < 2 {
                return Err(Error::invalid_argument(format_args!("sequence {:?} has no IDs left", map.name())));
            }
            transaction.map(map).put(&(), &(end - 1))?;
            Ok(last + 1..end)
        })?;
        planted!("sequence_block_not_synced" => return Ok(ids));
        db.persist(Durability::Sync).map(|()| ids)
    }
}

/// Returns the ID to continue after, if an unknown number of them was returned after `last`.
fn skip_forgotten_ids(last: u64, wall_micros: u64, random: u64) -> u64 {
    if wall_micros < CLOCK_MICROS_MAX && wall_micros * IDS_PER_MICROSECOND > last {
        wall_micros * IDS_PER_MICROSECOND
    } else {
        last.saturating_add(MARGIN + random % MARGIN)
    }
}

impl fmt::Debug for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sequence").field(&self.0.map.name()).finish()
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "these tests damage real files")]
mod tests {
    use super::{KeyWriter, MARGIN, skip_forgotten_ids};
    use crate::typed::transfer::{MapFormats, MapImport};
    use crate::{DB, MapDef, Options, RepairOptions, backup};
    use std::path::Path;

    /// Returns the last of `count` IDs.
    fn draw(db: &DB, name: &str, count: usize) -> u64 {
        let ids = db.sequence(name).unwrap();
        (0..count).map(|_| ids.next().unwrap()).max().unwrap()
    }

    fn open(dir: impl AsRef<Path>) -> DB {
        DB::builder(dir).open().unwrap()
    }

    #[test]
    fn copies_skip_the_ids_of_their_predecessors_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let db = open(path("db"));
        draw(&db, "ids", 1);
        db.backup(path("backups")).unwrap();
        db.checkpoint(path("checkpoint")).unwrap();
        let mut last = draw(&db, "ids", 100);
        assert_eq!(last, 101);
        let created_later = draw(&db, "later", 5);

        for name in ["restored", "restored again"] {
            backup::restore(path("backups"), None, path(name)).unwrap();
        }
        for name in ["restored again", "checkpoint", "restored", "copy of a copy"] {
            let copy = open(path(name));
            let first = draw(&copy, "ids", 1);
            assert!(first > last && draw(&copy, "later", 1) > created_later, "{name}");
            if name == "restored" {
                copy.checkpoint(path("copy of a copy")).unwrap();
            }

            drop(copy);
            last = draw(&open(path(name)), "ids", 10_000);
            assert_eq!(last, first + 10_000, "{name}");
        }
    }

    #[test]
    fn only_a_repair_that_loses_writes_skips_ids() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        assert_eq!(draw(&db, "ids", 3), 3);
        db.close().unwrap();
        std::fs::write(dir.path().join("CURRENT"), "corrupt").unwrap();
        crate::repair(&dir, RepairOptions::default()).unwrap();

        let db = open(&dir);
        assert_eq!(draw(&db, "ids", 1), 4);
        db.flush().unwrap();
        db.close().unwrap();
        for entry in std::fs::read_dir(&dir).unwrap().map(Result::unwrap) {
            if entry.path().extension().is_some_and(|extension| extension == "sst") {
                std::fs::remove_file(entry.path()).unwrap();
            }
        }
        assert!(crate::repair(&dir, RepairOptions::default()).unwrap().loses_entries());
        assert!(draw(&open(&dir), "ids", 1) > 4);
    }

    #[test]
    fn an_import_skips_ids_if_it_may_hold_some() {
        let [one, two] = [1u64, 2].map(|number| KeyWriter::of(&number).as_ref().to_vec());
        let imports: [(&str, &[u8], bool); 4] =
            [("ids", b"", true), ("orders", &two, true), ("orders", &one, false), ("names", b"a", false)];
        for (map, key, skips) in imports {
            let dir = tempfile::tempdir().unwrap();
            let db = open(&dir);
            db.map(MapDef::<u64, u64>::new("orders")).unwrap().put(&draw(&db, "ids", 1), &0).unwrap();
            db.map(MapDef::<String, u64>::new("names")).unwrap();

            let view = DB::open_read_only(&dir, Options::default()).unwrap();
            let mut import = MapImport::begin(&db, map, &MapFormats::read(&view, map).unwrap().unwrap()).unwrap();
            import.put(key, &one, None).unwrap();
            import.commit().unwrap();
            assert_eq!(draw(&db, "ids", 1) > 2, skips, "{map}: {key:?}");
        }
    }

    #[test]
    fn a_corrupt_identity_file_counts_as_one_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(&dir);
        std::fs::write(dir.path().join("IDENTITY"), "").unwrap();
        let first = draw(&db, "ids", 1);
        assert!(first > 1 && draw(&db, "ids", 1) == first + 1);
    }

    #[test]
    fn ids_increase_with_any_clock() {
        let now = 1_800_000_000_000_000;
        let first = skip_forgotten_ids(500, now, 7);
        assert!(skip_forgotten_ids(500, now + 1000, 7) > first + 1_000_000 && first < i64::MAX as u64);
        for wall in [0, now - 1, now, u64::MAX] {
            assert!((first + MARGIN..first + 2 * MARGIN).contains(&skip_forgotten_ids(first, wall, u64::MAX)));
        }
    }

    #[test]
    fn ids_increase_across_reopens_and_few_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let mut last = 0;
        for count in [1, 100, 10_000, 1] {
            let ids = DB::builder(&dir).open().unwrap().sequence("ids").unwrap();
            let first = ids.next().unwrap();
            assert!((last + 1..=last + super::BLOCK_IDS_MAX).contains(&first));
            last = first + count;
            assert!((first + 1..=last).all(|id| ids.next().unwrap() == id));
        }
    }

    #[test]
    fn a_sequence_starts_after_its_stored_value_and_never_wraps() {
        let db = DB::builder_in_memory().open().unwrap();
        db.map(MapDef::<(), u64>::new("ids")).unwrap().put(&(), &(u64::MAX - 3)).unwrap();
        let ids = db.sequence("ids").unwrap();
        assert_eq!([ids.next().unwrap(), ids.next().unwrap()], [u64::MAX - 2, u64::MAX - 1]);
        assert!(ids.next().unwrap_err().to_string().contains("no IDs left"));
    }
}
