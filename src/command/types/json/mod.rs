//! JSON documents, with the commands of the module `ReJSON`.
//!
//! A document is compact JSON text, stored as a [string](super::string) is: in its record, or in pieces. Members keep their order, and
//! `2.0` stays a float. A read of the whole document copies the text. Every other command parses it, and a write stores all of it again.
//! Commands are logged as they arrive.
//!
//! | file | content |
//! |---|---|
//! | `text` | measures, parses and prints JSON, within the limits |
//! | `path`, `compare` | translates paths and bounds their cost; the comparisons in filters |
//! | `document` | loads a document, finds and changes values in it, and stores it |
//! | `read`, `write`, `edit` | commands that read; that replace or remove values; that change values of one type |

mod compare;
mod document;
mod edit;
mod path;
mod read;
mod text;
mod transfer;
mod write;

use super::transfer::{FileForm, Module};
use super::{ValueType, string};
use crate::command::db::Upkeep;
use crate::command::db::features::Feature;
use crate::command::model::format::Kind;
use crate::command::{Ctx, Failure};

const FEATURE: Feature = Feature::new("json", 7);

pub(super) const TYPE: ValueType = ValueType {
    kind: Kind::Json,
    file_form: FileForm::Module(Module {
        name: "ReJSON",
        release: 20_800,
        id: transfer::ID,
        rewrite: transfer::rewrite,
    }),
    commands: &[read::COMMANDS, write::COMMANDS, edit::COMMANDS],
    upkeep: Upkeep { feature: Some(FEATURE), ..string::UPKEEP },
    encoding: |_| "raw",
    element_bytes: |_, query| Ok(query.len),
    export: transfer::export,
    importer: || Box::<transfer::DocumentImporter>::default(),
};

const NO_KEY: Failure = Failure::Text("ERR could not perform this operation on a key that doesn't exist");
const NO_PATH: Failure = Failure::Text("ERR Path does not exist");

/// Returns the error for a legacy path that leads to no value of the `wanted` type.
fn no_path_to(wanted: &str) -> Failure {
    Failure::Message(format!("ERR Path does not exist or not {wanted}"))
}

fn wrong_arity(ctx: &Ctx<'_>) -> Failure {
    Failure::Message(format!("ERR wrong number of arguments for '{}' command", ctx.command))
}

/// Returns the position in an array of `len` values that is nearest to `index`, which counts from the end if it is negative.
fn nearest(index: i64, len: usize) -> usize {
    let from_start = if index < 0 { index + len as i64 } else { index };
    from_start.min(len as i64 - 1).max(0) as usize
}
