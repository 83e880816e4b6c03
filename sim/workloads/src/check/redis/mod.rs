//! An independent model of the Redis data commands, which `check/server` uses to verify complete servers.

mod bitfield;
mod bits;
pub(crate) mod bloom;
mod geo;
pub mod hash;
pub(crate) mod json;
pub(crate) mod json_tree;
mod keys;
mod list;
pub mod model;
pub mod reply;
mod set;
pub mod sketch;
pub mod stream;
mod string;
mod zset;
mod zset_algebra;
