//! Tells a map of `String` or `Vec<u8>` values from a map of newtypes around them.
//!
//! [`Plain`] stores the former verbatim, and the latter in the key encoding, with escapes and a terminator. Both have
//! the same format ID, so the catalog has a second record for them: (name, "layout") -> (keyspace ID, is terminated).
//! Release 0.3.0 neither reads nor writes this record, so for its maps the values are the only evidence.
//!
//! **Invariant:** a map opens with every type that stored values in it, and with no type that would misread a recorded
//! layout. **Checked by** `a_newtype_and_its_inner_type_do_not_share_a_map` and `maps_without_a_layout_stay_readable`.

use super::format::decode_exact;
use super::{Codec, Plain, Verified};
use crate::base::{Error, Result};
use crate::lsm::Readable;
use std::any::{TypeId, type_name};

/// How a value type with an ambiguous format ID is stored.
pub(super) struct ValueLayout {
    pub(super) is_terminated: bool,
    decodes: fn(&[u8]) -> bool,
}

impl ValueLayout {
    /// Returns `None` if the format ID leaves no doubt.
    pub(super) fn of<V, C: Codec<V>>() -> Option<ValueLayout> {
        let is_plain = [TypeId::of::<Plain>(), TypeId::of::<Verified<Plain>>()].contains(&TypeId::of::<C>());
        let is_ambiguous = is_plain && matches!(&*C::format_id(), "plain string" | "plain bytes");
        let is_terminated = ![type_name::<String>(), type_name::<Vec<u8>>()].contains(&type_name::<V>());
        is_ambiguous.then_some(ValueLayout { is_terminated, decodes: |value| C::decode(value).is_ok() })
    }

    /// Fails if the map has the other layout. Returns true if this one should be recorded.
    pub(super) fn check(&self, name: &str, recorded: Option<bool>, map: &impl Readable) -> Result<bool> {
        match recorded {
            Some(is_terminated) if is_terminated == self.is_terminated => return Ok(false),
            // Release 0.3.0 may have mixed both layouts, and a newtype can override `Key::decode_plain`.
            Some(_) if any_value(map, &|value| !is_terminated(value) && (self.decodes)(value))? => return Ok(false),
            Some(_) => {}
            None if matches!(any_value(map, &|_| true), Ok(false)) => return Ok(true),
            // Any value could be a verbatim one that happens to end in a zero byte.
            None if !self.is_terminated => return Ok(false),
            None => match any_value(map, &|value| is_terminated(value) || (self.decodes)(value)) {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                // One corrupt value must not lock the application out of the others.
                Err(_) => return Ok(false),
            },
        }

        let [bare, newtype] = ["`String` or `Vec<u8>`", "newtype"];
        let (stored, wanted) = if self.is_terminated { (bare, newtype) } else { (newtype, bare) };
        let what = format!(
            "map {name:?} has {stored} values, but was opened with {wanted} values, which are encoded differently; \
             use the original type, or copy the entries to a map with a new name"
        );
        Err(Error::invalid_argument(what))
    }
}

fn is_terminated(value: &[u8]) -> bool {
    decode_exact::<Vec<u8>>(value).is_some()
}

fn any_value(map: &impl Readable, predicate: &dyn Fn(&[u8]) -> bool) -> Result<bool> {
    for entry in map.iter().without_caching() {
        if predicate(&entry?.value) {
            return Ok(true);
        }
    }
    Ok(false)
}
