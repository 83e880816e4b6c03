//! The commands on keys of any type and on whole databases, one family in a file.

pub(super) mod database;
pub(super) mod expire;
pub(super) mod keys;
pub(super) mod memory;
pub(super) mod scan;
pub(super) mod sort;
