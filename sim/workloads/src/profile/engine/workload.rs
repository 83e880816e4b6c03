//! The engine workload as plain data: options, settings, keys and a flat list of steps.

use super::op::{Api, Call, Change, EngineOp, Level};
use super::options::EngineOptions;
use crate::check::value::{KeyId, KeyShape, Keys};
use crate::profile::steps::{self, Ending};
use aidb::{MergeOperator, Options};
use aidb_sim::base::chooser::Salted;
use arbitrary::Arbitrary;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub(crate) type Step = steps::Step<EngineOp, End>;

/// The workload of the profiles `engine` and `txn`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineWorkload {
    /// The engine's options.
    pub options: EngineOptions,
    pub(crate) settings: Settings,
    pub(crate) key_shape: KeyShape,
    /// The number of keys.
    pub(crate) keys: KeyId,
    pub(crate) steps: Vec<Step>,
    /// Whether most opens set a disk limit, under which the engine compacts in slices.
    pub has_disk_limit: bool,
    /// Whether only transfers may write the [accounts](is_account), so that their total stays zero.
    pub(crate) has_accounts: bool,
}

/// The choices that apply to a whole run. Every combination is valid, because the methods of [`EngineWorkload`] ignore
/// those that contradict another.
#[derive(Arbitrary, Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// If set, all steps use a typed map instead of raw keys.
    pub(crate) map: Option<MapOptions>,
    /// Whether a second keyspace has the upper half of the keys, instead of a copy of all.
    pub(crate) splits_keys: bool,
    /// Whether a client reads all of its views in every way after each step.
    pub(crate) is_dense: bool,
    pub(crate) has_prefix_filters: bool,
    /// Whether every other open writes tables and blob files in another way.
    pub(crate) changes_options: bool,
    pub(crate) lacks_wal: bool,
    /// Whether the merge operator needs a base value, and so cannot combine operands.
    pub(crate) lacks_partial_merge: bool,
    /// The durability of calls that cannot choose one, if it is not `Sync`.
    pub(crate) default_level: Option<Level>,
    /// The background job that must finish on its own after the last step.
    pub(crate) idle_job: Option<IdleJob>,
    /// Whether the WAL switches to compact frames. Otherwise it has only full frames.
    pub(crate) has_compact_wal: bool,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MapOptions {
    pub(crate) codec: MapCodec,
    /// Whether the map has indexes and is upgraded at each open, in which case its codec is fixed.
    pub(crate) evolves: bool,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MapCodec {
    Plain,
    Json,
    Postcard,
}

#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IdleJob {
    Scrub,
    Flush,
    TrimWal,
    DropExpired,
    DropDeleted,
    DropDeletedRange,
    /// Deleting the files that an iterator has kept alive.
    PurgeObsolete,
}

/// Where the keys are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// In the default keyspace.
    Single,
    /// In two keyspaces that both receive every write, and are flushed at different times.
    Mirrored,
    /// The lower half in the default keyspace, and the rest in another.
    Split,
    Typed(MapCodec),
    /// In a typed map with indexes.
    Indexed,
}

/// Returns whether `key` is an account, whose balance counts towards the constant total. Other keys are called plain.
pub(crate) fn is_account(key: KeyId) -> bool {
    !key.is_multiple_of(3)
}

impl EngineWorkload {
    pub(super) fn keys(&self) -> Keys {
        Keys::new(self.key_shape, self.keys)
    }

    pub(super) fn clients(&self) -> u8 {
        steps::client_count(&self.steps)
    }

    /// Returns the operations of all clients, in order.
    pub(super) fn ops(&self) -> impl Iterator<Item = &EngineOp> {
        self.steps.iter().filter_map(|step| if let Step::Client { op, .. } = step { Some(op) } else { None })
    }

    pub(super) fn layout(&self) -> Layout {
        match self.settings.map {
            Some(map) if map.evolves => Layout::Indexed,
            Some(map) => Layout::Typed(map.codec),
            None if self.options.twin_memtable_bytes == 0 => Layout::Single,
            None if self.settings.splits_keys || self.has_accounts => Layout::Split,
            None => Layout::Mirrored,
        }
    }

    pub(super) fn is_typed(&self) -> bool {
        self.settings.map.is_some()
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.layout() == Layout::Indexed
    }

    /// A database without a WAL has only the default keyspace.
    pub(super) fn has_wal(&self) -> bool {
        !self.settings.lacks_wal || self.layout() != Layout::Single
    }

    /// The filter knows only raw values, and would run on the copies of a key at different times.
    pub(super) fn has_filter(&self) -> bool {
        self.options.filter && matches!(self.layout(), Layout::Single | Layout::Split) && !self.has_accounts
    }

    pub(super) fn default_level(&self) -> Level {
        self.level(self.settings.default_level.unwrap_or(Level::Sync))
    }

    /// Returns the durability that a call uses instead of `wanted`.
    pub(super) fn level(&self, wanted: Level) -> Level {
        if self.has_wal() { wanted } else { Level::Buffered }
    }

    pub(super) fn uses_async(&self) -> bool {
        self.settings.is_dense || self.ops().any(|op| op.api != Api::Blocking)
    }

    pub(super) fn counts(&self) -> bool {
        self.ops().any(|op| matches!(op.call, Call::Count(_)))
    }

    pub(super) fn has_shop(&self) -> bool {
        self.ops().any(|op| matches!(op.call, Call::Shop(_)))
    }

    /// Returns whether values can expire or be filtered out, so that two reads of an idle database may differ.
    pub(super) fn values_can_vanish(&self) -> bool {
        self.has_filter() || self.has_change(|change| matches!(change, Change::PutExpiring { .. }))
    }

    /// Returns whether a read identifies the one write that it saw.
    pub(super) fn has_unique_values(&self) -> bool {
        !self.values_can_vanish() && !self.has_change(|it| matches!(it, Change::Merge { .. } | Change::PutEmpty { .. }))
    }

    fn has_change(&self, is_wanted: fn(&Change) -> bool) -> bool {
        self.ops().any(|op| op.call.changes().iter().any(is_wanted))
    }

    /// Returns the options with which process `incarnation` opens a copy, or any other database.
    pub(super) fn engine_options(&self, incarnation: u64) -> Options {
        self.with_settings(self.options.options(incarnation))
    }

    /// Returns the options with which process `incarnation` opens the database for the time number `opening`.
    pub(super) fn opening_options(&self, opening: u64, incarnation: u64) -> Options {
        let mut options = self.options.clone();
        if self.settings.changes_options && opening % 2 == 1 {
            options.block_bytes = if options.block_bytes > 128 { 64 } else { 1024 };
            options.compression = (options.compression + 1) % 5;
            options.filter_bits_per_key = if options.filter_bits_per_key > 0 { 0 } else { 10 };
            options.separated = if options.separated > 0 { 0 } else { 32 };
            options.memtable_bytes = if options.memtable_bytes > 6 << 10 { 4 << 10 } else { 16 << 10 };
        }

        let keeps_wal_layout = !self.settings.has_compact_wal;
        self.with_settings(Options { keeps_wal_layout, ..options.opened(opening, incarnation) })
    }

    fn with_settings(&self, mut options: Options) -> Options {
        options.wal = self.has_wal();
        options.durability = self.default_level().durability();
        if !self.has_filter() {
            options.compaction_filter = None;
        }
        if self.settings.lacks_partial_merge {
            options.merge_operator = Some(Arc::new(AppendToBase));
        }
        options
    }
}

/// Concatenates like the built-in operator, but only once the base is known.
struct AppendToBase;

impl MergeOperator for AppendToBase {
    fn name(&self) -> &'static str {
        "append to base"
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        Some([base.unwrap_or_default(), &operands.concat()].concat())
    }
}

/// How a process ends if no fault kills it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// Whether the database is closed cleanly or only dropped.
    pub close: bool,
    /// Whether the machine loses power before the next start.
    pub power_loss: bool,
}

impl End {
    pub(in crate::profile) fn generate(random: &mut Salted) -> End {
        End { close: random.below(3) != 0, power_loss: random.below(2) == 0 }
    }
}

impl Ending for End {
    fn close(self) -> bool {
        self.close
    }

    fn power_loss(self) -> bool {
        self.power_loss
    }
}

impl Default for End {
    fn default() -> End {
        End { close: true, power_loss: false }
    }
}
