//! [`Store`] and [`Reader`]: the engine interface for workloads. `benches/peers` implements it for other engines.

use super::data::Batch;
use aidb_engine::{DB, WriteBatch, WriteOptions};

/// An open store, shared between threads.
pub(super) trait Store: Sync {
    /// Writes an entry.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String>;

    /// Writes all entries as a single batch.
    fn write(&self, batch: &Batch) -> Result<(), String>;

    /// Deletes a key.
    fn delete(&self, key: &[u8]) -> Result<(), String>;

    /// Returns a reader for one thread. It sees every write that returned before the read began.
    fn reader(&self) -> Result<Box<dyn Reader + '_>, String>;
}

/// The start and direction of a scan.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scan<'a> {
    /// Forward from the first entry.
    All,
    /// Forward from the first entry at or after this key.
    From(&'a [u8]),
    /// Backward from the last entry.
    Back,
}

/// A per-thread read handle.
pub(super) trait Reader {
    /// Calls `check` with the value; returns `None` if the key is absent.
    fn get(&mut self, key: &[u8], check: &mut dyn FnMut(&[u8])) -> Result<Option<()>, String>;

    /// Calls `visit` with each key and value until it returns `false` or the scan ends.
    fn scan(&mut self, scan: Scan<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), String>;
}

/// An AiDb database and its write options.
pub(super) struct Aidb(pub DB, pub WriteOptions);

pub(super) fn text(error: aidb_engine::Error) -> String {
    error.to_string()
}

impl Store for Aidb {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        if self.1.durability.is_none() {
            return self.0.put(key, value).map_err(text);
        }
        let mut write_batch = WriteBatch::new();
        write_batch.put(key, value);
        self.0.write_opt(write_batch, self.1).map(drop).map_err(text)
    }

    fn write(&self, batch: &Batch) -> Result<(), String> {
        let mut write_batch = WriteBatch::new();
        for (key, value) in batch.iter() {
            write_batch.put(key, value);
        }
        self.0.write_opt(write_batch, self.1).map(drop).map_err(text)
    }

    fn delete(&self, key: &[u8]) -> Result<(), String> {
        self.0.delete(key).map_err(text)
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>, String> {
        Ok(Box::new(&self.0))
    }
}

impl Reader for &DB {
    fn get(&mut self, key: &[u8], check: &mut dyn FnMut(&[u8])) -> Result<Option<()>, String> {
        Ok(DB::get(self, key).map_err(text)?.map(|value| check(&value)))
    }

    fn scan(&mut self, scan: Scan<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), String> {
        let mut cursor = self.iter().into_cursor().map_err(text)?;
        match scan {
            Scan::All => cursor.seek_to_first(),
            Scan::From(key) => cursor.seek(key),
            Scan::Back => cursor.seek_to_last(),
        }
        .map_err(text)?;
        while cursor.valid() && visit(cursor.key(), cursor.value().map_err(text)?) {
            if let Scan::Back = scan { cursor.prev() } else { cursor.next() }.map_err(text)?;
        }
        Ok(())
    }
}
