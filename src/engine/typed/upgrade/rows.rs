//! [`RowFlow`]: computes the rows at each definition of an upgrade, from one snapshot.
//!
//! Rows stream through steps that convert only values, and through the last step into the new map. Any other result is
//! first *saved* in a scratch keyspace. So is one that several steps need, or that a step [reads](super::old_state).
//! Each step therefore sees the same rows in the same order, whether or not its release has run on its own.
//!
//! **Invariant:** every use of a definition gets the same rows, even from a step that returns random ones, and a row has
//! the expiry of its origin. **Checked by** `skipping_releases_changes_nothing`. **Tripped by** `map_job_drops_expiry`.

use super::graph::{Edge, MapVersion, StepGraph};
use super::old_state::{OldMap, OldMaps, OpenedOldMaps};
use super::plan::StoredRows;
use super::steps::{RowMerge, RowSink, StepKind, is_about_row};
use crate::base::coding::Decoder;
use crate::base::hash::hash64;
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::panics::catch_panic;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, ErrorKind, Result, while_dropping};
use crate::lsm::ttl::format::EXPIRY_BYTES;
use crate::lsm::{BulkLoad, DB, DbIterator, Duplicate, Keyspace, Moment, OnDuplicate, scratch_name};
use crate::typed::KeyWriter;
use crate::typed::catalog::MapTypes;
use aidb_env::hooks;
use aidb_env::planted;
use std::cell::{Cell, RefCell};

/// A row on its way through the steps.
#[derive(Clone, Copy)]
pub(super) struct Row<'r> {
    pub(super) key: &'r [u8],
    pub(super) value: &'r [u8],
    pub(super) expiry: Option<u64>,
    /// The position of the last step that has chosen its key as a varint, and the key before that. Empty if none has.
    pub(super) origin: &'r [u8],
}

pub(super) type TakeRow<'t> = &'t mut dyn FnMut(Row<'_>) -> Result<()>;

pub(super) struct RowFlow<'f, 'a> {
    pub(super) db: &'a DB,
    pub(super) graph: &'f StepGraph<'a>,
    sources: &'f [StoredRows<'a>],
    pub(super) edges: &'f [Edge<'a>],
    pub(super) moment: &'f Moment<'a>,
    /// The definitions that steps have read, in this attempt or an earlier one.
    read: &'f RefCell<SortedSet<MapVersion<'a>>>,
    /// `None` while the rows are being saved.
    saved: RefCell<SortedMap<MapVersion<'a>, Option<Scratch>>>,
    streamed: RefCell<SortedSet<MapVersion<'a>>>,
    /// Set if a step has read rows that had already been streamed. The upgrade then starts over, and saves them first.
    pub(super) must_restart: Cell<bool>,
    pub(super) opened: OpenedOldMaps,
}

/// A keyspace that is dropped with this. After a crash, the next open of the database drops it.
struct Scratch(Keyspace);

impl Drop for Scratch {
    fn drop(&mut self) {
        while_dropping(|| _ = self.0.engine().drop_keyspace(self.0.name()));
    }
}

impl<'f, 'a> RowFlow<'f, 'a> {
    pub(super) fn new(
        graph: &'f StepGraph<'a>,
        (sources, edges): (&'f [StoredRows<'a>], &'f [Edge<'a>]),
        moment: &'f Moment<'a>,
        read: &'f RefCell<SortedSet<MapVersion<'a>>>,
    ) -> Self {
        RowFlow {
            db: moment.engine(),
            graph,
            sources,
            edges,
            moment,
            read,
            saved: RefCell::default(),
            streamed: RefCell::default(),
            must_restart: Cell::new(false),
            opened: OpenedOldMaps::default(),
        }
    }

    fn edges_to(&self, at: MapVersion<'a>) -> impl Iterator<Item = (usize, Edge<'a>)> {
        self.edges.iter().copied().enumerate().filter(move |(_, edge)| edge.to() == at)
    }

    /// Passes the rows at the definition `at` to `take`.
    pub(super) fn produce(&self, at: MapVersion<'a>, take: TakeRow<'_>) -> Result<()> {
        let readers = self.edges.iter().filter(|edge| edge.from() == at).count();
        let is_ordered =
            self.edges_to(at).enumerate().all(|(nth, (_, it))| nth == 0 && it.step.kind == StepKind::Values);
        let uses = readers + usize::from(self.graph.declared_at(at).is_some());
        let must_save = uses > 1 || readers == 1 && !is_ordered || self.read.borrow().contains(&at);
        if self.edges_to(at).next().is_some() && must_save {
            return self.scan(at, self.moment.latest(&self.save(at)?)?.iter(), take);
        }

        self.streamed.borrow_mut().insert(at);
        self.compute(at, take)
    }

    /// Returns a keyspace with the rows that the steps make for the definition `at`, because another step reads them.
    pub(super) fn save_for_reading(&self, at: MapVersion<'a>) -> Result<Keyspace> {
        self.read.borrow_mut().insert(at);
        if self.streamed.borrow().contains(&at) {
            self.must_restart.set(true);
        }
        self.save(at)
    }

    fn save(&self, at: MapVersion<'a>) -> Result<Keyspace> {
        match self.saved.borrow().get(&at) {
            Some(Some(scratch)) => return Ok(scratch.0.clone()),
            Some(None) => {
                let (name, version) = at;
                return Err(Error::invalid_argument(format_args!(
                    "version {version} of map {name:?} is made from the rows of this very step; read an earlier version"
                )));
            }
            None => {}
        }

        self.saved.borrow_mut().insert(at, None);
        let scratch = self.write_scratch((at, "rows"), self.on_duplicate(at), &mut |take| self.compute(at, take));
        let mut saved = self.saved.borrow_mut();
        let scratch = scratch.inspect_err(|_| _ = saved.remove(&at))?;
        let keyspace = scratch.0.clone();
        saved.insert(at, Some(scratch));
        Ok(keyspace)
    }

    fn write_scratch(
        &self,
        ((name, version), purpose): (MapVersion<'a>, &str),
        on_duplicate: OnDuplicate<'a>,
        produce: &mut dyn FnMut(TakeRow<'_>) -> Result<()>,
    ) -> Result<Scratch> {
        let name = scratch_name(hash64(format!("{purpose} {name}").as_bytes(), version.into()));
        let mut load = BulkLoad::of_maps(self.db);
        let target = load.create(&name, self.db.find_keyspace(&name).as_ref(), on_duplicate)?;
        let mut is_empty = true;
        produce(&mut |row| {
            is_empty = false;
            load.put(target, (row.key, row.value), row.expiry, row.origin)
        })?;
        // A load creates keyspaces only if it has a table.
        if is_empty {
            load.delete(target, &[])?;
        }
        load.commit()?;
        hooks::reached("map.saved_step_output");
        self.db.internal_keyspace(&name).map(Scratch)
    }

    fn compute(&self, at: MapVersion<'a>, take: TakeRow<'_>) -> Result<()> {
        match self.graph.merges().find(|merge| super::graph::node(&merge.types) == at) {
            Some(merge) => self.merge(at, merge, take),
            None => self.gather(at, take),
        }
    }

    /// Passes on the rows that are stored at `at`, and then those of each step that ends there.
    fn gather(&self, at: MapVersion<'a>, take: TakeRow<'_>) -> Result<()> {
        for source in self.sources.iter().filter(|source| source.at == at) {
            self.scan(at, self.moment.snapshot.of(&source.keyspace)?.range(source.bounds.clone()), take)?;
        }

        let mut origin = Vec::new();
        for (position, edge) in self.edges_to(at) {
            super::log_step(edge.from(), edge.to());
            self.produce(edge.from(), &mut |row| {
                origin.clear();
                if edge.step.kind != StepKind::Values {
                    crate::base::coding::put_varint(&mut origin, position as u64);
                    origin.extend_from_slice(row.key);
                }
                let origin = if origin.is_empty() { row.origin } else { &origin };
                (edge.step.run)(row.key, row.value, &mut StepSink { flow: self, take, expiry: row.expiry, origin })
            })?;
        }
        Ok(())
    }

    /// Sorts the rows with a serial number after each key, and then folds those with equal keys in their order.
    fn merge(&self, at: MapVersion<'a>, merge: &RowMerge<'_>, take: TakeRow<'_>) -> Result<()> {
        let mut serial = 0u64;
        let sorted = self.write_scratch((at, "merge"), OnDuplicate::KeepLast, &mut |put| {
            self.gather(at, &mut |row| {
                serial += 1;
                put(Row { key: &[row.key, KeyWriter::of(&serial).as_ref()].concat(), origin: &[], ..row })
            })
        })?;

        let mut pending: Option<(Vec<u8>, Vec<u8>, Option<u64>)> = None;
        let mut flush = |merged: Option<(Vec<u8>, Vec<u8>, Option<u64>)>| {
            let Some((key, value, expiry)) = merged else { return Ok(()) };
            self.at_row(at, &key, &mut || take(Row { key: &key, value: &value, expiry, origin: &[] }))
        };
        for_each_row(self.moment.latest(&sorted.0)?.iter(), &mut |row| {
            let key = &row.key[..row.key.len() - size_of::<u64>()];
            match &mut pending {
                Some((known, value, expiry)) if known == key => self.at_row(at, key, &mut || {
                    *value = (merge.run)(value, row.value)?;
                    // The result lives as long as any of its parts would have.
                    *expiry = expiry.zip(row.expiry).map(|(earlier, later)| earlier.max(later));
                    check_value_size(value)
                }),
                _ => flush(pending.replace((key.to_vec(), row.value.to_vec(), row.expiry))),
            }
        })?;
        flush(pending)
    }

    fn scan(&self, at: MapVersion<'a>, rows: DbIterator, take: TakeRow<'_>) -> Result<()> {
        for_each_row(rows, &mut |row| {
            planted!("map_job_drops_expiry" => let row = Row { expiry: None, ..row });
            self.at_row(at, row.key, &mut || take(row))
        })
    }

    fn at_row(&self, at: MapVersion<'a>, key: &[u8], run: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        catch_panic("a conversion or index function", run)
            .flatten()
            .map_err(|error| row_error(error, at.0, self.show_key(at), key))
    }

    fn show_key(&self, at: MapVersion<'a>) -> fn(&[u8]) -> String {
        self.graph.key_readers(at)[0].show_key
    }

    /// Returns the error for rows that get the same key at the definition `at`.
    pub(super) fn on_duplicate(&self, at: MapVersion<'a>) -> OnDuplicate<'a> {
        let sources = Vec::from_iter(self.edges.iter().map(|edge| &edge.step.from));
        let show_key = self.show_key(at);
        OnDuplicate::Fail(Box::new(move |Duplicate { key, origin, .. }| {
            let mut origin = Decoder::new(origin);
            let source = origin.varint().and_then(|position| sources.get(position as usize));
            let origin = if source.is_some() { origin.rest() } else { key };
            let place = source.map(|from| format!("at key {} of map {:?}: ", (from.show_key)(origin), from.name));
            let message = format!(
                "{}another entry also gets the new key {} in map {:?}; make the keys distinct, or combine such rows with \
                 `merge_duplicates`",
                place.unwrap_or_default(),
                show_key(key),
                at.0
            );
            Error::at_key(ErrorKind::Duplicate, message, origin, None)
        }))
    }
}

pub(super) fn for_each_row(rows: DbIterator, take: TakeRow<'_>) -> Result<()> {
    let mut cursor = rows.without_caching().into_cursor()?;
    cursor.seek_to_first()?;
    while cursor.valid() {
        take(Row { key: cursor.key(), value: cursor.value()?, expiry: cursor.expires_at(), origin: &[] })?;
        cursor.next()?;
    }
    Ok(())
}

/// Names the row that has caused `error`, unless it names one already.
#[cold]
pub(super) fn row_error(error: Error, map: &str, show_key: fn(&[u8]) -> String, key: &[u8]) -> Error {
    if !is_about_row(&error) || error.raw_key().is_some() {
        return error;
    }
    let cause = error.to_string();
    let message =
        format!("at key {} of map {map:?}: {}", show_key(key), cause.trim_start_matches("invalid argument: "));
    Error::at_key(error.kind().clone(), message, key, None)
}

fn check_value_size(value: &[u8]) -> Result<()> {
    let (bytes, bytes_max) = (value.len(), VALUE_BYTES_MAX - EXPIRY_BYTES);
    if bytes > bytes_max {
        return Err(Error::invalid_argument(format_args!("the new value has {bytes} bytes (at most {bytes_max})")));
    }
    Ok(())
}

/// Takes what a step makes of one row.
struct StepSink<'s> {
    flow: &'s dyn OldMaps,
    take: &'s mut (dyn FnMut(Row<'_>) -> Result<()> + 's),
    expiry: Option<u64>,
    origin: &'s [u8],
}

impl RowSink for StepSink<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        check_value_size(value)?;
        (self.take)(Row { key, value, expiry: self.expiry, origin: self.origin })
    }

    fn open_old(&self, identity: super::old_state::DefinitionId<&str>, types: &dyn Fn() -> MapTypes) -> Result<OldMap> {
        self.flow.open(identity, types)
    }
}
