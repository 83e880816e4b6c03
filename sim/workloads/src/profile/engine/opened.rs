//! [`Opened`]: the open database, and the keyspaces among which the [`Layout`] distributes the keys.
//!
//! **Invariant:** mirrored keyspaces have the same content at every moment, so a step may read either one. If a
//! recovery restores data in only one of them, it restored half a batch.

use super::edits::Edit;
use super::op::{Call, Level, Scan, Span, Walk};
use super::raw::RawSpace;
use super::recorder::DIR;
use super::space::{Source, Space};
use super::upgrades::Shop;
use super::workload::{EngineWorkload, Layout};
use super::{Shared, typed};
use crate::check::durability::Content;
use crate::check::events::Told;
use crate::check::format_markers;
use crate::check::value::{KeyId, KeyShape, StepId};
use aidb::{AsyncDb, DB, Durability, Options, PrefixFilter, Result, WriteBatch};
use aidb_env::Env;
use aidb_sim::Simulated;
use aidb_sim::host::block_on;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// The size of the values that the engine treats as chunks. It is below every threshold for value separation.
pub(super) const CHUNK_BYTES: u32 = 31;
const SECOND_KEYSPACE: &str = "twin";

pub(super) struct Opened {
    pub(super) engine: DB,
    /// Present if the workload uses the async API.
    pub(super) db: Option<AsyncDb>,
    pub(super) spaces: Spaces,
    /// The events that the engine's listener received, if it has one.
    pub(super) event_log: Option<Told>,
    /// The release of the application, which each recovery increments.
    pub(super) release: u32,
    /// The separate database of `counter.rs`.
    pub(super) counter: Option<DB>,
    pub(super) shop: Option<Shop>,
}

/// A keyspace, and the keys that it stores.
#[derive(Clone)]
pub(super) struct Part {
    pub(super) space: Arc<dyn Space>,
    pub(super) keys: Range<KeyId>,
}

#[derive(Clone)]
pub(super) struct Spaces(Vec<Part>);

impl Spaces {
    pub(super) fn all(&self) -> &[Part] {
        &self.0
    }

    /// Returns parts that cover each key once. The parity of `id` chooses between mirrored ones.
    pub(super) fn read_by(&self, id: StepId) -> &[Part] {
        match &self.0[..] {
            [first, second] if first.keys == second.keys => std::slice::from_ref(&self.0[id as usize % 2]),
            parts => parts,
        }
    }

    /// Returns the part in which step `id` reads `key`. The last one also serves the empty range after all keys.
    pub(super) fn part_of(&self, id: StepId, key: KeyId) -> &Part {
        let parts = self.read_by(id);
        parts.iter().find(|part| part.keys.contains(&key)).unwrap_or(&parts[parts.len() - 1])
    }

    /// Returns the share of `edit` for each keyspace that it affects.
    pub(super) fn distribute(&self, edit: Edit) -> Vec<(&dyn Space, Edit)> {
        let share = |part: &Part| match edit {
            Edit::DeleteRange(span) => {
                Some(span.within(part.keys.clone())).filter(|span| span.start < span.end).map(Edit::DeleteRange)
            }
            _ => part.keys.contains(&edit.keys().start).then_some(edit),
        };
        self.0.iter().filter_map(|part| Some((&*part.space, share(part)?))).collect()
    }

    pub(super) fn batch(&self, edits: &[Edit]) -> Result<WriteBatch> {
        let mut batch = WriteBatch::new();
        self.fill(&mut batch, edits)?;
        Ok(batch)
    }

    pub(super) fn fill(&self, batch: &mut WriteBatch, edits: &[Edit]) -> Result<()> {
        for (space, edit) in edits.iter().flat_map(|edit| self.distribute(*edit)) {
            space.unindexed().expect("a batch cannot maintain indexes").add_to(batch, edit)?;
        }
        Ok(())
    }
}

impl Opened {
    /// Opens the database. Some options vary with the number of earlier recoveries.
    pub(super) fn open(env: &Env, shared: &Shared) -> Result<Opened> {
        let workload = &shared.plan().workload;
        let (opening, had_data) = shared.with(|state| (state.counts.recoveries, !state.history.base.is_empty()));
        let event_log = workload.options.listener.then(Told::default);
        let listener = event_log.as_ref().map(Told::listener);
        let options = Options { listener, ..workload.opening_options(opening, env.incarnation()) };
        format_markers::check_dir(0, DIR.as_ref(), options.encryption.as_ref());

        let mut builder = DB::builder(DIR).options(options);
        for (keyspace, filter) in prefix_filters(workload, opening) {
            builder = builder.prefix_filter(keyspace, filter);
        }
        let (engine, db) = if !workload.uses_async() {
            (builder.open_in(env.clone())?, None)
        } else {
            let db = block_on(builder.open_async_in(env.clone()))?;
            (block_on(db.run(|engine| Ok(engine.clone())))?, Some(db))
        };

        let open_maps = || {
            if let Layout::Typed(codec) = workload.layout()
                && had_data
            {
                typed::check_catalog(shared, &engine, codec)?;
            }
            Opened::with_spaces(shared, engine.clone(), db.clone(), opening as u32)
        };
        let opened = open_maps();
        // A cancelled call may still be running, and would keep the directory locked. The first error is reported.
        if let (Err(_), Some(db)) = (&opened, &db) {
            let _ = block_on(db.close());
        }
        Ok(Opened { event_log, ..opened? })
    }

    /// Opens the checkpoint or restored backup in `dir`.
    pub(super) fn open_copy(env: &Env, shared: &Shared, dir: &Path, release: u32) -> Result<Opened> {
        let options = Options { create_if_missing: false, ..shared.plan().workload.engine_options(env.incarnation()) };
        format_markers::check_dir(0, dir, options.encryption.as_ref());
        Opened::with_spaces(shared, DB::open_in(env.clone(), dir, options)?, None, release)
    }

    fn with_spaces(shared: &Shared, engine: DB, db: Option<AsyncDb>, release: u32) -> Result<Opened> {
        let workload = &shared.plan().workload;
        let keys = &shared.plan().fixed;
        let raw = |keyspace, async_keyspace| -> Arc<dyn Space> {
            Arc::new(RawSpace { engine: engine.clone(), keyspace, async_keyspace, keys: Arc::clone(keys) })
        };
        let default = || raw(None, db.as_ref().map(AsyncDb::default_keyspace));
        let second = || -> Result<Arc<dyn Space>> {
            let options = workload.options.twin().expect("the layout has a second keyspace");
            let Some(db) = &db else { return Ok(raw(Some(engine.keyspace(SECOND_KEYSPACE, options)?), None)) };
            let keyspace = block_on(db.keyspace(SECOND_KEYSPACE, options))?;
            Ok(raw(Some(keyspace.as_ref().clone()), Some(keyspace)))
        };

        let count = keys.count();
        let parts = match workload.layout() {
            Layout::Single => vec![(default(), 0..count)],
            Layout::Mirrored => vec![(default(), 0..count), (second()?, 0..count)],
            Layout::Split => vec![(default(), 0..count / 2), (second()?, count / 2..count)],
            Layout::Typed(codec) => vec![(typed::open(codec, &engine, db.as_ref(), Arc::clone(keys))?, 0..count)],
            Layout::Indexed => vec![(typed::open_indexed(&engine, db.as_ref(), Arc::clone(keys), release)?, 0..count)],
        };
        // A read-only instance cannot open a map until the commits that have upgraded it are in a file.
        let has_readers = || workload.ops().any(|op| matches!(op.call, Call::Look));
        if workload.is_typed() && workload.default_level() == Level::Buffered && has_readers() {
            engine.persist(Durability::Os)?;
        }
        let spaces = Spaces(parts.into_iter().map(|(space, keys)| Part { space, keys }).collect());
        Ok(Opened { engine, db, spaces, event_log: None, release, counter: None, shop: None })
    }

    /// Reads every entry. Reports a violation and returns `None` if one is invalid.
    pub(super) fn read_content(&self, shared: &Shared, backward: bool) -> Result<Option<Content>> {
        // With one snapshot, all keyspaces evaluate expiry at the same time.
        let snapshot = self.engine.snapshot();
        self.read_content_of(shared, || Source::Snapshot(&snapshot), backward)
    }

    pub(super) fn read_content_of<'a>(
        &self,
        shared: &Shared,
        source: impl Fn() -> Source<'a>,
        backward: bool,
    ) -> Result<Option<Content>> {
        let mut content = Content::new();
        for (at, part) in self.spaces.all().iter().enumerate() {
            let scan = Scan::of(Span::all(shared.keys()), Walk::straight(backward ^ (at == 1)));
            let reader = part.space.reader(source())?;
            let Some(found) = shared.read_once(reader.entries(&scan)?, scan.is_reversed())? else { return Ok(None) };

            let is_mirror = at == 1 && part.keys.start == 0;
            if found.keys().any(|key| !part.keys.contains(key)) || is_mirror && found != content {
                let message = format!("the keyspace of {:?} contains {found:?}, and the other {content:?}", part.keys);
                shared.fail("keyspaces-apart", message);
                return Ok(None);
            }
            content.extend(found);
        }
        Ok(Some(content))
    }
}

/// Returns each keyspace's prefix filter for the given `opening`. They rotate, so that the database accumulates tables
/// built with different filters or without one.
fn prefix_filters(workload: &EngineWorkload, opening: u64) -> Vec<(&'static str, PrefixFilter)> {
    let (key_bytes, delimiter) = match workload.key_shape {
        _ if workload.is_typed() => (3, 0),
        KeyShape::Short => (5, b'1'),
        KeyShape::LongPrefix => (47, b'1'),
        KeyShape::Grouped => (7, b'/'),
        KeyShape::Binary => (2, 0xff),
    };
    let filter = |(keyspace, rotation): (&'static str, u64)| match rotation % 4 {
        _ if !workload.settings.has_prefix_filters => None,
        0 => Some((keyspace, PrefixFilter::fixed(key_bytes))),
        1 => Some((keyspace, PrefixFilter::fixed(key_bytes - 1))),
        2 => Some((keyspace, PrefixFilter::delimited(delimiter))),
        _ => None,
    };
    let named = if workload.is_typed() { typed::MAP_NAME } else { SECOND_KEYSPACE };
    [("", opening), (named, opening + 1)].into_iter().filter_map(filter).collect()
}
