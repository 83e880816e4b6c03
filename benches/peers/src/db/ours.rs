//! This repository's engine, `aidb::DB`.
//!
//! The comparison sets the block cache size, 10-bit filters instead of 15, and `Durability::Os` except in the synced
//! fills. It keeps the defaults of 64 MiB memtables, LZ4 on every level, 4 KiB blocks and two background threads. A get
//! borrows its value from the block or memtable unless it is short, and scans use a cursor.

use super::store::{Aidb, text};
use super::system::{BLOCK_BYTES, FILTER_BITS, MEMTABLE_BYTES, Settings, Subject};
use crate::Result;
use aidb::{Compression, DB, Durability, Options, WriteOptions};

/// Opens the store, or creates it.
pub fn open(settings: &Settings<'_>) -> Result<Box<dyn Subject>> {
    let options = Options {
        durability: if settings.sync { Durability::Sync } else { Durability::Os },
        memtable_bytes: MEMTABLE_BYTES,
        block_bytes: BLOCK_BYTES,
        block_cache_bytes: settings.cache_bytes,
        compression: Compression::Lz4,
        filter_bits_per_key: FILTER_BITS,
        ..Options::default()
    };
    Ok(Box::new(Aidb(DB::open(settings.dir, options).map_err(text)?, WriteOptions::default())))
}

impl Subject for Aidb {
    fn settle(&self) -> Result<()> {
        // The engine decides which compactions are due. They are done when the process is idle.
        self.0.flush().map_err(text)
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>> {
        let values = self.0.multi_get(keys).map_err(text)?;
        Ok(values.iter().map(|value| value.as_deref().map(<[u8]>::to_vec)).collect())
    }

    fn filter_part(&self) -> Option<f64> {
        let statistics = self.0.statistics();
        let all = statistics.filter_hits + statistics.filter_misses;
        (all > 0).then(|| statistics.filter_hits as f64 / all as f64)
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.0.close().map_err(text)
    }
}
