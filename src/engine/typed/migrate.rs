//! Rewrites a map's values in place, from the stored version to the declared one.
//!
//! A dry run comes first, because a map that is partly migrated can only go forward.
//!
//! **Invariant:** a step that always fails on some row, or violates a unique index, changes nothing.
//! **Checked by** `a_failing_migration_changes_nothing`.

use super::catalog::{MapTypes, ValueType};
use super::context::open_guard;
use super::open::{LockedMap, MapRequest};
use super::record::MapPhase;
use super::shape::{Emit, ShapeGuard};
use super::{Codec, CodecError};
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::{Error, ErrorKind, Result, logging};
use crate::env::Env;
use crate::lsm::ttl::format::EXPIRY_BYTES;
use crate::lsm::{DbIterator, Durability, MapHandles, WriteBatch, WriteOptions};
use std::any::{TypeId, type_name};
use std::sync::Arc;

type RustType = (TypeId, &'static str);
/// Receives a converted value while it also exists in its decoded form.
pub(super) type OnConverted<'a> = &'a dyn Fn(&[u8], Emit<'_>) -> Result<()>;
type ConvertValue<'a> = Box<dyn Fn(&[u8], &mut Vec<u8>, OnConverted<'_>) -> Result<()> + Send + 'a>;

const IGNORE: OnConverted<'_> = &|_, _| Ok(());

/// Converts values of version `from` to the next version toward the declared one.
struct MigrationStep<'a> {
    from: u32,
    values: ValueType,
    input: RustType,
    output: RustType,
    /// The value type of the declared version.
    declared: RustType,
    convert: ConvertValue<'a>,
}

#[derive(Default)]
pub(super) struct MigrationSteps<'a>(Vec<MigrationStep<'a>>);

impl<'a> MigrationSteps<'a> {
    pub(super) fn push<Old: 'static, New: 'static, V: 'static, C: Codec<Old> + Codec<New>>(
        &mut self,
        from: u32,
        step: impl Fn(Old) -> Result<New, CodecError> + Send + 'a,
    ) {
        let convert = move |value: &[u8], out: &mut Vec<u8>, on_converted: OnConverted<'_>| {
            let old = C::decode(value).map_err(|cause| step_error(ErrorKind::Decode, from, &cause))?;
            let encoded = step(old).and_then(|new| C::encode(&new, out).map(|()| new));
            let new = encoded.map_err(|cause| step_error(ErrorKind::InvalidArgument, from, &cause))?;
            on_converted(out, &|| C::emitted_parts(&new))
        };
        self.0.push(MigrationStep {
            from,
            values: ValueType::of::<Old, C>(true),
            input: (TypeId::of::<Old>(), type_name::<Old>()),
            output: (TypeId::of::<New>(), type_name::<New>()),
            declared: (TypeId::of::<V>(), type_name::<V>()),
            convert: Box::new(convert),
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails unless every step leads to the declared version, through steps whose types fit together.
    pub(super) fn validate(&self, types: &MapTypes) -> Result<()> {
        let target = types.version();
        for (at, step) in self.0.iter().enumerate() {
            let from = step.from;
            let problem = if from == 0 {
                "can never run, because versions start at 1".into()
            } else if from == target {
                "starts at the declared version; raise that with `MapDef::version`".into()
            } else if self.0[..at].iter().any(|earlier| earlier.from == from) {
                "is declared twice".into()
            } else {
                let to = next_version(from, target);
                let expected = if to == target { step.declared } else { self.get(types, to)?.input };
                if step.output.0 == expected.0 {
                    continue;
                }
                format!("returns `{}`, but version {to} has the type `{}`", step.output.1, expected.1)
            };
            let name = &types.name;
            return Err(Error::invalid_argument(format_args!(
                "the step from version {from} of map {name:?} {problem}"
            )));
        }
        Ok(())
    }

    fn get(&self, types: &MapTypes, from: u32) -> Result<&MigrationStep<'a>> {
        self.0.iter().find(|step| step.from == from).ok_or_else(|| {
            let newer = if from > types.version() { "run the newer program, or " } else { "" };
            Error::invalid_argument(format_args!(
                "map {:?} cannot be migrated to version {}, because there is no step from version {from}; {newer}add \
                 one with `.from({from}, ..)`",
                types.name,
                types.version()
            ))
        })
    }
}

fn next_version(from: u32, target: u32) -> u32 {
    if from < target { from + 1 } else { from - 1 }
}

#[cold]
fn step_error(kind: ErrorKind, from: u32, cause: &CodecError) -> Error {
    let what = if kind == ErrorKind::Decode { "cannot decode the value" } else { "failed" };
    Error::new(kind, format!("the step from version {from} {what}: {cause}; fix the step or the entry, and retry"))
}

impl<E: Env> LockedMap<'_, E> {
    /// Migrates the map if its phase allows that. An interrupted migration first runs to its own target.
    pub(super) fn migrate(&mut self, request: &MapRequest<'_>) -> Result<()> {
        let (from, target) = (self.record.version, self.types.version());
        if let MapPhase::MigratingTo(to) = self.record.phase
            && (from < to && to <= target || target <= to && to < from)
        {
            self.migrate_to(request, to)?;
        }
        if self.record.phase == MapPhase::Ready && self.record.version != target {
            self.migrate_to(request, target)?;
        }
        Ok(())
    }

    fn migrate_to(&mut self, request: &MapRequest<'_>, to: u32) -> Result<()> {
        let (types, from) = (self.types, self.record.version);
        let steps = &request.steps;
        let mut chain = Vec::new();
        let mut version = from;
        while version != to {
            chain.push(steps.get(types, version)?);
            version = next_version(version, to);
        }
        let new_values = if to == types.version() { &types.values } else { &steps.get(types, to)?.values };

        types.check_formats(&self.record, &chain[0].values.codec)?;
        self.stored().check_layout(&chain[0].values)?;
        self.make_exclusive("migrate")?;
        let guard = |values: &ValueType, version, is_strict| {
            values.shape.map(|shape| ShapeGuard::new(&types.name, version, shape, is_strict))
        };
        let old_guard = guard(&chain[0].values, from, false);
        if let Some(guard) = &old_guard {
            open_guard(guard, self.rows, &|| self.rows_by_progress(false), &MapHandles::default(), true)?;
        }
        self.guard = old_guard.map(Arc::new);
        let new_guard = guard(new_values, to, true);
        logging::info!(map = %types.name, from = %from, to = %to, "migrating a map");

        let mut converter = Converter { chain, output: Vec::new(), input: Vec::new() };
        let mut first = WriteBatch::new();
        if self.record.phase == MapPhase::Ready {
            match &request.indexes {
                Some(schema) => self.dry_run_indexed(schema, &mut |row| {
                    schema.entries(row.key, converter.convert(row.value, IGNORE)?)
                })?,
                None => self.dry_run(&mut |row, _| converter.convert(row.value, IGNORE).map(drop))?,
            }
            self.rows.drop_indexes()?;
            self.record.phase = MapPhase::MigratingTo(to);
            first = self.record_batch();
            self.db.write_opt(self.forget_shape(to), WriteOptions { durability: Some(Durability::Os) })?;
        }

        let converted = || self.rows_by_progress(true);
        if let Some(guard) = &new_guard {
            open_guard(guard, self.rows, &converted, &MapHandles::default(), false)?;
        }
        let record_shape: OnConverted<'_> =
            &|value, emit| self.record_shape(new_guard.as_ref(), value, emit, &converted);
        let mut last = self.run_job(self.rows, &new_values.codec, first, &mut |row, output| {
            output.put(row.key, converter.convert(row.value, record_shape)?)
        })?;

        self.record.phase = MapPhase::Ready;
        self.record.version = to;
        self.record.codec.clone_from(&new_values.codec);
        last.append(&self.record_batch());
        last.append(&self.forget_shape(from));
        self.replace_layout(&mut last, new_values);
        self.commit(last)?;

        // The map then opens without a sample of the rows that have just been written.
        if let Some(guard) = new_guard {
            self.adopt_guard(Arc::new(guard));
        }
        Ok(())
    }

    /// Returns the rows that the migration has converted, or the others.
    fn rows_by_progress(&self, is_converted: bool) -> Result<DbIterator> {
        Ok(match (self.progress(self.rows)?, is_converted) {
            (Some((_, last)), true) => self.rows.range(..=last),
            (Some((_, last)), false) => self.rows.after(last),
            (None, true) => self.rows.range(..Vec::<u8>::new()),
            (None, false) => self.rows.iter(),
        })
    }
}

/// Applies consecutive steps, and reuses its buffers.
struct Converter<'a> {
    chain: Vec<&'a MigrationStep<'a>>,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Converter<'_> {
    fn convert(&mut self, value: &[u8], on_converted: OnConverted<'_>) -> Result<&[u8]> {
        for (at, step) in self.chain.iter().enumerate() {
            std::mem::swap(&mut self.input, &mut self.output);
            self.output.clear();
            let on_converted = if at + 1 == self.chain.len() { on_converted } else { IGNORE };
            (step.convert)(if at == 0 { value } else { &self.input }, &mut self.output, on_converted)?;
        }
        let (bytes, bytes_max) = (self.output.len(), VALUE_BYTES_MAX - EXPIRY_BYTES);
        if bytes > bytes_max {
            return Err(Error::invalid_argument(format_args!("the new value has {bytes} bytes (at most {bytes_max})")));
        }
        Ok(&self.output)
    }
}
