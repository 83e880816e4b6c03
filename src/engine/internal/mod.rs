//! What the other crates of AiDb use beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release. To share an item, declare it `pub`
//! in a private module and re-export it here. To share a method of a released type, keep it `pub(crate)` and list it in
//! `methods.rs`.

mod methods;

pub use crate::base::export_guard::ExportGuard;
pub use crate::base::needs::Needs;
pub use crate::base::panics::{message, report_panic, while_dropping};
pub use crate::base::prefetch::prefetch;
pub use crate::base::sort::SharedSort;
pub use crate::base::sorted_map::SortedMap;
pub use crate::blocking::JobEvent;
pub use crate::env::disk::{deleted_error, insist, write_beside};
pub use crate::env::file_check::{exists, hold_and_lock, hold_if_present, is_absent};
pub use crate::env::knob::{CurrentEnv, Knob, KnobCrossed, KnobSource, KnobSpec, KnobValue};
pub use crate::env::probes::ProbeHooks;
pub use crate::env::wait_hook::set_read_hook;
pub use crate::lsm::corruption::{REMEDY_DISCARD, is_corrupt_blob, is_discardable};
pub use crate::lsm::db_iter::bounds::Bounds;
pub use crate::lsm::estimate::RangeTotals;
pub use crate::lsm::file_names::{INCOMPLETE, LOST_DIR, is_of_engine};
pub use crate::lsm::gate::{unless_full, writes_markers};
pub use crate::lsm::identity::record_rollback;
pub use crate::lsm::ops::pinned::{PinnedFile, PinnedFiles};
pub use crate::lsm::table_losses::{CorruptRange, TableLosses};
pub use crate::typed::external::{ExternalMap, ExternalRecord};
pub use crate::typed::map::MapSettings;
pub use crate::typed::message::MessageCodec;
pub use crate::typed::shape::{StoredShapes, format as shape_format};
pub use crate::typed::transfer::{MapFormats, MapImport};
pub use methods::*;

/// The knobs of each layer.
pub const KNOBS: &[&[KnobSpec]] =
    &[crate::log::knobs::ALL, crate::aof::knobs::ALL, crate::lsm::knobs::ALL, crate::blocking::knobs::ALL];

pub mod compact_format {
    pub use crate::log::compact::format::StoredHeader;
}

pub mod logging {
    pub use crate::base::logging::*;
}

#[cfg(any(test, feature = "testing"))]
pub mod test_scale {
    pub use crate::base::test_scale::*;
}

// These functions are in released modules, where they cannot be `pub`.

#[inline]
pub fn common_len(a: &[u8], b: &[u8]) -> usize {
    crate::lsm::table::format::common_len(a, b)
}

#[inline]
pub fn head_behind(key: &[u8], skip: usize) -> u64 {
    crate::lsm::table::format::head_behind(key, skip)
}

#[inline]
pub fn put_u16(out: &mut Vec<u8>, value: u16) {
    crate::base::coding::put_u16(out, value);
}

pub const fn release_of_protocol(protocol: u32) -> crate::Release {
    crate::Release::of_protocol(protocol)
}

#[inline]
pub fn prefix_bounds<K, P: crate::typed::KeyPrefix<K>>(range: &impl std::ops::RangeBounds<P>) -> Bounds {
    crate::typed::encode_prefixes(range)
}

pub fn repair_dir<E: crate::env::Env>(
    env: &E,
    path: &std::path::Path,
    options: crate::lsm::RepairOptions,
    before_changes: &mut dyn FnMut(&crate::lsm::RepairReport) -> crate::Result<()>,
) -> crate::Result<crate::lsm::RepairReport> {
    crate::lsm::ops::repair::repair_dir(env, path, options, before_changes)
}

pub fn lost_seqs(lost: &crate::lsm::Lost) -> Option<(crate::SeqNum, crate::SeqNum)> {
    lost.seqs
}

/// Returns true if `db` holds intermediate results of an upgrade.
pub fn has_scratch_keyspaces<E: crate::env::Env>(db: &crate::Engine<E>) -> bool {
    db.scratch_keyspaces().next().is_some()
}
