//! Each type exports and imports its values as [`Piece`]s in its own `transfer.rs`, so `DUMP` payloads, RDB files and
//! log rewrites share one implementation per type. A piece is one part of a value, such as a list element, hash field
//! or string chunk.
//!
//! An import buffers a few thousand pieces at a time, then opens the value, adds them and saves it. Values of any size
//! therefore need little memory, and small ones are written only once.

use crate::command::model::format;
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::rdb::module::{Field, ModuleId};
use crate::persistence::value::{Kind, Piece, Shape};
use aidb_engine::base::Result;
use aidb_env::hooks;

/// An import flushes its buffer when it reaches one of these limits.
const PARTS_MAX: usize = if cfg!(test) { 100 } else { 4096 };
/// Writing a sorted set member takes about ten times its size, so collections are flushed earlier than other values.
const PARTS_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 256 << 10 };
pub(super) const GATHERED_BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 1 << 20 };

/// Returns the size of an import's buffer, given a function that looks up internal limits.
pub(in crate::command) fn import_bytes_max() -> usize {
    hooks::limit("cmd.import_bytes", GATHERED_BYTES_MAX as u64) as usize
}

/// How a type is serialized in RDB files and `DUMP` payloads.
pub(in crate::command) enum FileFormat {
    Pieces(Kind),
    Module(Module),
}

/// The Redis module that provides a type.
pub(in crate::command) struct Module {
    /// The name and version reported to clients.
    pub(in crate::command) name: &'static str,
    pub(in crate::command) release: u32,
    pub(in crate::command) id: ModuleId,
    /// Other encoding versions, which can be imported but are never exported.
    pub(in crate::command) other_versions: &'static [(ModuleId, NewImporter)],
    /// Emits the commands that create a value.
    pub(in crate::command) rewrite: fn(&mut Ctx<'_>, key: &[u8], Emit<'_>) -> Outcome,
}

pub(in crate::command) type NewImporter = fn() -> Box<dyn Importer>;

pub(in crate::command) type Emit<'e> = &'e mut dyn FnMut(&[&[u8]]) -> Result<()>;

/// A sink for an exported value.
pub(in crate::command) trait Receiver {
    /// Starts the value.
    fn begin(&mut self, shape: Shape);
    /// Receives the next piece.
    fn piece(&mut self, piece: Piece<'_>) -> Result<()>;
    /// Receives the next field. [`Module`] values are exported as fields instead of pieces.
    fn field(&mut self, field: Field<'_>) -> Result<()> {
        unreachable!("{field:?} is not expected here")
    }
}

/// Exports the value at `key`, which must exist and be of type `kind`.
pub(in crate::command) fn export(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    kind: format::Kind,
    receiver: &mut dyn Receiver,
) -> Outcome {
    (super::of(kind).export)(ctx, key, receiver)
}

/// Buffers one value's pieces and writes them to the database.
pub(in crate::command) trait Importer: Send + Sync {
    /// Buffers a piece. Returns `true` if the caller should now flush with [`put`](Self::put).
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        unreachable!("a module importer received {piece:?}")
    }

    /// Like [`gather`](Self::gather), but for a [`Module`] value. Fails on an unexpected field.
    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        unreachable!("a non-module importer received {field:?}")
    }

    /// Makes the import fail rather than buffer more than `bytes_max` of a value that cannot be written in pieces.
    fn limit_memory(&mut self, _bytes_max: Option<usize>) {}

    /// Returns the number of buffered bytes.
    fn gathered(&self) -> usize;

    /// Adds the buffered pieces to the value at `key`. Fails if the result would be invalid.
    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome;

    /// Finishes the import. Returns `false` if no key was created, because the collection is empty or all its fields
    /// have expired.
    fn end(&mut self, ctx: &mut Ctx<'_>, key: &[u8], expiry: Option<u64>) -> Result<bool, Failure> {
        if self.gathered() > 0 {
            self.put(ctx, key)?;
        }
        let exists = ctx.header(key)?.is_some();
        if exists && expiry.is_some() {
            ctx.set_expiry(key, expiry)?;
        }
        Ok(exists)
    }
}

/// Imports a value for a key known not to exist, skipping the lookup. Its methods mirror [`Importer`].
pub(in crate::command) struct ValueBuilder {
    importer: Box<dyn Importer>,
    expiry: Option<u64>,
    /// Whether any of the value has been written yet.
    has_started: bool,
    /// A buffer size at which to flush even if the importer has room.
    gathered_max: usize,
}

impl ValueBuilder {
    pub(in crate::command) fn new(kind: Kind, expiry: Option<u64>) -> ValueBuilder {
        let value_type = super::ALL
            .iter()
            .find(|candidate| matches!(candidate.file_form, FileFormat::Pieces(piece_kind) if piece_kind == kind))
            .expect("every kind has a type");
        ValueBuilder { importer: (value_type.importer)(), expiry, has_started: false, gathered_max: usize::MAX }
    }

    /// Applies the buffer size from [`import_bytes_max`].
    pub(in crate::command) fn flushing_after(self, gathered_max: usize) -> ValueBuilder {
        ValueBuilder { gathered_max, ..self }
    }

    /// Creates a builder for a module value. Returns `None` if no type supports this module id and version.
    pub(in crate::command) fn of_module(id: ModuleId, expiry: Option<u64>) -> Option<ValueBuilder> {
        let importer = super::ALL.iter().find_map(|candidate| {
            let module = candidate.module()?;
            let other = module.other_versions.iter().find(|(other, _)| *other == id).map(|(_, importer)| *importer);
            if module.id == id { Some(candidate.importer) } else { other }
        })?;
        Some(ValueBuilder { importer: importer(), expiry, has_started: false, gathered_max: usize::MAX })
    }

    pub(in crate::command) fn limit_memory(&mut self, bytes_max: Option<usize>) {
        self.importer.limit_memory(bytes_max);
    }

    pub(in crate::command) fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        self.importer.gather_field(field)
    }

    pub(in crate::command) fn gather(&mut self, piece: Piece<'_>) -> bool {
        self.importer.gather(piece) || self.gathered() > self.gathered_max
    }

    pub(in crate::command) fn gathered(&self) -> usize {
        self.importer.gathered()
    }

    pub(in crate::command) fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        self.begin(ctx, key)?;
        self.importer.put(ctx, key)
    }

    pub(in crate::command) fn end(mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
        self.begin(ctx, key)?;
        self.importer.end(ctx, key, self.expiry)
    }

    fn begin(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        if std::mem::replace(&mut self.has_started, true) { Ok(()) } else { ctx.expect_absent(key) }
    }
}

type ImportFn = fn(&mut Ctx<'_>, key: &[u8], &Parts) -> Outcome;

/// The import buffer for lists, sets, sorted sets and hashes.
pub(super) struct Parts {
    import: ImportFn,
    bytes: Vec<u8>,
    parts: Vec<Part>,
}

/// A buffered piece: its end offsets in `Parts::bytes`, plus its score or expiry.
#[derive(Clone, Copy, Debug)]
struct Part {
    name_end: usize,
    value_end: usize,
    score: f64,
    expiry: Option<u64>,
}

impl Parts {
    pub(super) fn importer(import: ImportFn) -> Box<dyn Importer> {
        Box::new(Parts { import, bytes: Vec::new(), parts: Vec::new() })
    }

    fn push(&mut self, name: &[u8], value: &[u8], score: f64, expiry: Option<u64>) {
        self.bytes.extend_from_slice(name);
        let name_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.parts.push(Part { name_end, value_end: self.bytes.len(), score, expiry });
    }

    /// Iterates over the buffered names and values. Only hash fields have a non-empty value.
    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8], &Part)> {
        let mut start = 0;
        self.parts.iter().map(move |part| {
            let name = &self.bytes[std::mem::replace(&mut start, part.value_end)..part.name_end];
            (name, &self.bytes[part.name_end..part.value_end], part)
        })
    }

    pub(super) fn len(&self) -> usize {
        self.parts.len()
    }

    /// Iterates over list elements or set members.
    pub(super) fn items(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().map(|(name, ..)| name)
    }

    /// Iterates over `(score, member)` pairs.
    pub(super) fn scored(&self) -> impl Iterator<Item = (f64, &[u8])> {
        self.iter().map(|(name, _, part)| (part.score, name))
    }

    /// Iterates over hash fields as `(name, value, expiry)`.
    pub(super) fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8], Option<u64>)> {
        self.iter().map(|(name, value, part)| (name, value, part.expiry))
    }
}

impl Importer for Parts {
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        match piece {
            Piece::Item(item) => self.push(item, &[], 0.0, None),
            Piece::Scored(score, member) => self.push(member, &[], score, None),
            Piece::Field { name, value, expiry } => self.push(name, value, 0.0, expiry),
            other => unreachable!("{other:?} is not part of a collection"),
        }
        self.parts.len() >= PARTS_MAX || self.bytes.len() >= PARTS_BYTES_MAX
    }

    fn gathered(&self) -> usize {
        self.bytes.len() + size_of::<Part>() * self.parts.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        (self.import)(ctx, key, self)?;
        self.bytes.clear();
        self.parts.clear();
        Ok(())
    }
}
