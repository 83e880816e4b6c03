//! A model of the data commands that shares no code with the product. `check/server` puts it behind whole servers.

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
