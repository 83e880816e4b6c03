//! The list of engines, and their common settings.
//!
//! Each child process opens an empty store, with the settings documented in that system's module. Systems other than
//! AiDb require the `engines` feature.

use super::store::Store;
use super::{fjall, lmdb, ours, redb, rocks};
use crate::Result;
use std::path::Path;

/// The settings of a store.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The store's directory.
    pub dir: &'a Path,
    /// The block cache size.
    pub cache_bytes: usize,
    /// Whether each write survives a power loss before it returns. Otherwise it survives only a process crash.
    pub sync: bool,
}

/// The key size.
pub const KEY_BYTES: usize = 16;
/// The memtable size for all systems.
pub const MEMTABLE_BYTES: usize = 64 << 20;
/// The block size for all systems.
pub const BLOCK_BYTES: usize = 4 << 10;
/// Filter bits per key for all systems.
pub const FILTER_BITS: u8 = 10;

/// A store, plus the calls needed before and after a workload.
pub trait Subject: Store {
    /// Flushes the data in memory and waits for the compactions that the system reports as due.
    fn settle(&self) -> Result<()>;

    /// Looks up several keys, with a single call if the system has one.
    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>> {
        let mut reader = self.reader()?;
        let mut values = vec![None; keys.len()];
        for (key, slot) in keys.iter().zip(&mut values) {
            reader.get(key, &mut |value| *slot = Some(value.to_vec()))?;
        }
        Ok(values)
    }

    /// Returns the fraction of absent-key lookups that a filter answered, if the system reports it.
    fn filter_part(&self) -> Option<f64> {
        None
    }

    /// Closes the store.
    fn close(self: Box<Self>) -> Result<()>;
}

/// The systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum System {
    /// This repository's engine.
    Aidb,
    /// RocksDB.
    Rocksdb,
    /// fjall.
    Fjall,
    /// redb.
    Redb,
    /// LMDB, through heed.
    Lmdb,
}

impl System {
    /// All systems, in table order.
    pub const ALL: [System; 5] = [System::Aidb, System::Rocksdb, System::Fjall, System::Redb, System::Lmdb];

    /// Returns the name in tables and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            System::Aidb => "aidb",
            System::Rocksdb => "rocksdb",
            System::Fjall => "fjall",
            System::Redb => "redb",
            System::Lmdb => "lmdb",
        }
    }

    /// Returns the system with this name.
    pub fn parse(name: &str) -> Option<System> {
        System::ALL.into_iter().find(|system| system.name() == name)
    }

    /// Returns whether this program was built with it.
    pub fn is_built(self) -> bool {
        self == System::Aidb || cfg!(feature = "engines")
    }

    /// Opens the store, or creates it.
    pub fn open(self, settings: &Settings<'_>) -> Result<Box<dyn Subject>> {
        match self {
            System::Aidb => ours::open(settings),
            System::Rocksdb => rocks::open(settings),
            System::Fjall => fjall::open(settings),
            System::Redb => redb::open(settings),
            System::Lmdb => lmdb::open(settings),
        }
    }
}
