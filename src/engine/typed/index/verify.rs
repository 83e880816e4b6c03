//! Finds the indexes whose function has changed without a new version, before they answer.
//!
//! Each row is decoded, and its index keys are compared with those that the [reverse index](super::reverse) lists. Both
//! are in the order of the row keys, so this is one sequential pass. The catalog then records a *stamp* of the code that
//! has passed, which spares later opens of the same build.
//!
//! **Invariant:** a stamp is recorded only while every readable row has the entries that its build computes.
//! **Checked by** `a_changed_function_is_found_in_any_row`. **Tripped by** `index_verifies_first_rows`.

use super::entries::{IndexEntry, IndexSchema, compare};
use crate::base::Result;
use crate::base::hash::scatter;
use crate::base::panics::catch_panic;
use crate::lsm::{Cursor, DB, Readable};
use crate::typed::MapContext;
use crate::typed::survey::visit_readable;
use aidb_env::planted;

/// Stands for unknown code, and matches nothing.
pub(super) const NO_STAMP: u64 = 0;

/// The keyspaces of a map at one point in time.
pub(super) struct IndexedRows<R> {
    pub(super) rows: R,
    /// Missing only in a map of release 0.4.0.
    pub(super) reverse: Option<R>,
    /// For each declared index, its keyspace with the ID if it has to be verified.
    pub(super) indexes: Vec<Option<(R, u32)>>,
}

pub(super) struct Verdict {
    /// For each declared index.
    pub(super) has_changed: Vec<bool>,
    /// False if a difference may have been missed.
    pub(super) is_complete: bool,
}

impl IndexSchema {
    /// Returns the stamp for this build's functions on the index keyspaces `ids`. Earlier releases write without
    /// updating the stamp, so it also depends on the last commit that may be theirs.
    pub(super) fn stamp(&self, db: &DB, ids: &[u32]) -> u64 {
        let code = self.code_id.get_or_init(|| {
            let functions = Vec::from_iter(self.specs.iter().map(|spec| spec.source.function));
            db.env().code_id(&functions).map(|code| scatter(code ^ db.inherited_seq().0))
        });
        let add = |stamp: u64, (id, is_verified): (&u32, bool)| {
            scatter(stamp ^ (u64::from(*id) << 1 | u64::from(is_verified)))
        };
        code.map_or(NO_STAMP, |code| ids.iter().zip(self.specs.iter().map(|spec| spec.is_verified)).fold(code, add))
    }

    pub(super) fn verify(&self, map: &IndexedRows<impl Readable>) -> Result<Verdict> {
        let mut has_changed = vec![false; self.specs.len()];
        if map.indexes.iter().all(Option::is_none) {
            return Ok(Verdict { has_changed, is_complete: true });
        }

        let ids = Vec::from_iter(map.indexes.iter().map(|index| index.as_ref().map_or(0, |(_, id)| *id)));
        let mut reverse = map.reverse.as_ref().map(|it| it.iter().without_caching().into_cursor()).transpose()?;
        // A row that has a newer release's fields still has to be found by its other ones.
        let lenient = MapContext { removed_fields: &["**"], ..MapContext::default() };
        let mut rows = 0;
        let is_complete = visit_readable(&map.rows, &mut |key, value| {
            rows += 1;
            planted!("index_verifies_first_rows" => if rows > 2 { return Ok(()) });
            // A row that does not decode keeps its entries, and fails the reads that reach it.
            let Ok(Ok(mut computed)) = catch_panic("an index function", || self.entries_in(&lenient, key, value))
            else {
                return Ok(());
            };
            computed.retain(|(at, _)| map.indexes[*at].is_some());

            let stored = match &mut reverse {
                Some(reverse) => self.decode_listed(&ids, key, listed(reverse, key)?)?,
                None => present(map, key, &computed)?,
            };
            if !computed.iter().map(entry_bytes).eq(stored.iter().map(entry_bytes)) {
                for (these, others) in [(&computed, &stored), (&stored, &computed)] {
                    for entry in these.iter().filter(|entry| others.binary_search_by(|it| compare(it, entry)).is_err())
                    {
                        has_changed[entry.0] = true;
                    }
                }
            }
            Ok(())
        })?;
        Ok(Verdict { has_changed, is_complete: is_complete && reverse.is_some() })
    }
}

fn entry_bytes((at, key): &IndexEntry) -> (usize, &[u8]) {
    (*at, key.as_ref())
}

/// Returns the value of `row` in the reverse index, which is usually the next one.
fn listed<'c>(reverse: &'c mut Cursor, row: &[u8]) -> Result<&'c [u8]> {
    if reverse.valid() && reverse.key() < row {
        reverse.next()?;
    }
    let is_at_row = |reverse: &Cursor| reverse.valid() && reverse.key() == row;
    if !is_at_row(reverse) {
        reverse.seek(row)?;
    }
    if is_at_row(reverse) { reverse.value() } else { Ok(&[]) }
}

/// Returns those of the `computed` entries that the indexes have for `row`.
fn present(map: &IndexedRows<impl Readable>, row: &[u8], computed: &[IndexEntry]) -> Result<Vec<IndexEntry>> {
    let mut found = Vec::new();
    for entry in computed {
        let (index, _) = map.indexes[entry.0].as_ref().expect("only verified indexes have entries");
        if index.get(&entry.1)?.as_deref() == Some(row) {
            found.push(entry.clone());
        }
    }
    Ok(found)
}
