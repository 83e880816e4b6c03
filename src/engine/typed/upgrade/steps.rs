//! [`MigrationStep`]: converts rows from one definition of a map to the next, and [`StepOutput`]: what it writes to.

use super::old_state::{OldMaps, OldRows};
use crate::base::{Error, ErrorKind, Result};
use crate::typed::catalog::MapTypes;
use crate::typed::encode_value;
use crate::typed::format::decode_exact;
use crate::typed::shape::Emit;
use crate::typed::view::Types;
use crate::typed::{Codec, CodecError, EncodeKey, EncodeValue, Key, KeyWriter, MapDef, MapView, Plain};
use std::any::{TypeId, type_name};
use std::fmt;
use std::marker::PhantomData;

type RustType = (TypeId, &'static str);

/// Receives the rows that a step produces.
pub(in crate::typed) trait RowSink {
    /// `emit` serializes the value once more.
    fn put(&mut self, key: &[u8], value: &[u8], emit: Emit<'_>) -> Result<()>;

    fn old_maps(&self) -> &dyn OldMaps;
}

/// The definitions that a step converts between.
pub(in crate::typed) struct StepTypes {
    pub(in crate::typed) from: MapTypes,
    pub(in crate::typed) to: MapTypes,
    /// True if the step converts only values, in which case the key types above mean nothing.
    pub(super) keeps_keys: bool,
    /// The value types that it takes and returns, and that of the declared version.
    pub(super) rust_types: Option<[RustType; 3]>,
}

type RunStep<'a> = dyn Fn(&[u8], &[u8], &mut dyn RowSink) -> Result<()> + 'a;
type SendStep<'a> = dyn Fn(&[u8], &[u8], &mut dyn RowSink) -> Result<()> + Send + 'a;

pub(in crate::typed) struct MigrationStep<'a> {
    types: StepTypes,
    run: Box<SendStep<'a>>,
}

#[derive(Clone, Copy)]
pub(in crate::typed) struct StepRef<'a> {
    pub(in crate::typed) types: &'a StepTypes,
    pub(in crate::typed) run: &'a RunStep<'a>,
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
        let written = encode_value(self.map, value)
            .and_then(|bytes| self.sink.put(KeyWriter::of(key).as_ref(), &bytes, &|| value.emitted_value_parts()));
        written.inspect_err(|error| self.failure = Some(error.clone()))
    }

    /// Returns any map of the database without the changes of this upgrade. All calls read one snapshot, which the
    /// first one takes, and they are cheap enough to repeat for every row.
    ///
    /// # Errors
    /// Those of [`Engine::map`](crate::Engine::map). `definition` must be that of the *stored* version, even if earlier
    /// steps of this upgrade lead to a later one. [`map_version`](crate::Engine::map_version) returns it. A map
    /// that does not exist is empty, unless this upgrade makes it from the rows of another one, which is an error.
    pub fn old<OldK: Key, OldV: 'static, OldC: Codec<OldV>>(
        &self,
        definition: MapDef<'_, OldK, OldV, OldC>,
    ) -> Result<MapView<OldK, OldV, OldC, OldRows>> {
        let identity = (definition.name(), definition.version, TypeId::of::<(OldK, OldV, OldC)>());
        let (context, rows) = self.sink.old_maps().open(identity, &|| MapTypes::of(definition))?;
        Ok(MapView::new(context, rows))
    }
}

impl<K, V, C> fmt::Debug for StepOutput<'_, K, V, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StepOutput").field("map", &self.map).finish_non_exhaustive()
    }
}

fn rust_type<T: 'static>() -> RustType {
    (TypeId::of::<T>(), type_name::<T>())
}

impl StepTypes {
    /// Describes a step that stands alone, and so needs no check of its Rust types.
    pub(in crate::typed) fn between(from: MapTypes, to: MapTypes) -> StepTypes {
        StepTypes { from, to, keeps_keys: false, rust_types: None }
    }
}

impl<'a> MigrationStep<'a> {
    /// Returns a step from `version` of the map `declared` to the next version toward the declared one.
    pub(in crate::typed) fn of_values<K: Key, Old: 'static, New: 'static, V: 'static, C: Codec<Old> + Codec<New>>(
        declared: &MapTypes,
        version: u32,
        step: impl Fn(Old) -> Result<New, CodecError> + Send + 'a,
    ) -> Self {
        let next = if version < declared.version() { version + 1 } else { version.saturating_sub(1) };
        let types = StepTypes {
            from: MapTypes::of(MapDef::<K, Old, C>::new(&declared.name).version(version)),
            to: MapTypes::of(MapDef::<K, New, C>::new(&declared.name).version(next)),
            keeps_keys: true,
            rust_types: Some([rust_type::<Old>(), rust_type::<New>(), rust_type::<V>()]),
        };
        let run = move |key: &[u8], value: &[u8], sink: &mut dyn RowSink| {
            let old = C::decode(value).map_err(|cause| step_error(ErrorKind::Decode, version, &cause))?;
            let mut encoded = Vec::with_capacity(value.len() + 64);
            let new = step(old).and_then(|new| C::encode(&new, &mut encoded).map(|()| new));
            let new = new.map_err(|cause| step_error(ErrorKind::InvalidArgument, version, &cause))?;
            sink.put(key, &encoded, &|| C::emitted_parts(&new))
        };
        MigrationStep { types, run: Box::new(run) }
    }

    pub(in crate::typed) fn of_rows<
        K: Key,
        V: 'static,
        C: Codec<V>,
        NewK: Key,
        NewV: 'static,
        NewC: Codec<NewV>,
        D: 'static,
    >(
        from: MapDef<'_, K, V, C>,
        to: MapDef<'_, NewK, NewV, NewC>,
        step: impl Fn(K, V, &mut StepOutput<'_, NewK, NewV, NewC>) -> Result<(), CodecError> + Send + 'a,
    ) -> Self {
        let rust_types = Some([rust_type::<V>(), rust_type::<NewV>(), rust_type::<D>()]);
        let types = StepTypes { rust_types, ..StepTypes::between(MapTypes::of(from), MapTypes::of(to)) };
        let (version, map) = (types.from.version(), types.to.name.clone());
        let run = move |key: &[u8], value: &[u8], sink: &mut dyn RowSink| {
            convert_row::<K, V, C, NewK, NewV, NewC>((version, &map), (key, value), sink, &step)
        };
        MigrationStep { types, run: Box::new(run) }
    }

    pub(in crate::typed) fn borrow(&self) -> StepRef<'_> {
        StepRef { types: &self.types, run: &*self.run }
    }
}

/// Decodes a row of `version`, and has `step` write what becomes of it to `map`.
pub(in crate::typed) fn convert_row<K: Key, V, C: Codec<V>, NewK, NewV, NewC>(
    (version, map): (u32, &str),
    (key, value): (&[u8], &[u8]),
    sink: &mut dyn RowSink,
    step: impl FnOnce(K, V, &mut StepOutput<'_, NewK, NewV, NewC>) -> Result<(), CodecError>,
) -> Result<()> {
    let key = decode_exact(key).ok_or_else(|| format!("its key is not a valid {}", K::format_id()).into());
    let row = key.and_then(|key| Ok((key, C::decode(value)?)));
    let (key, value) = row.map_err(|cause| step_error(ErrorKind::Decode, version, &cause))?;

    let mut output = StepOutput { sink, map, failure: None, types: PhantomData };
    let result = step(key, value, &mut output);
    output.failure.map_or_else(|| result.map_err(|cause| rejection(version, &cause)), Err)
}

/// Returns the error for a step that has failed with `cause`, which may be that of a read.
#[cold]
fn rejection(version: u32, cause: &CodecError) -> Error {
    match cause.downcast_ref::<Error>() {
        Some(error) if !is_about_row(error) || error.map_mismatch().is_some() => error.clone(),
        _ => step_error(ErrorKind::InvalidArgument, version, cause),
    }
}

/// Returns true if the data or the application's code has caused `error`, and not the database.
pub(super) fn is_about_row(error: &Error) -> bool {
    let kinds = [ErrorKind::Decode, ErrorKind::Duplicate, ErrorKind::InvalidArgument, ErrorKind::Panicked];
    kinds.contains(error.kind()) && error.map_mismatch().is_none()
}

#[cold]
fn step_error(kind: ErrorKind, from: u32, cause: &CodecError) -> Error {
    let what = if kind == ErrorKind::Decode { "cannot decode the value" } else { "failed" };
    Error::new(kind, format!("the step from version {from} {what}: {cause}; fix the step or the entry, and retry"))
}
