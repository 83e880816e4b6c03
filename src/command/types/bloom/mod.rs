//! Bloom filters, with the commands and the bits of the module `bf`. So a filter keeps its members when it moves to or from Redis.
//!
//! A filter is a chain of layers. Items are added to the last one, and a full one gets a larger successor with half its error rate. The
//! bits lie in sparse pieces, so an add reads and writes one small piece for each probe, whatever the size of the filter.
//!
//! The log gets `BF.RESERVE` with all parameters, and the items that were new. So a replica needs neither the same defaults nor a limit.

mod commands;
mod filter;
pub mod format;
mod transfer;

use super::ValueType;
use super::transfer::{FileForm, Module};
use crate::command::db::Upkeep;
use crate::command::db::features::Feature;
use crate::command::model::format::Kind;

const FEATURE: Feature = Feature::new("bloom", 7);

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Bloom,
    file_form: FileForm::Module(Module {
        name: "bf",
        release: 20_800,
        id: transfer::ID,
        other_versions: &[],
        rewrite: transfer::rewrite,
    }),
    commands: &[commands::COMMANDS],
    upkeep: Upkeep {
        feature: Some(FEATURE),
        delete_elements: |ctx, id, bytes| ctx.delete_members(id, bytes / format::PIECE_BYTES),
        check: filter::check,
        ..Upkeep::PLAIN
    },
    encoding: |_| "raw",
    element_bytes: |_, query| Ok(query.len),
    export: transfer::export,
    importer: || Box::<transfer::FilterImporter>::default(),
};
