//! [`Scan`]: a range iterator that merges a store with a command's uncommitted writes.
//!
//! A command that repeatedly pops the first key would have to skip all its earlier deletes each time. A scan therefore
//! coalesces the deleted keys that it skips into one [`Hidden`] range, and the next scan starts after it.

use std::fmt;
use std::sync::Arc;

use crate::replicated::format::{USER_KEYS, split_number, successor, user_key};
use crate::replicated::typed::format::MAP_KEYS;
use crate::replicated::typed::reserved::{has_maps, is_map_key};
use aidb_engine::base::Result;
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::lsm::{Entry, Value};
use aidb_engine::store::tree::Tree;
use aidb_engine::store::{Store, Walk};

/// Ranges in which a command has deleted every stored key, as a map from start to end. Ranges never touch. Cheap to
/// clone.
#[derive(Clone, Default)]
pub(crate) struct Hidden(Tree);

/// A command's hidden ranges, which its scans extend. No `Env` call is made under this lock.
pub(crate) type SharedHidden = Arc<parking_lot::Mutex<Hidden>>;

impl Hidden {
    /// Returns the range with `low < key <= high`, if any.
    fn range_reaching(&self, key: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut cursor = self.0.cursor();
        cursor.seek_below(key);
        let low = cursor.key()?;
        let high = cursor.value();
        if high < key {
            return None;
        }
        Some((low.to_vec(), high.to_vec()))
    }

    /// Returns the range that contains `key`, if any.
    pub(crate) fn around(&self, key: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        if self.0.is_empty() {
            return None;
        }
        self.range_reaching(&successor(key))
    }

    /// Hides the keys in `low..high`.
    pub(crate) fn add(&mut self, low: &[u8], high: &[u8]) {
        // Merge with any overlapping or adjacent ranges.
        let low = self.range_reaching(low).map_or_else(|| low.to_vec(), |(low, _)| low);
        let high = self.around(high).map_or_else(|| high.to_vec(), |(_, high)| high);
        self.0.remove_range(&low, Some(&high), &mut Default::default());
        self.0.insert(&low, &high);
    }
}

/// A command's writes as of some point.
#[derive(Clone)]
pub(crate) struct Overlay {
    puts: Tree,
    hidden: Hidden,
    /// The command's current hidden ranges.
    shared: SharedHidden,
}

impl Overlay {
    pub(crate) fn new(puts: &Tree, hidden: &SharedHidden) -> Overlay {
        Overlay { puts: puts.clone(), hidden: hidden.lock().clone(), shared: hidden.clone() }
    }

    /// If the command has written `key`, returns its buffered put, or `None` for a delete.
    pub(crate) fn written(&self, key: &[u8]) -> Option<Option<Value>> {
        let put = self.puts.get(key);
        (put.is_some() || self.hidden.around(key).is_some()).then_some(put)
    }
}

/// Splits a buffered put into its deadline and value.
pub(crate) fn split_put(put: &[u8]) -> (u64, &[u8]) {
    split_number(put).expect("each put is prefixed with its deadline")
}

/// Converts the bounds to store keys. Truncating them is safe because no key is that long.
pub(crate) fn span(Bounds { low, high }: Bounds) -> (Vec<u8>, Vec<u8>) {
    let key = |bound: Vec<u8>| user_key(&bound[..bound.len().min(super::command_data::KEY_BYTES_MAX + 1)]);
    (key(low), high.map_or_else(|| USER_KEYS.1.to_vec(), key))
}

/// Moves `walk`, which must be inside `low..high`, past that range.
fn skip_range(walk: &mut (dyn Walk + '_), low: &[u8], high: &[u8], backward: bool) -> Result<()> {
    if !backward {
        return walk.seek(high);
    }

    if walk.key() != Some(low) {
        walk.seek(low)?;
    }
    // The lower bound is inclusive, so step over it too.
    if walk.key() == Some(low) {
        walk.next()?;
    }
    Ok(())
}

/// An iterator over keys and values in lexicographic key order, or in reverse with `rev()`. It stops after an error.
///
/// It reads a snapshot taken when it was created, so a command may write while scanning.
#[must_use = "a scan reads nothing until it is iterated"]
pub struct Scan<'a> {
    store: Result<&'a dyn Store>,
    /// A snapshot of the command's writes, taken when the scan was created.
    pub(crate) overlay: Option<Overlay>,
    /// Whether the scan skips the keys of typed maps. If unknown, the store decides when the scan reaches one.
    pub(crate) hides_maps: Option<bool>,
    /// `low..high` is the range that remains to be scanned.
    low: Vec<u8>,
    high: Vec<u8>,
    /// The forward and backward cursors, each opened on first use.
    walks: [Option<Box<dyn Walk + 'a>>; 2],
}

impl<'a> Scan<'a> {
    /// Scans untyped keys.
    pub(crate) fn new(store: Result<&'a dyn Store>, bounds: Bounds) -> Scan<'a> {
        Scan { hides_maps: None, ..Scan::of_store_keys(store, span(bounds)) }
    }

    pub(crate) fn of_store_keys(store: Result<&'a dyn Store>, (low, high): (Vec<u8>, Vec<u8>)) -> Scan<'a> {
        Scan { store, overlay: None, hides_maps: Some(false), low, high, walks: [None, None] }
    }

    /// Advances a cursor to its next visible key, and returns that key if it is in the remaining range.
    fn next_stored(&mut self, backward: bool) -> Result<Option<Vec<u8>>> {
        let walk = match &mut self.walks[usize::from(backward)] {
            Some(walk) => walk,
            none => none.insert(self.store.clone()?.walk(&self.low, &self.high, backward)?),
        };
        let in_range = |key: &&[u8]| *self.low <= **key && **key < *self.high;

        if let Some(Overlay { hidden, shared, .. }) = &self.overlay {
            let mut skipped = 0;
            while let Some(key) = walk.key().filter(in_range)
                && let Some((low, high)) = hidden.around(key)
            {
                skipped += 1;
                skip_range(&mut **walk, &low, &high, backward)?;
            }

            // No stored key lies between the skipped ranges, so they can be merged.
            if skipped > 1 {
                match walk.key().filter(in_range) {
                    Some(key) if backward => shared.lock().add(&successor(key), &self.high),
                    Some(key) => shared.lock().add(&self.low, key),
                    None => shared.lock().add(&self.low, &self.high),
                }
            }
        }

        Ok(walk.key().filter(in_range).map(<[u8]>::to_vec))
    }

    /// Returns the command's next buffered put, unless the `stored` key precedes it in scan order.
    fn next_put(&self, backward: bool, stored: Option<&[u8]>) -> Option<(Vec<u8>, Value)> {
        let mut cursor = self.overlay.as_ref()?.puts.cursor();
        if backward {
            cursor.seek_below(&self.high);
        } else {
            cursor.seek(&self.low);
        }
        let key = cursor.key().filter(|key| *self.low <= **key && **key < *self.high)?;

        // A buffered put shadows a stored value with the same key.
        let comes_first = stored.is_none_or(|stored| if backward { key >= stored } else { key <= stored });
        if !comes_first {
            return None;
        }
        let (_, value) = split_put(cursor.value());
        Some((key.to_vec(), value.into()))
    }

    fn step(&mut self, backward: bool) -> Result<Option<Entry>> {
        if self.low >= self.high {
            return Ok(None);
        }

        let stored = self.next_stored(backward)?;
        let put = self.next_put(backward, stored.as_deref());
        let walk = self.walks[usize::from(backward)].as_mut().expect("the cursor is open");
        let (key, value) = match (put, stored) {
            (Some(put), _) => put,
            (None, Some(key)) => (key, Value::from(walk.value()?)),
            (None, None) => return Ok(None),
        };
        if walk.key() == Some(&key) {
            walk.next()?;
        }

        if backward {
            self.high.clone_from(&key);
        } else {
            self.low = successor(&key);
        }
        Ok(Some(Entry { key: key[USER_KEYS.0.len()..].to_vec(), value }))
    }

    /// Like [`step`](Self::step), but jumps over the keys of typed maps if they are hidden.
    fn step_untyped(&mut self, backward: bool) -> Result<Option<Entry>> {
        let entry = self.step(backward)?;
        if self.hides_maps == Some(false) || !entry.as_ref().is_some_and(|entry| is_map_key(&entry.key)) {
            return Ok(entry);
        }
        if self.hides_maps.is_none() && !has_maps(self.store.clone()?)? {
            self.hides_maps = Some(false);
            return Ok(entry);
        }

        if backward {
            self.high = MAP_KEYS.0.to_vec();
        } else {
            self.low = MAP_KEYS.1.to_vec();
        }
        self.walks[usize::from(backward)] = None;
        self.step(backward)
    }

    fn advance(&mut self, backward: bool) -> Option<Result<Entry>> {
        let entry = self.step_untyped(backward);
        if entry.is_err() {
            // Empty the remaining range so that the scan stops after the error.
            self.high.clear();
        }
        entry.transpose()
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Result<Entry>> {
        self.advance(false)
    }
}

impl DoubleEndedIterator for Scan<'_> {
    fn next_back(&mut self) -> Option<Result<Entry>> {
        self.advance(true)
    }
}

impl fmt::Debug for Scan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
