//! Bloom filters with the same commands and bit layout as the Redis `bf` module, so that filters can migrate to and
//! from Redis intact.
//!
//! A filter is a chain of layers. Items are added to the last layer, and when it fills up, a larger one with half the
//! error rate is appended. The bits are stored in sparse chunks, so an add reads and writes one small chunk per probe
//! regardless of the filter size.
//!
//! The log records `BF.RESERVE` with explicit parameters, and only the items that were new, so a replica needs neither
//! the same defaults nor a limit.

mod commands;
mod filter;
pub mod format;
mod transfer;

use super::ValueType;
use super::transfer::{FileFormat, Module};
use crate::command::db::Upkeep;
use crate::command::db::features::Feature;
use crate::command::model::format::Kind;

const FEATURE: Feature = Feature::new("bloom", aidb_engine::Release::V0_1_1);

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Bloom,
    file_form: FileFormat::Module(Module {
        name: "bf",
        release: 20_800,
        id: transfer::ID,
        other_versions: &[],
        rewrite: transfer::rewrite,
    }),
    commands: &[commands::COMMANDS],
    upkeep: Upkeep {
        feature: Some(FEATURE),
        delete_elements: |ctx, id, bytes| ctx.editor().delete_members(id, bytes / format::CHUNK_BYTES),
        may_be_sparse: |_| true,
        check: filter::check,
        ..Upkeep::PLAIN
    },
    encoding: |_| "raw",
    element_bytes: |_, query| Ok(query.len),
    export: transfer::export,
    importer: || Box::<transfer::FilterImporter>::default(),
};
