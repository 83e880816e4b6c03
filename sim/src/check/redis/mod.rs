//! An independent model of the Redis data commands, which `check/server` uses to verify complete servers.

mod bitfield;
mod bits;
mod geo;
pub mod hash;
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
