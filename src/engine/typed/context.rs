//! [`MapContext`]: what every handle, view, iterator and watch of a map needs to encode and decode its values.

use super::{EncodeValue, encode_value};
use crate::base::{Error, Result};
use std::fmt;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct MapContext {
    /// Shared by all handles of the map, so that its count tells whether the map is in use.
    pub(super) name: Arc<str>,
    pub(super) removed_fields: &'static [&'static str],
    /// Why no value may be written, which is that the catalog lacks the schema.
    pub(super) write_error: Option<Error>,
}

// An error's source is never changed.
impl std::panic::UnwindSafe for MapContext {}
impl std::panic::RefUnwindSafe for MapContext {}

impl MapContext {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Encodes a value that is about to be written.
    #[inline]
    pub(crate) fn encode<V, C>(&self, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<Vec<u8>> {
        match &self.write_error {
            Some(error) => Err(error.clone()),
            None => encode_value(&self.name, value),
        }
    }
}

impl fmt::Debug for MapContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}
