//! [`Rows`]: one state of the store, with scans that own it.
//!
//! A [`Scan`] borrows its store, so an owning one reads a chunk at a time and seeks again for the next.

use std::collections::VecDeque;
use std::sync::Arc;

use super::format::record_key;
use crate::replicated::Scan;
use crate::replicated::api::scan::{Overlay, split_put};
use crate::replicated::format::{NEVER, successor, user_key};
use crate::replicated::storage::expiry::deadline_of;
use aidb_engine::base::Result;
use aidb_engine::lsm::{Entry, Value};
use aidb_engine::store::Store;

/// Chunks start with one entry, so that a short scan reads little more than it needs.
const CHUNK_GROWTH: usize = 8;
const CHUNK_ENTRIES_MAX: usize = 512;
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// A snapshot, or what a command sees. Applications cannot name it.
#[derive(Clone)]
pub struct Rows {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) overlay: Option<Overlay>,
}

impl Rows {
    pub(crate) fn of(store: Arc<dyn Store>) -> Rows {
        Rows { store, overlay: None }
    }

    pub(crate) fn record(&self, map: &str) -> Result<Option<Vec<u8>>> {
        Ok(self.store.get(&record_key(map))?.map(Vec::from))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        match self.overlay.as_ref().and_then(|overlay| overlay.written(key)) {
            Some(put) => Ok(put.map(|put| split_put(&put).1.into())),
            None => self.store.get(key),
        }
    }

    pub(crate) fn deadline(&self, key: &[u8]) -> Result<Option<u64>> {
        match self.overlay.as_ref().and_then(|overlay| overlay.written(key)) {
            Some(put) => Ok(put.map(|put| split_put(&put).0).filter(|deadline_ms| *deadline_ms != NEVER)),
            None => deadline_of(&*self.store, key),
        }
    }

    pub(crate) fn scan(self, span: (Vec<u8>, Vec<u8>)) -> RowScan {
        RowScan { rows: self, unread: span, chunks: Default::default(), chunk_entries: 1 }
    }
}

/// Yields entries with user keys, from either end. It stops after an error.
pub(crate) struct RowScan {
    rows: Rows,
    /// The store keys between the two chunks.
    unread: (Vec<u8>, Vec<u8>),
    /// The entries that were read forward and backward, each in the order of reading.
    chunks: [VecDeque<Result<Entry>>; 2],
    chunk_entries: usize,
}

impl RowScan {
    /// Skips the store keys outside `low..high`.
    pub(crate) fn narrow(&mut self, (low, high): (Vec<u8>, Vec<u8>)) {
        for chunk in &mut self.chunks {
            chunk.retain(|entry| entry.as_ref().map_or(true, |entry| (&low..&high).contains(&&user_key(&entry.key))));
        }
        let (old_low, old_high) = std::mem::take(&mut self.unread);
        self.unread = (low.max(old_low), high.min(old_high));
    }

    #[inline]
    fn step(&mut self, backward: bool) -> Option<Result<Entry>> {
        let own = usize::from(backward);
        if self.chunks[own].is_empty() {
            self.read_chunk(backward);
        }
        self.chunks[own].pop_front().or_else(|| self.chunks[1 - own].pop_back())
    }

    fn read_chunk(&mut self, backward: bool) {
        let (low, high) = std::mem::take(&mut self.unread);
        let mut scan = Scan::of_store_keys(Ok(&*self.rows.store), (low.clone(), high.clone()));
        scan.overlay = self.rows.overlay.clone();

        let chunk = &mut self.chunks[usize::from(backward)];
        let mut bytes = 0;
        while let Some(entry) = if backward { scan.next_back() } else { scan.next() } {
            bytes += entry.as_ref().map_or(0, |entry| entry.key.len() + entry.value.len());
            chunk.push_back(entry);
            if let (Some(Ok(last)), true) =
                (chunk.back(), chunk.len() >= self.chunk_entries || bytes >= CHUNK_BYTES_MAX)
            {
                let last = user_key(&last.key);
                self.unread = if backward { (low, last) } else { (successor(&last), high) };
                break;
            }
        }
        self.chunk_entries = (self.chunk_entries * CHUNK_GROWTH).min(CHUNK_ENTRIES_MAX);
    }
}

impl Iterator for RowScan {
    type Item = Result<Entry>;

    #[inline]
    fn next(&mut self) -> Option<Result<Entry>> {
        self.step(false)
    }
}

impl DoubleEndedIterator for RowScan {
    #[inline]
    fn next_back(&mut self) -> Option<Result<Entry>> {
        self.step(true)
    }
}
