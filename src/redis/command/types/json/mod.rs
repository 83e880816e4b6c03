//! JSON documents, compatible with the commands of the `ReJSON` module.
//!
//! A document is stored as compact JSON text, which preserves member order and keeps `2.0` a float. Short documents are
//! inline in their record, and long ones are split into indexed chunks (*leaves*). Paths are evaluated directly on the
//! text and an update splices it, so a command's cost is roughly proportional to the values that it touches, and
//! reading a whole document is a plain copy. Commands are logged verbatim.
//!
//! **Why not a binary format?** Every whole-document read would have to serialize it.
//! **Why not one element per value?** Accessing a whole document would take one store operation per value.
//!
//! | file | content |
//! |---|---|
//! | `text`, `token` | validates and compacts client JSON; tokenizes compact text |
//! | [`format`](mod@format) | the format of leaves and their index |
//! | `sizes` | when leaves and pages are split or merged |
//! | `stored` | reads, writes and checks whole documents in each format |
//! | `rope`, `document` | the text of an open document, and its changes; the values in that text |
//! | `shortcuts` | tables for a command that searches the same text many times |
//! | `path`, `select`, `pattern` | parses paths; finds their matches; regular expressions |
//! | `read`, `write`, `edit` | commands that read; that replace or remove values; that change values of one type |
//! | `transfer`, `cbor` | RDB and `DUMP` encodings |

mod cbor;
mod document;
mod edit;
pub mod format;
mod incremental;
mod path;
mod pattern;
mod read;
mod rope;
mod select;
mod shortcuts;
mod sizes;
mod stored;
#[cfg(test)]
mod tests;
mod text;
mod token;
mod transfer;
mod write;

use super::ValueType;
use super::transfer::{FileFormat, Module};
use crate::command::db::features::Feature;
use crate::command::model::data_errors;
use crate::command::model::format::Kind;
use crate::command::{Ctx, Failure};

const FEATURE: Feature = Feature::new("json", aidb_engine::Release::V0_1_1);

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Json,
    file_form: FileFormat::Module(Module {
        name: "ReJSON",
        release: 20_800,
        id: transfer::ID,
        other_versions: transfer::OTHER_VERSIONS,
        rewrite: transfer::rewrite,
    }),
    commands: &[read::COMMANDS, write::COMMANDS, edit::COMMANDS],
    upkeep: stored::UPKEEP,
    encoding: |_| "raw",
    element_bytes: stored::element_bytes,
    export: transfer::export,
    importer: transfer::text_importer,
};

const NO_KEY: Failure = data_errors::JSON_NO_KEY;
const NO_PATH: Failure = data_errors::JSON_NO_PATH;

/// Returns the error for a legacy path that matches no value of type `type_name`.
fn no_path_to(type_name: &str) -> Failure {
    Failure::Message(data_errors::JSON_NO_PATH_OF_TYPE.fill(&[&type_name]))
}

fn expected(type_name: &str) -> Failure {
    Failure::Message(format!("WRONGTYPE wrong type of path value - expected {type_name}"))
}

fn wrong_arity(ctx: &Ctx<'_>) -> Failure {
    Failure::arity(ctx.command)
}

/// Clamps `index` to an array of `len` elements. Negative indexes count from the end.
fn nearest(index: i64, len: usize) -> usize {
    let from_start = if index < 0 { index + len as i64 } else { index };
    from_start.min(len as i64 - 1).max(0) as usize
}
