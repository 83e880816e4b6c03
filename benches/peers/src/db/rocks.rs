//! RocksDB through the `rocksdb` crate 0.25, built for the host CPU, or the library in `ROCKSDB_LIB_DIR`.
//!
//! The comparison sets an LRU block cache, full 10-bit Bloom filters, LZ4 on every level, 64 MiB memtables and 4 KiB
//! blocks. The WAL is enabled, with `sync` only in the synced fills. Following the tuning guide, it uses the newest
//! table format and dynamic level sizes, and syncs files every 1 MiB while writing them. It keeps the defaults of two
//! background jobs and two memtables, where AiDb has three of each, and of holding indexes and filters outside the cache,
//! which is faster. Reads are pinned, and scans use raw iterators.

use super::data::Batch;
use super::store::{Reader, Scan, Store};
use super::system::{BLOCK_BYTES, FILTER_BITS, MEMTABLE_BYTES, Settings, Subject};
use crate::Result;
use rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, Options, WaitForCompactOptions, WriteBatch, WriteOptions,
};

struct Rocks {
    db: DB,
    write: WriteOptions,
}

fn text(error: rocksdb::Error) -> String {
    format!("rocksdb: {error}")
}

/// Opens the store, or creates it.
pub fn open(settings: &Settings<'_>) -> Result<Box<dyn Subject>> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(settings.cache_bytes));
    table.set_bloom_filter(f64::from(FILTER_BITS), false);
    table.set_block_size(BLOCK_BYTES);
    table.set_format_version(6);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_max_background_jobs(2);
    options.set_bytes_per_sync(1 << 20);
    let mut write = WriteOptions::default();
    write.set_sync(settings.sync);
    Ok(Box::new(Rocks { db: DB::open(&options, settings.dir).map_err(text)?, write }))
}

impl Store for Rocks {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.db.put_opt(key, value, &self.write).map_err(text)
    }

    fn write(&self, batch: &Batch) -> Result<()> {
        let mut own = WriteBatch::default();
        for (key, value) in batch.iter() {
            own.put(key, value);
        }
        self.db.write_opt(own, &self.write).map_err(text)
    }

    fn delete(&self, key: &[u8]) -> Result<()> {
        self.db.delete_opt(key, &self.write).map_err(text)
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        Ok(Box::new(&self.db))
    }
}

impl Subject for Rocks {
    fn settle(&self) -> Result<()> {
        let mut wait = WaitForCompactOptions::default();
        wait.set_flush(true);
        self.db.wait_for_compact(&wait).map_err(text)
    }

    fn multi_get(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Vec<u8>>>> {
        self.db.multi_get(keys).into_iter().map(|value| value.map_err(text)).collect()
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

impl Reader for &DB {
    fn get(&mut self, key: &[u8], check: &mut dyn FnMut(&[u8])) -> Result<Option<()>> {
        Ok(self.get_pinned(key).map_err(text)?.map(|value| check(&value)))
    }

    fn scan(&mut self, scan: Scan<'_>, take: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<()> {
        let mut iterator = self.raw_iterator();
        match scan {
            Scan::All => iterator.seek_to_first(),
            Scan::From(key) => iterator.seek(key),
            Scan::Back => iterator.seek_to_last(),
        }
        while let Some((key, value)) = iterator.item() {
            if !take(key, value) {
                break;
            }
            if let Scan::Back = scan { iterator.prev() } else { iterator.next() }
        }
        iterator.status().map_err(text)
    }
}
