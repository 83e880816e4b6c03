//! [`Step`]: converts rows from one definition of a map to the next, and [`StepOutput`]: what it writes to.

use super::old_state::{DefinitionId, OldMap, OldRows};
use crate::base::{Error, ErrorKind, Result};
use crate::typed::catalog::MapTypes;
use crate::typed::encode_value;
use crate::typed::format::decode_exact;
use crate::typed::view::Types;
use crate::typed::{Codec, CodecError, EncodeKey, EncodeValue, Key, KeyWriter, MapDef, MapView, Plain};
use std::any::{TypeId, type_name};
use std::fmt;
use std::marker::PhantomData;

/// Receives the rows that a step produces.
pub(super) trait RowSink {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;

    fn open_old(&self, identity: DefinitionId<&str>, types: &dyn Fn() -> MapTypes) -> Result<OldMap>;
}

#[derive(Clone, Copy)]
pub(in crate::typed) struct RustType {
    pub(super) id: TypeId,
    pub(super) name: &'static str,
}

#[derive(Clone, Copy, PartialEq)]
pub(in crate::typed) enum StepKind {
    /// It converts only values, so the key types of its definitions mean nothing.
    Values,
    Convert,
    Move,
}

type RunStep<'a> = dyn Fn(&[u8], &[u8], &mut dyn RowSink) -> Result<()> + Send + 'a;
type RunMerge<'a> = dyn Fn(&[u8], &[u8]) -> Result<Vec<u8>> + Send + 'a;

pub(in crate::typed) struct Step<'a> {
    pub(super) kind: StepKind,
    pub(super) from: MapTypes,
    pub(super) to: MapTypes,
    /// The value types that it takes and returns.
    pub(super) input: RustType,
    pub(super) output: RustType,
    pub(super) run: Box<RunStep<'a>>,
}

/// Combines the values of two rows that get the same key at one definition.
pub(in crate::typed) struct RowMerge<'a> {
    pub(super) types: MapTypes,
    pub(super) value_type: RustType,
    pub(super) run: Box<RunMerge<'a>>,
}

/// Takes the rows that a [`convert`](crate::typed::MapBuilder::convert) step makes of one old row.
pub struct StepOutput<'a, K, V, C = Plain> {
    sink: &'a mut dyn RowSink,
    map: &'a str,
    /// A row that was not written fails the upgrade, even if the step ignores the error.
    failure: Option<Error>,
    types: Types<K, V, C>,
}

impl<K: Key, V, C: Codec<V>> StepOutput<'_, K, V, C> {
    /// Writes a row, which expires when the old row would have.
    ///
    /// # Errors
    /// The codec rejects the value, a later step or an index fails on the row, or the disk is full. The upgrade then
    /// fails whatever the step returns.
    pub fn put(&mut self, key: &(impl EncodeKey<K> + ?Sized), value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<()> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let written =
            encode_value(self.map, value).and_then(|bytes| self.sink.put(KeyWriter::of(key).as_ref(), &bytes));
        written.inspect_err(|error| self.failure = Some(error.clone()))
    }

    /// Returns any map of the database at the version of `definition`. It is cheap enough to call for every row.
    ///
    /// That can be the stored version, or one that other steps of this upgrade lead to, whose rows are then computed
    /// first. The result is therefore the same whether or not the user has skipped releases. A map that does not exist
    /// is empty. All steps read the database as it was at one moment, at which expiry is decided too.
    ///
    /// # Errors
    /// Those of [`DB::map`](crate::DB::map), and those of the steps that have to run first.
    pub fn old<OldK: Key, OldV: 'static, OldC: Codec<OldV>>(
        &self,
        definition: MapDef<'_, OldK, OldV, OldC>,
    ) -> Result<MapView<OldK, OldV, OldC, OldRows>> {
        let identity = (definition.name(), definition.settings, TypeId::of::<(OldK, OldV, OldC)>());
        let (context, rows) = self.sink.open_old(identity, &|| MapTypes::of(definition))?;
        Ok(MapView::new(context, rows))
    }
}

impl<K, V, C> fmt::Debug for StepOutput<'_, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepOutput").field("map", &self.map).finish_non_exhaustive()
    }
}

impl RustType {
    pub(in crate::typed) fn of<T: 'static>() -> RustType {
        RustType { id: TypeId::of::<T>(), name: type_name::<T>() }
    }
}

impl<'a> Step<'a> {
    /// Returns a step from `version` of the map `declared` to the next version toward the declared one.
    pub(in crate::typed) fn of_values<K: Key, Old: 'static, New: 'static, C: Codec<Old> + Codec<New>>(
        declared: &MapTypes,
        version: u32,
        step: impl Fn(Old) -> Result<New, CodecError> + Send + 'a,
    ) -> Self {
        let next = if version < declared.version() { version + 1 } else { version.saturating_sub(1) };
        let removed_fields = declared.settings.removed_fields;
        let run = move |key: &[u8], value: &[u8], sink: &mut dyn RowSink| {
            let old = C::decode_without(value, removed_fields);
            let old = old.map_err(|cause| step_error(ErrorKind::Decode, version, &cause))?;
            let mut encoded = Vec::with_capacity(value.len() + 64);
            let new = step(old).and_then(|new| C::encode(&new, &mut encoded));
            new.map_err(|cause| step_error(ErrorKind::InvalidArgument, version, &cause))?;
            sink.put(key, &encoded)
        };
        Step {
            kind: StepKind::Values,
            from: MapTypes::of(MapDef::<K, Old, C>::new(&declared.name).version(version)),
            to: MapTypes::of(MapDef::<K, New, C>::new(&declared.name).version(next)),
            input: RustType::of::<Old>(),
            output: RustType::of::<New>(),
            run: Box::new(run),
        }
    }

    pub(in crate::typed) fn of_rows<K: Key, V: 'static, C: Codec<V>, NewK: Key, NewV: 'static, NewC: Codec<NewV>>(
        kind: StepKind,
        from: MapDef<'_, K, V, C>,
        to: MapDef<'_, NewK, NewV, NewC>,
        step: impl Fn(K, V, &mut StepOutput<'_, NewK, NewV, NewC>) -> Result<(), CodecError> + Send + 'a,
    ) -> Self {
        let (from, to) = (MapTypes::of(from), MapTypes::of(to));
        let (version, removed_fields) = (from.version(), from.settings.removed_fields);
        let map = to.name.clone();
        let run = move |key: &[u8], value: &[u8], sink: &mut dyn RowSink| {
            let key = decode_exact(key).ok_or_else(|| format!("its key is not a valid {}", K::format_id()).into());
            let row = key.and_then(|key| Ok((key, C::decode_without(value, removed_fields)?)));
            let (key, value) = row.map_err(|cause| step_error(ErrorKind::Decode, version, &cause))?;

            let mut output = StepOutput { sink, map: &map, failure: None, types: PhantomData };
            let result = step(key, value, &mut output);
            output.failure.map_or_else(|| result.map_err(|cause| rejection(version, &cause)), Err)
        };
        Step { kind, from, to, input: RustType::of::<V>(), output: RustType::of::<NewV>(), run: Box::new(run) }
    }
}

impl<'a> RowMerge<'a> {
    pub(in crate::typed) fn new<K: Key, V: 'static, C: Codec<V>>(
        at: MapDef<'_, K, V, C>,
        merge: impl Fn(V, V) -> V + Send + 'a,
    ) -> Self {
        let map = at.name().to_owned();
        let run = move |earlier: &[u8], later: &[u8]| {
            let failed = |cause| Error::new(ErrorKind::Decode, format!("cannot decode a value to merge: {cause}"));
            let merged = merge(C::decode(earlier).map_err(failed)?, C::decode(later).map_err(failed)?);
            encode_value::<V, C>(&map, &merged)
        };
        RowMerge { types: MapTypes::of(at), value_type: RustType::of::<V>(), run: Box::new(run) }
    }
}

/// Returns the error for a step that has failed with `cause`, which may be that of a read.
#[cold]
fn rejection(version: u32, cause: &CodecError) -> Error {
    match cause.downcast_ref::<Error>() {
        Some(error) if !is_about_row(error) => error.clone(),
        _ => step_error(ErrorKind::InvalidArgument, version, cause),
    }
}

/// Returns true if the data or the application's code has caused `error`, and not the database.
pub(super) fn is_about_row(error: &Error) -> bool {
    let kinds = [ErrorKind::Decode, ErrorKind::Duplicate, ErrorKind::InvalidArgument, ErrorKind::Panicked];
    kinds.contains(error.kind())
}

#[cold]
fn step_error(kind: ErrorKind, from: u32, cause: &CodecError) -> Error {
    let what = if kind == ErrorKind::Decode { "cannot decode the value" } else { "failed" };
    Error::new(kind, format!("the step from version {from} {what}: {cause}; fix the step or the entry, and retry"))
}
