//! The data types. Each has a directory with its format and commands, a variant in [`Kind`] and an entry in [`ALL`].
//!
//! | module | content |
//! |---|---|
//! | `bit`, `hyperloglog` | further commands on strings |
//! | `geo` | further commands on sorted sets |
//! | `member_table` | the table behind hashes and sets |
//! | `member`, `packed` | members in store keys; small collections in records |
//! | `prefetch` | prefetches members for upcoming requests |
//! | `transfer` | the import and export representation shared by all types |

mod bit;
pub mod bloom;
mod geo;
pub(super) mod hash;
pub mod hyperloglog;
pub mod json;
pub mod list;
mod member;
pub mod member_table;
pub mod packed;
mod prefetch;
mod set;
pub mod stream;
pub mod string;
pub(super) mod transfer;
pub mod zset;

use super::db::{Object, Upkeep};
use super::model::format::Kind;
use super::{Command, Ctx, Failure, Outcome};
use transfer::{FileFormat, Importer, Module, Receiver};

/// The registry of types.
#[rustfmt::skip]
pub(super) const ALL: &[ValueType] = &[
    string::TYPE,
    list::TYPE,
    set::TYPE,
    zset::TYPE,
    hash::TYPE,
    stream::TYPE,
    json::TYPE,
    bloom::TYPE,
];

/// The interface that a data type provides to the other layers.
pub(super) struct ValueType {
    kind: Kind,
    file_form: FileFormat,
    pub(super) commands: &'static [&'static [Command]],
    pub(super) upkeep: Upkeep,
    /// Returns the encoding that Redis would choose.
    pub(super) encoding: fn(&Object<'_>) -> &'static str,
    /// Estimates how many bytes a value stores outside its record.
    pub(super) element_bytes: fn(&mut Ctx<'_>, SizeQuery<'_>) -> Result<u64, Failure>,
    pub(super) export: fn(&mut Ctx<'_>, key: &[u8], &mut dyn Receiver) -> Outcome,
    pub(super) importer: fn() -> Box<dyn Importer>,
}

impl ValueType {
    pub(super) fn module(&self) -> Option<&Module> {
        if let FileFormat::Module(module) = &self.file_form { Some(module) } else { None }
    }
}

/// Lists the built-in Redis modules with their versions.
pub fn modules() -> impl Iterator<Item = (&'static str, u32)> {
    ALL.iter().filter_map(ValueType::module).map(|module| (module.name, module.release))
}

/// Looks up the registry entry for `kind`.
pub(super) fn of(kind: Kind) -> &'static ValueType {
    ALL.iter().find(|value_type| value_type.kind == kind).expect("every kind has a type")
}

pub(super) fn upkeep_of(kind: Kind) -> &'static Upkeep {
    &of(kind).upkeep
}

/// Parameters for estimating the size of a split value.
#[derive(Clone, Copy)]
pub(super) struct SizeQuery<'k> {
    pub(super) key: &'k [u8],
    pub(super) id: u64,
    pub(super) len: u64,
    /// Maximum number of elements to read.
    pub(super) samples: u64,
}

/// Like [`sampled_bytes`], but also handles detached packed collections.
fn collection_bytes(ctx: &mut Ctx<'_>, query: SizeQuery<'_>) -> Result<u64, Failure> {
    if query.len == packed::format::DETACHED_SIZE {
        return packed::element_bytes(ctx, query.id);
    }
    sampled_bytes(ctx, query)
}

/// Estimates a collection's size in bytes by extrapolating from its first `samples` elements.
fn sampled_bytes(ctx: &mut Ctx<'_>, SizeQuery { id, len, samples, .. }: SizeQuery<'_>) -> Result<u64, Failure> {
    let low = ctx.element_key(id);
    let high = [&low[..], &[0xff]].concat();
    let mut iter = ctx.elements(&low, &high, false)?;
    let mut sampled = 0;
    let mut bytes = 0;
    while sampled < samples {
        let Some((raw, value)) = iter.next()? else { return Ok(bytes) };
        bytes += (raw.len() + value.len()) as u64;
        sampled += 1;
    }
    Ok(bytes * len.max(sampled) / sampled.max(1))
}
