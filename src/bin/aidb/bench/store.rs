//! [`Store`] and [`Reader`]: an engine as the workloads see it. `benches/peers` implements them for other engines too.

use super::data::Batch;
use aidb::{DB, WriteBatch, WriteOptions};

/// An open store, which several threads use.
pub(super) trait Store: Sync {
    /// Writes an entry.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String>;

    /// Writes the entries of `batch` at once.
    fn write(&self, batch: &Batch) -> Result<(), String>;

    /// Deletes a key.
    fn delete(&self, key: &[u8]) -> Result<(), String>;

    /// Returns a reader for one thread. It sees every write that returned before the read began.
    fn reader(&self) -> Result<Box<dyn Reader + '_>, String>;
}

/// The start and direction of a scan.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scan<'a> {
    /// At the first entry, forwards.
    All,
    /// At a key or the first one after it, forwards.
    From(&'a [u8]),
    /// At the last entry, backwards.
    Back,
}

/// Reads for one thread.
pub(super) trait Reader {
    /// Calls `check` with the value; returns `None` if the key is absent.
    fn get(&mut self, key: &[u8], check: &mut dyn FnMut(&[u8])) -> Result<Option<()>, String>;

    /// Calls `take` with each entry, key and value, until it returns false or there are no more.
    fn scan(&mut self, scan: Scan<'_>, take: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), String>;
}

/// An AiDb database and its write options.
pub(super) struct Aidb(pub DB, pub WriteOptions);

pub(super) fn text(error: aidb::Error) -> String {
    error.to_string()
}

impl Store for Aidb {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<(), String> {
        if self.1.durability.is_none() {
            return self.0.put(key, value).map_err(text);
        }
        let mut own = WriteBatch::new();
        own.put(key, value);
        self.0.write_opt(own, self.1).map(drop).map_err(text)
    }

    fn write(&self, batch: &Batch) -> Result<(), String> {
        let mut own = WriteBatch::new();
        for (key, value) in batch.iter() {
            own.put(key, value);
        }
        self.0.write_opt(own, self.1).map(drop).map_err(text)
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

    fn scan(&mut self, scan: Scan<'_>, take: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), String> {
        let mut cursor = self.iter().into_cursor().map_err(text)?;
        match scan {
            Scan::All => cursor.seek_to_first(),
            Scan::From(key) => cursor.seek(key),
            Scan::Back => cursor.seek_to_last(),
        }
        .map_err(text)?;
        while cursor.valid() && take(cursor.key(), cursor.value().map_err(text)?) {
            if let Scan::Back = scan { cursor.prev() } else { cursor.next() }.map_err(text)?;
        }
        Ok(())
    }
}
