//! Makes the stored indexes of a map match the declared ones, as part of an [upgrade](crate::typed::upgrade).
//!
//! All indexes that are missing or have changed are built in one pass over the rows, into new keyspaces. No handle is
//! returned while an undeclared index exists, so no write can bypass one. A missing keyspace is always safe, because it
//! is rebuilt.

use super::entries::{IndexSchema, IndexSet, IndexSpec};
use super::map::Indexed;
use super::reverse;
use super::verify::{IndexedRows, NO_STAMP};
use crate::base::{Error, Result, logging};
use crate::lsm::{BulkLoad, CATALOG_KEYSPACE, DB, Duplicate, Keyspace, LoadTarget, OnDuplicate, REVERSE_INDEX};
use crate::lsm::{IndexOrigin, ReadOnly, Readable, WriteBatch, index_keyspace_name};
use crate::typed::catalog::NewRecords;
use crate::typed::open::{LockedMap, MapRequest};
use crate::typed::record::{self, MapRecord};
use crate::typed::upgrade::{EarlierPass, MapSwitch};
use crate::typed::{KeyWriter, MapContext};
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

#[derive(Clone, PartialEq, Eq)]
enum BuildState {
    /// Missing, or built for another declaration.
    Unusable,
    /// Release 0.4.0 was interrupted after the row with this key.
    Unfinished(Vec<u8>),
    Finished,
}

impl BuildState {
    fn read(catalog: &impl Readable, keyspace: &str, id: u32, spec: &IndexSpec) -> Result<BuildState> {
        if MapRecord::read(catalog, keyspace, id)? != Some(spec.record()) {
            return Ok(BuildState::Unusable);
        }
        let progress = record::read_progress(catalog, keyspace, id)?;
        Ok(progress.map_or(BuildState::Finished, |(_, last)| BuildState::Unfinished(last)))
    }
}

/// How the stored indexes of a map differ from the declared ones.
#[derive(Default)]
pub(in crate::typed) struct IndexPlan {
    /// The keyspace and state of each declared index.
    declared: Vec<(Option<Keyspace>, BuildState)>,
    reverse: Option<Keyspace>,
    builds_reverse: bool,
    undeclared: Vec<Keyspace>,
    /// Whether the list in the map's record is out of date.
    changes_list: bool,
}

impl IndexPlan {
    pub(in crate::typed) fn for_new_rows(declaration: &MapRequest<'_>) -> Self {
        let declared = vec![(None, BuildState::Unusable); declaration.specs().len()];
        IndexPlan { builds_reverse: !declared.is_empty(), declared, ..IndexPlan::default() }
    }

    pub(in crate::typed) fn has_changes(&self) -> bool {
        self.builds_reverse || self.changes_declared_indexes()
    }

    pub(in crate::typed) fn only_adds_reverse_index(&self) -> bool {
        self.builds_reverse && !self.changes_declared_indexes()
    }

    fn changes_declared_indexes(&self) -> bool {
        self.changes_list || !self.undeclared.is_empty() || self.reads_rows()
    }

    fn reads_rows(&self) -> bool {
        self.declared.iter().any(|(_, state)| *state != BuildState::Finished)
    }
}

impl MapRequest<'_> {
    fn declares(&self, index: &str) -> bool {
        self.specs().iter().any(|spec| spec.name == index)
    }

    fn removes(&self, index: &str) -> bool {
        self.removed_indexes.iter().any(|removed| removed == index)
    }
}

pub(in crate::typed) fn check_no_filter(db: &DB, declaration: &MapRequest<'_>) -> Result<()> {
    let name = &declaration.types.name;
    if !declaration.specs().is_empty() && db.has_compaction_filter(name) {
        return Err(Error::invalid_argument(format_args!(
            "map {name:?} has a compaction filter, which would bypass its indexes; set filters only for other keyspaces"
        )));
    }
    Ok(())
}

impl LockedMap<'_> {
    pub(in crate::typed) fn check_declared_indexes(&self, declaration: &MapRequest<'_>) -> Result<()> {
        self.check_indexes_are_known(declaration, "")?;
        self.check_same_functions(declaration)?;
        check_no_filter(self.db, declaration)
    }

    /// Fails unless `declaration`, which gets the rows, says what becomes of each of their indexes.
    pub(in crate::typed) fn check_indexes_are_known(&self, declaration: &MapRequest<'_>, or_else: &str) -> Result<()> {
        let mut stored = self.record.indexes.iter().flatten();
        let Some(index) = stored.find(|index| !declaration.declares(index) && !declaration.removes(index)) else {
            return Ok(());
        };
        let (name, target) = (&self.types.name, &declaration.types.name);
        let place = if name == target { String::new() } else { format!(" in map {target:?}") };
        Err(Error::invalid_argument(format_args!(
            "map {name:?} at version {} has the index {index:?}, which this program would not maintain{place}; declare \
             the index with `with`, or remove it with `without({index:?})`{or_else}",
            self.record.version
        )))
    }

    /// Two functions can agree on all rows so far and differ on the next, so only one of them may have handles. The
    /// compiler can give one function several addresses, but not several places in the source.
    fn check_same_functions(&self, declaration: &MapRequest<'_>) -> Result<()> {
        let live = if self.is_in_use() { &self.handles.indexes[..] } else { &[] };
        for new in declaration.specs().iter().map(|spec| spec.source) {
            let differs = |old: &&IndexOrigin| old.location != new.location && old.function != new.function;
            if let Some(old) = live.iter().filter(|old| old.name == new.name).find(differs) {
                return Err(Error::invalid_argument(format_args!(
                    "index {:?} of map {:?} is in use as declared at {}, but is also declared at {}; share one `Index`",
                    new.name, self.types.name, old.location, new.location
                )));
            }
        }
        Ok(())
    }

    pub(in crate::typed) fn plan_indexes(
        &self,
        declaration: &MapRequest<'_>,
        earlier: &EarlierPass,
    ) -> Result<IndexPlan> {
        let specs = declaration.specs();
        if specs.is_empty() && self.record.indexes.is_none() {
            return Ok(IndexPlan::default());
        }

        let mut declared = Vec::new();
        for spec in specs {
            let keyspace = self.rows.find_index(spec.name);
            let state = match &keyspace {
                Some(keyspace) => BuildState::read(&self.catalog, keyspace.name(), keyspace.id(), spec)?,
                None => BuildState::Unusable,
            };
            let is_outdated = matches!(earlier, EarlierPass::None) && declaration.removes(spec.name);
            declared.push((keyspace, if is_outdated { BuildState::Unusable } else { state }));
        }

        let is_declared = |index: &str| declaration.declares(index) || index == REVERSE_INDEX && !specs.is_empty();
        let names = self.rows.index_names().into_iter().filter(|index| !is_declared(index));
        let undeclared = names.filter_map(|index| self.rows.find_index(&index)).collect();
        let listed = self.record.indexes.as_deref().unwrap_or_default();
        let changes_list = specs.is_empty() || listed.len() != specs.len() || !listed.iter().all(|it| is_declared(it));

        let reverse = self.rows.find_index(REVERSE_INDEX);
        let lacks_reverse =
            reverse.is_none() && !specs.is_empty() && !matches!(earlier, EarlierPass::LacksReverseIndex(_));
        // A missing reverse index is built first, and the next pass verifies with it.
        if let (Some(schema), false) = (&declaration.indexes, lacks_reverse) {
            self.verify_indexes(schema, &mut declared, reverse.as_ref())?;
        }
        let plan = IndexPlan { declared, reverse, builds_reverse: lacks_reverse, undeclared, changes_list };
        Ok(IndexPlan { builds_reverse: lacks_reverse || plan.reads_rows(), ..plan })
    }

    /// Marks the finished indexes as unusable that the declared functions would not have built.
    fn verify_indexes(
        &self,
        schema: &IndexSchema,
        declared: &mut [(Option<Keyspace>, BuildState)],
        reverse: Option<&Keyspace>,
    ) -> Result<()> {
        let ids = Vec::from_iter(declared.iter().map(|(keyspace, _)| keyspace.as_ref().map_or(0, Keyspace::id)));
        let stamp = schema.stamp(self.db, &ids);
        let is_stamped = stamp != NO_STAMP && self.stamp()? == stamp;

        let snapshot = self.db.snapshot();
        let mut indexes = Vec::new();
        for (at, (keyspace, state)) in declared.iter().enumerate() {
            let is_trusted =
                is_stamped || !schema.specs[at].is_verified || schema.matching_ids[at].load(Relaxed) == ids[at];
            let keyspace = keyspace.as_ref().filter(|_keyspace| *state == BuildState::Finished && !is_trusted);
            indexes.push(keyspace.map(|keyspace| snapshot.of(keyspace).map(|it| (it, ids[at]))).transpose()?);
        }
        let reverse = reverse.map(|reverse| snapshot.of(reverse)).transpose()?;
        let verdict = schema.verify(&IndexedRows { rows: snapshot.of(self.rows)?, reverse, indexes })?;

        for (at, (_, state)) in declared.iter_mut().enumerate() {
            if verdict.has_changed[at] {
                logging::info!(map = %schema.map, index = %schema.specs[at].name, "the function of an index has changed");
                *state = BuildState::Unusable;
            } else if verdict.is_complete && *state == BuildState::Finished {
                schema.matching_ids[at].store(ids[at], Relaxed);
            }
        }
        Ok(())
    }

    fn stamp(&self) -> Result<u64> {
        Ok(record::read(&self.catalog, &record::stamp_key(self.rows.name()), self.rows.id())?.unwrap_or(NO_STAMP))
    }

    /// Returns the record which says that this build is the last to have used the `indexes`, unless it is stored.
    pub(in crate::typed) fn new_stamp(&self, indexes: &IndexSet<Keyspace>) -> Result<Option<(KeyWriter, KeyWriter)>> {
        let IndexSet { schema, ids, .. } = indexes;
        let all_match = schema.matching_ids.iter().map(|id| id.load(Relaxed)).eq(ids.iter().copied());
        let stamp = if all_match { schema.stamp(self.db, ids) } else { NO_STAMP };
        let record = (record::stamp_key(self.rows.name()), KeyWriter::of(&(self.rows.id(), stamp)));
        Ok((self.stamp()? != stamp).then_some(record))
    }

    /// Adds the first indexes of a map without rows. There is nothing to build, so one write to the catalog is cheaper
    /// than a switch, and it leaves the map's name in the WAL for a repair. Returns false if the map does not qualify.
    pub(in crate::typed) fn index_if_empty(
        &mut self,
        declaration: &MapRequest<'_>,
        new_records: &NewRecords,
    ) -> Result<bool> {
        if declaration.specs().is_empty() || !self.rows.index_names().is_empty() {
            return Ok(false);
        }
        self.make_exclusive("change the indexes of")?;
        if self.rows.iter().including_expired().keys().next().transpose()?.is_some() {
            return Ok(false);
        }

        // An index keyspace without its record counts as missing, so a crash before this write changes nothing.
        let written = self.empty_indexes(declaration, new_records).and_then(|batch| self.db.write(batch));
        let commit = written.inspect_err(|_| _ = self.rows.drop_indexes())?;
        self.catalog.start_flush();
        self.fence.as_mut().expect("the map is exclusive").set_changed_at(commit.seq);
        Ok(true)
    }

    /// Creates the keyspaces of the declared indexes, and returns the catalog records that put them to use.
    fn empty_indexes(&self, declaration: &MapRequest<'_>, new_records: &NewRecords) -> Result<WriteBatch> {
        let mut batch = WriteBatch::new();
        let declared = declaration.specs().iter().map(|spec| (spec.name, spec.record()));
        for (index, record) in declared.chain([(REVERSE_INDEX, reverse_record())]) {
            let keyspace = self.db.internal_keyspace(&index_keyspace_name(self.rows.id(), index))?;
            batch.put_in(&self.catalog, record::main_key(keyspace.name()), record.encode(keyspace.id()));
        }

        let record = MapRecord { indexes: declaration.index_names(), ..self.record.clone() };
        batch.put_in(&self.catalog, record::main_key(self.rows.name()), record.encode(self.rows.id()));
        for (key, value) in new_records {
            batch.put_in(&self.catalog, key, value);
        }
        Ok(batch)
    }

    /// Returns the declared indexes, which are up to date.
    pub(in crate::typed) fn open_indexes(
        &self,
        declaration: &MapRequest<'_>,
        earlier: &EarlierPass,
    ) -> Result<Option<IndexSet<Keyspace>>> {
        if declaration.specs().is_empty() {
            // Release 0.4.0 may have left a scratch keyspace behind, which would block plain writes.
            self.rows.drop_indexes()?;
        }
        let Some(schema) = &declaration.indexes else { return Ok(None) };

        let dropped = || Error::invalid_argument(format_args!("map {:?} was dropped while it was opened", schema.map));
        let keyspaces = schema.specs.iter().map(|spec| self.rows.find_index(spec.name).ok_or_else(dropped));
        let keyspaces = keyspaces.collect::<Result<Vec<_>>>()?;
        let ids = keyspaces.iter().map(Keyspace::id).collect();
        let reverse = match (self.rows.find_index(REVERSE_INDEX), earlier) {
            (Some(reverse), _) => Ok(reverse),
            (None, EarlierPass::LacksReverseIndex(cause)) => Err(reverse::missing_error(&schema.map, cause)),
            (None, _) => return Err(dropped()),
        };
        Ok(Some(IndexSet { schema: Arc::clone(schema), rows: self.rows.clone(), keyspaces, ids, reverse }))
    }
}

fn reverse_record() -> MapRecord {
    MapRecord::new("bytes", "reverse index", 1)
}

/// Writes the entries of the indexes that are being built, and the new reverse index.
pub(in crate::typed) struct IndexBuilder<'a> {
    schema: &'a IndexSchema,
    /// For each index that is built, its new keyspace and the last row whose entries that already has.
    targets: Vec<Option<(LoadTarget, Option<Vec<u8>>)>>,
    reverse: LoadTarget,
    /// The reverse index's value for the current row.
    listed: Vec<u8>,
}

impl<'a> IndexBuilder<'a> {
    /// Does all that `plan` requires for the map `map_id` without its rows. Returns `None` if they are not needed.
    pub(in crate::typed) fn start(
        switch: &mut MapSwitch<'a>,
        map_id: u32,
        declaration: &'a MapRequest<'a>,
        plan: &IndexPlan,
    ) -> Result<Option<Self>> {
        for keyspace in &plan.undeclared {
            switch.load.drop_keyspace(keyspace);
        }
        let (Some(schema), true) = (declaration.indexes.as_deref(), plan.builds_reverse) else { return Ok(None) };

        let mut targets = Vec::new();
        for (at, (spec, (old, state))) in schema.specs.iter().zip(&plan.declared).enumerate() {
            if *state == BuildState::Finished {
                targets.push(None);
                continue;
            }
            logging::info!(map = %schema.map, index = %spec.name, "building an index");
            let duplicate =
                move |Duplicate { key, values: [owner, row], .. }: Duplicate<'_>| schema.duplicate(at, key, owner, row);
            // Other entries are equal only if their rows have the same key, which is reported for the rows.
            let on_duplicate =
                if spec.is_unique { OnDuplicate::Fail(Box::new(duplicate)) } else { OnDuplicate::KeepLast };
            let target =
                switch.create(&index_keyspace_name(map_id, spec.name), &spec.record(), old.as_ref(), on_duplicate)?;
            if let BuildState::Unfinished(last) = state {
                targets.push(Some((target, Some(last.clone()))));
            } else {
                schema.matching_ids[at].store(target.id, Relaxed);
                targets.push(Some((target, None)));
            }
        }

        let name = index_keyspace_name(map_id, REVERSE_INDEX);
        let reverse = switch.create(&name, &reverse_record(), plan.reverse.as_ref(), OnDuplicate::Concatenate)?;
        let mut builder = IndexBuilder { schema, targets, reverse, listed: Vec::new() };
        builder.add_existing_entries(&mut switch.load, plan)?;
        Ok(plan.reads_rows().then_some(builder))
    }

    /// Carries over the entries that are not computed again.
    fn add_existing_entries(&mut self, load: &mut BulkLoad<'a>, plan: &IndexPlan) -> Result<()> {
        let keeps_some = plan.declared.iter().any(|(_, state)| *state == BuildState::Finished);
        if let (Some(old), true) = (&plan.reverse, keeps_some) {
            planted!("index_build_forgets_other_indexes" => return Ok(()));
            for_each_entry(old, &mut |row, listed, expiry| load.put(self.reverse, (row, listed), expiry, &[]))?;
        }

        for ((spec, (old, state)), target) in self.schema.specs.iter().zip(&plan.declared).zip(&self.targets) {
            let old = match (old, state) {
                (Some(old), BuildState::Unfinished(_)) => old,
                (Some(old), BuildState::Finished) if plan.reverse.is_none() => old,
                _ => continue,
            };
            let target = target.as_ref().map(|(target, _)| *target);
            for_each_entry(old, &mut |entry, row, expiry| {
                target.map_or(Ok(()), |target| load.put(target, (entry, row), expiry, &[]))?;
                self.listed.clear();
                reverse::put_entry(&mut self.listed, target.map_or(old.id(), |new| new.id), spec, entry, row);
                load.put(self.reverse, (row, &self.listed), expiry, &[])
            })?;
        }
        Ok(())
    }

    /// Returns the last row that no index needs to see.
    pub(in crate::typed) fn indexed_up_to(&self) -> Option<Vec<u8>> {
        self.targets.iter().flatten().map(|(_, last)| last.clone()).min().flatten()
    }

    pub(in crate::typed) fn add_row(
        &mut self,
        load: &mut BulkLoad<'a>,
        key: &[u8],
        value: &[u8],
        expiry: Option<u64>,
    ) -> Result<()> {
        self.listed.clear();
        for (at, entry) in self.schema.entries(key, value)? {
            match &self.targets[at] {
                Some((target, last)) if last.as_deref().is_none_or(|last| last < key) => {
                    load.put(*target, (entry.as_ref(), key), expiry, &[])?;
                    reverse::put_entry(&mut self.listed, target.id, &self.schema.specs[at], entry.as_ref(), key);
                }
                _ => {}
            }
        }
        if self.listed.is_empty() { Ok(()) } else { load.put(self.reverse, (key, &self.listed), expiry, &[]) }
    }
}

type VisitEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8], Option<u64>) -> Result<()>;

/// Passes the key, value and expiry of each live entry to `visit`.
fn for_each_entry(keyspace: &Keyspace, visit: VisitEntry<'_>) -> Result<()> {
    let mut cursor = keyspace.iter().without_caching().into_cursor()?;
    cursor.seek_to_first()?;
    while cursor.valid() {
        visit(cursor.key(), cursor.value()?, cursor.expires_at())?;
        cursor.next()?;
    }
    Ok(())
}

impl IndexSet<ReadOnly> {
    pub(in crate::typed) fn open_read_only(
        db: &ReadOnly,
        request: MapRequest<'_>,
    ) -> Result<(Arc<MapContext>, Indexed<ReadOnly>)> {
        let (context, rows) = request.types.open_read_only(db)?;
        let schema = request.indexes.expect("the builder is for an indexed map");
        let not_built = |spec: &IndexSpec| {
            Error::not_found(format_args!(
                "index {:?} of map {:?} is not built as declared; open it in a writable database first",
                spec.name, schema.map
            ))
        };

        let mut keyspaces = Vec::new();
        for spec in &schema.specs {
            let name = index_keyspace_name(rows.keyspace_id(), spec.name);
            let state = |id| BuildState::read(&db.keyspace(CATALOG_KEYSPACE)?, &name, id, spec);
            match db.keyspace(&name) {
                Ok(keyspace) if state(keyspace.keyspace_id())? == BuildState::Finished => keyspaces.push(keyspace),
                _ => return Err(not_built(spec)),
            }
        }

        let ids = Vec::from_iter(keyspaces.iter().map(ReadOnly::keyspace_id));
        let snapshot = rows.snapshot();
        let index = |(spec, id): (&IndexSpec, &u32)| spec.is_verified.then(|| (snapshot.keyspace_by_id(*id), *id));
        let indexes = schema.specs.iter().zip(&ids).map(index).collect();
        let reverse = snapshot.keyspace(&index_keyspace_name(rows.keyspace_id(), REVERSE_INDEX)).ok();
        let verdict = schema.verify(&IndexedRows { rows: snapshot, reverse, indexes })?;
        if let Some(at) = verdict.has_changed.iter().position(|has_changed| *has_changed) {
            return Err(not_built(&schema.specs[at]));
        }

        let set = IndexSet { schema, rows: rows.clone(), keyspaces, ids, reverse: Err(Error::read_only()) };
        Ok((context, Indexed { rows, set: Arc::new(set) }))
    }
}
