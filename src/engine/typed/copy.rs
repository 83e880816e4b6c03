//! [`Engine::copy_map`]: moves a map's entries to a map with other types, as an upgrade with one step.

use super::catalog::MapTypes;
use super::open::check_definition;
use super::upgrade::{self, MapDeclaration, RowSink, StepRef, StepTypes, convert_row};
use super::{Codec, Key, MapDef};
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::Engine;
use std::cell::RefCell;

impl<E: Env> Engine<E> {
    /// Moves all entries of `old` to the empty or missing map `new`, which can have another key type, value type and
    /// codec. Returns false, and does nothing, if `old` does not exist or has already moved there.
    ///
    /// This is a short form of a [`convert`](super::MapBuilder::convert) step, which can also follow other steps and
    /// be part of a larger [upgrade](Self::upgrade). Entries keep their expiry. `old` is emptied and marked as moved,
    /// so that opening it is an error until it is [dropped](Self::drop_keyspace). A copy is refused while
    /// [`compatible_with`](crate::Options::compatible_with) is 0.3.0 or earlier.
    ///
    /// # Errors
    /// [`Duplicate`](crate::ErrorKind::Duplicate) if two entries get the same key, [`Decode`](crate::ErrorKind::Decode)
    /// if one does not fit `old`, and [`Panicked`](crate::ErrorKind::Panicked) if `convert` panics.
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `new` has entries or either map has a live handle.
    /// Both maps are then unchanged.
    ///
    /// # Durability
    /// Same as [`upgrade`](Self::upgrade).
    pub fn copy_map<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: MapDef<'_, K, V, C>,
        new: MapDef<'_, NewK, NewV, NewC>,
        convert: impl FnMut(K, V) -> (NewK, NewV),
    ) -> Result<bool> {
        self.copy_typed::<K, V, C, NewK, NewV, NewC>(MapTypes::of(old), MapTypes::of(new), convert)
    }

    pub(crate) fn copy_typed<K: Key, V, C: Codec<V>, NewK: Key, NewV, NewC: Codec<NewV>>(
        &self,
        old: MapTypes,
        new: MapTypes,
        convert: impl FnMut(K, V) -> (NewK, NewV),
    ) -> Result<bool> {
        let convert = RefCell::new(convert);
        let types = &StepTypes::between(old, new);
        let run = &|key: &[u8], value: &[u8], sink: &mut dyn RowSink| {
            let names = (types.from.version(), &*types.to.name);
            convert_row::<K, V, C, NewK, NewV, NewC>(names, (key, value), sink, |key, value, output| {
                let (key, value) = convert.borrow_mut()(key, value);
                Ok(output.put(&key, &value)?)
            })
        };
        copy(self, StepRef { types, run })
    }
}

#[inline(never)]
fn copy<E: Env>(db: &Engine<E>, step: StepRef<'_>) -> Result<bool> {
    let StepTypes { from, to, .. } = step.types;
    check_definition(from)?;
    check_definition(to)?;
    let name = &from.name;
    if *name == to.name {
        return Err(Error::invalid_argument(format_args!("cannot copy map {name:?} to itself; choose a new name")));
    }
    if db.find_keyspace(name).is_none() {
        return Ok(false);
    }

    let steps = vec![step];
    let declaration =
        MapDeclaration { types: to, steps, indexes: None, removed_indexes: &[], resets_shape: false, is_copy: true };
    upgrade::copy(db, declaration)
}
