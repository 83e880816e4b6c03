//! [`Engine::copy_map`]: moves a map's entries to a map with other types.
//!
//! Neither map opens while the copy is unfinished. The last commit releases the target and empties the source.

use super::catalog::MapTypes;
use super::migrate::OnConverted;
use super::open::{LockedMap, check_compatibility, check_definition};
use super::record::{self, MapPhase, MapRecord};
use super::{Codec, Key, KeyWriter, MapContext, MapDef, decode_entry, encode_value};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use crate::lsm::{Durability, Engine, KeyspaceOptions, WriteBatch, WriteOptions};

type ConvertEntry<'a> = &'a mut dyn FnMut(&[u8], &[u8], OnConverted<'_>) -> Result<(KeyWriter, Vec<u8>)>;

impl<E: Env> Engine<E> {
    /// Moves all entries of `old` to the empty or missing map `new`, which can have another key type, value type and
    /// codec. Returns false, and does nothing, if `old` does not exist or has already moved there.
    ///
    /// Entries keep their expiry. At the end `old` is emptied and marked as moved, so that opening it is an error until
    /// it is [dropped](Self::drop_keyspace).
    ///
    /// If `old` needs a migration first, run that only while [`keyspaces`](Self::keyspaces) lacks the new name, because
    /// a map that has moved no longer opens. A copy is refused while
    /// [`compatible_with`](crate::Options::compatible_with) is 0.3.0 or earlier.
    ///
    /// # Errors
    /// [`Duplicate`](ErrorKind::Duplicate) if two entries get the same key, [`Decode`](ErrorKind::Decode) if one does
    /// not fit `old`, and [`Panicked`](ErrorKind::Panicked) if `convert` panics: the copy is undone.
    /// [`InvalidArgument`](ErrorKind::InvalidArgument) if `new` has entries or either map has a live handle.
    ///
    /// # Durability
    /// After a crash or a failed write, the same call resumes the copy. Neither map opens until then.
    pub fn copy_map<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: MapDef<'_, K, V, C>,
        new: MapDef<'_, NewK, NewV, NewC>,
        convert: impl FnMut(K, V) -> (NewK, NewV),
    ) -> Result<bool> {
        self.copy_typed::<K, V, C, NewK, NewV, NewC>(&MapTypes::of(old), &MapTypes::of(new), convert)
    }

    pub(crate) fn copy_typed<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: &MapTypes,
        new: &MapTypes,
        mut convert: impl FnMut(K, V) -> (NewK, NewV),
    ) -> Result<bool> {
        // The job checks the shape of each row.
        let source = MapContext::unguarded(&old.name);
        copy(self, old, new, &mut |key, value, on_converted| {
            let (key, value) = decode_entry::<K, V, C>(&source, key, value)?;
            let (key, value) = convert(key, value);
            let encoded = encode_value::<NewV, NewC>(&new.name, &value)?;
            on_converted(&encoded, &|| NewC::emitted_parts(&value))?;
            Ok((KeyWriter::of(&key), encoded))
        })
    }
}

#[inline(never)]
fn copy<E: Env>(db: &Engine<E>, old: &MapTypes, new: &MapTypes, convert: ConvertEntry<'_>) -> Result<bool> {
    check_definition(old)?;
    check_definition(new)?;
    let name = &old.name;
    if *name == new.name {
        return Err(Error::invalid_argument(format_args!("cannot copy map {name:?} to itself; choose a new name")));
    }
    let Some(old_rows) = db.find_keyspace(name) else { return Ok(false) };

    // Two copies in opposite directions would deadlock on each other's maps.
    let catalog = db.catalog()?;
    let _only_copy = catalog.lock_map_handles();
    let mut source = LockedMap::new(db, &old_rows, old)?;
    match &source.record.phase {
        MapPhase::MovedTo(target) if *target == new.name => return Ok(false),
        MapPhase::MovingTo(target) if *target == new.name => {}
        _ => source.record.check_ready(name)?,
    }
    check_compatibility(db, name, "`copy_map`")?;
    source.check_types(true)?;
    source.make_exclusive("copy")?;

    let new_rows = db.keyspace(&new.name, KeyspaceOptions::default())?;
    let mut target = LockedMap::new(db, &new_rows, new)?;
    target.make_exclusive("copy to")?;
    let moved_record = matches!(target.record.phase, MapPhase::MovedTo(_)).then(|| target.record_batch());
    let first = begin(&mut source, &mut target)?;
    target.guard_rows(new.values.shape, true, false)?;
    let written = || Ok(new_rows.iter());
    let record_shape: OnConverted<'_> =
        &|value, emit| target.record_shape(target.guard.as_deref(), value, emit, &written);
    let copied = source.run_job(&new_rows, &new.values.codec, first, &mut |row, output| {
        let (key, value) = convert(row.key, row.value, record_shape)?;
        if output.insert(key.as_ref(), &value)?.is_none() {
            return Ok(());
        }
        let key = (new.show_key)(key.as_ref());
        Err(Error::new(
            ErrorKind::Duplicate,
            format!("another entry also gets the new key {key}; make the keys distinct"),
        ))
    });

    match copied {
        Ok(mut last) => {
            old_rows.drop_indexes()?;
            source.record.indexes = None;
            source.record.phase = MapPhase::MovedTo(new.name.clone());
            target.record.phase = MapPhase::Ready;
            last.delete_range_in::<E, &[u8]>(&old_rows, ..);
            last.append(&source.record_batch());
            last.append(&target.record_batch());
            source.commit(last).map(|()| true)
        }
        // Resuming would fail on the same row.
        Err(error) if error.raw_key().is_some() || error.is_corruption() => {
            source.record.phase = MapPhase::Ready;
            let mut undo = source.record_batch();
            if let Some(moved_record) = moved_record {
                undo.append(&moved_record);
                undo.delete_range_in::<E, &[u8]>(&new_rows, ..);
                undo.delete_in(&catalog, record::progress_key(&new.name));
            } else {
                db.drop_keyspace(&new.name)?;
            }
            source.commit(undo).and(Err(error))
        }
        Err(error) => Err(error),
    }
}

/// Returns the batch that marks both maps, which is empty if the copy resumes.
fn begin<E: Env>(source: &mut LockedMap<'_, E>, target: &mut LockedMap<'_, E>) -> Result<WriteBatch> {
    let (old, new) = (source.types, target.types);
    let phase = MapPhase::CopyingFrom(old.name.clone());
    if target.record.phase == phase && source.record.phase != MapPhase::Ready {
        target.check_types(false)?;
        return Ok(WriteBatch::new());
    }
    if !target.is_empty()? || target.progress(target.rows)?.is_some() {
        return Err(Error::invalid_argument(format_args!(
            "cannot copy map {:?} to {:?}, which is not empty; choose another name, or drop that map",
            old.name, new.name
        )));
    }

    target.rows.drop_indexes()?;
    target.db.write_opt(target.forget_shape(new.version()), WriteOptions { durability: Some(Durability::Os) })?;
    target.record = MapRecord { phase, indexes: target.record.indexes.take(), ..new.new_record() };
    source.record.phase = MapPhase::MovingTo(new.name.clone());
    let mut first = source.record_batch();
    first.append(&target.record_batch());
    target.replace_layout(&mut first, &new.values);
    Ok(first)
}
