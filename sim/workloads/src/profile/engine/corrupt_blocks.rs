//! Corrupts table blocks in a fresh database, and then keeps writing, compacting, restarting and discarding.
//!
//! The database has the options of the workload. Blocks are corrupted while it is closed, so no cache hides them.
//!
//! **Invariant:** every write succeeds, and every read returns the latest value or a corruption error. Only keys in the
//! range of a corrupt block fail, until they are replaced, and a discard deletes no other key. **Tripped by**
//! `lost_range_keeps_older_values`.

use super::Shared;
use super::repair::has_injected_corruption;
use aidb::env::{Env, OpenMode};
use aidb::{DB, Durability, Options, Release, Result};
use aidb_engine::lsm::table::salvage::Salvage;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::world;
use aidb_sim::{Simulated, roll};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const DIR: &str = "/corrupt-blocks";
const TRIAL_ONE_IN: u64 = 6;
const KEYS: u8 = 40;
const OPENINGS: u32 = 4;
const ROUNDS: u32 = 3;
const WRITES_MAX: u64 = 30;

pub(super) fn check(env: &Env, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "corrupt blocks", 0));
    if !random.one_in(TRIAL_ONE_IN) || has_injected_corruption() {
        return;
    }

    let options = Options {
        durability: Durability::Os,
        compaction_filter: None,
        background_bytes_per_second: 0,
        compatible_with: random.one_in(6).then_some(Release::V0_5_0),
        ..shared.plan().workload.options.options(env.incarnation())
    };
    let (values, suspects) = Default::default();
    let mut trial = Trial { env, shared, random, options, values, suspects, is_corrupt: false };
    if let Err(error) = trial.run() {
        if error.is_corruption() {
            trial.fail(format!("a corrupt block failed more than its own reads: {error}"));
        }
        shared.record_side_error(|| "the corrupt block trial".into(), &error);
    }
}

struct Trial<'a> {
    env: &'a Env,
    shared: &'a Shared,
    random: Salted,
    options: Options,
    values: BTreeMap<u8, Vec<u8>>,
    /// The keys in the range of a corrupt block that have not been replaced since.
    suspects: BTreeSet<u8>,
    /// Whether a block has been corrupted since the last discard.
    is_corrupt: bool,
}

impl Trial<'_> {
    fn run(&mut self) -> Result<()> {
        for opening in 1..=OPENINGS {
            let db = DB::open_in(self.env.clone(), DIR, self.options.clone())?;
            for _ in 0..ROUNDS {
                self.round(&db)?;
            }
            if opening == OPENINGS {
                self.discard(&db)?;
                return db.close();
            }

            db.close()?;
            for _ in 0..=self.random.below(2) {
                self.corrupt_a_block()?;
            }
        }
        Ok(())
    }

    fn round(&mut self, db: &DB) -> Result<()> {
        let snapshot = self.random.one_in(3).then(|| (db.snapshot(), self.values.clone()));
        for _ in 0..self.random.below(WRITES_MAX) {
            self.write(db)?;
        }

        let compacted = match self.random.below(4) {
            0 => db.force_compaction(),
            1 => db.compact_range([self.key()]..),
            _ => db.flush().map(|()| Ok(()))?,
        };
        // The format of older releases has no way around a corrupt block.
        if !compacted.as_ref().is_err_and(|error| error.is_corruption() && self.options.compatible_with.is_some()) {
            compacted?;
        }

        if let Some((snapshot, values)) = snapshot {
            for key in 0..KEYS {
                if let Some(found) = self.unless_corrupt(snapshot.get([key]))? {
                    self.expect("a snapshot", key, found.as_deref(), &values);
                }
            }
        }
        self.check_reads(db)?;
        if self.random.one_in(6) { self.discard(db) } else { Ok(()) }
    }

    fn key(&mut self) -> u8 {
        self.random.below(KEYS.into()) as u8
    }

    fn write(&mut self, db: &DB) -> Result<()> {
        let key = self.key();
        let value = self.random.bits().to_string().repeat(1 + self.random.below(3) as usize).into_bytes();
        match self.random.below(20) {
            0 => {
                let end = key + 1 + self.random.below(5) as u8;
                db.delete_range([key]..[end])?;
                self.values.retain(|other, _| !(key..end).contains(other));
                self.suspects.retain(|other| !(key..end).contains(other));
            }
            1..5 => {
                db.merge([key], &value)?;
                self.values.entry(key).or_default().extend(value);
            }
            5..8 => {
                db.delete([key])?;
                self.values.remove(&key);
                self.suspects.remove(&key);
            }
            _ => {
                db.put([key], &value)?;
                self.values.insert(key, value);
                self.suspects.remove(&key);
            }
        }
        Ok(())
    }

    /// Overwrites a byte in a random block of a random table.
    fn corrupt_a_block(&mut self) -> Result<()> {
        let disk = self.env.disk();
        let io_error = |error| aidb::Error::io("corrupt a table in", DIR.as_ref(), error);
        let names = disk.list(DIR.as_ref()).map_err(io_error)?.into_iter().map(|entry| entry.name);
        let numbers: Vec<u64> = names.filter_map(|name| name.to_str()?.strip_suffix(".sst")?.parse().ok()).collect();
        if numbers.is_empty() {
            return Ok(());
        }
        let number = self.random.pick(&numbers);
        let path = Path::new(DIR).join(format!("{number:06}.sst"));

        let mut blocks = Vec::new();
        Salvage::open(self.env, &path, number, self.options.encryption.as_ref())?.blocks(&mut |handle, block| {
            let key_at = |at| {
                let mut key = Vec::new();
                block.read(at, &mut key).expect("the block was checked");
                key[0]
            };
            blocks.push((handle.offset, key_at(0), key_at(block.len() - 1)));
            Ok(())
        })?;
        if blocks.is_empty() {
            return Ok(());
        }

        // The index only tells that the block's keys follow those of the previous one.
        let at = self.random.below(blocks.len() as u64) as usize;
        let (offset, _, last) = blocks[at];
        self.suspects.extend(at.checked_sub(1).map_or(0, |before| blocks[before].2)..=last);
        self.is_corrupt = true;

        let file = disk.open(&path, OpenMode::ReadWrite).map_err(io_error)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).and_then(|()| file.write_at(&[!byte[0]], offset)).map_err(io_error)?;
        Ok(())
    }

    /// Reads every key, and scans in both directions. Returns the keys that fail.
    fn check_reads(&mut self, db: &DB) -> Result<Vec<u8>> {
        let mut failing = Vec::new();
        for key in 0..KEYS {
            match self.unless_corrupt(db.get([key]))? {
                Some(found) => self.expect("a get", key, found.as_deref(), &self.values),
                None if self.suspects.contains(&key) => failing.push(key),
                None => self.fail(format!("key {key} is unreadable, although no corrupt block can hold its value")),
            }
        }

        let low = self.key();
        for is_backward in [false, true] {
            let mut expected = self.values.range(low..);
            let mut scan = db.range([low]..);
            loop {
                let (found, expected) =
                    if is_backward { (scan.next_back(), expected.next_back()) } else { (scan.next(), expected.next()) };
                let Some(found) = self.unless_corrupt(found.transpose())? else { break };
                let found = found.as_ref().map(|entry| (entry.key[0], &entry.value[..]));
                if found != expected.map(|(key, value)| (*key, &value[..])) {
                    self.fail(format!("a scan from {low} returned {found:?} instead of {expected:?}"));
                }
                if found.is_none() {
                    break;
                }
            }
        }
        Ok(failing)
    }

    /// Discards while another thread overwrites a key, which must keep its new value.
    fn discard(&mut self, db: &DB) -> Result<()> {
        let failing = self.check_reads(db)?;
        let key = if failing.is_empty() { self.key() } else { self.random.pick(&failing) };
        let written = std::rc::Rc::new(std::cell::Cell::new(None));
        let (writer_db, writer_result) = (db.clone(), written.clone());
        let writer =
            self.env.spawn_local("writer", move || writer_result.set(Some(writer_db.put([key], "concurrent"))));
        let discarded = db.discard_corrupt_values();
        writer.join();
        written.take().transpose()?;
        discarded?;

        self.values.retain(|key, _| !failing.contains(key));
        self.values.insert(key, b"concurrent".to_vec());
        self.suspects.clear();
        self.is_corrupt = false;
        if let Some(error) = db.corruption_errors().first() {
            self.fail(format!("corruption remains after a discard: {error}"));
        }
        self.check_reads(db).map(drop)
    }

    /// Returns `None` if a read failed because of a block that this trial has corrupted.
    fn unless_corrupt<T>(&self, read: Result<T>) -> Result<Option<T>> {
        match read {
            Err(error) if error.is_corruption() && self.is_corrupt => Ok(None),
            read => read.map(Some),
        }
    }

    fn expect(&self, reader: &str, key: u8, found: Option<&[u8]>, values: &BTreeMap<u8, Vec<u8>>) {
        let expected = values.get(&key).map(Vec::as_slice);
        if found != expected {
            self.fail(format!("{reader} of key {key} returned {found:?} instead of {expected:?}"));
        }
    }

    fn fail(&self, message: String) {
        self.shared.fail("corrupt-block", message);
    }
}
