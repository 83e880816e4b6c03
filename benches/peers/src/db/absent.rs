//! Replaces the other engines in a build without them.

use super::system::{Settings, Subject};
use crate::Result;

/// Fails with an error that explains how to build them.
pub fn open(_settings: &Settings<'_>) -> Result<Box<dyn Subject>> {
    Err(super::HOW_TO_BUILD.into())
}
