//! The table of commands, and requests that are parsed against it.

pub(crate) mod names;
pub(crate) mod request;
