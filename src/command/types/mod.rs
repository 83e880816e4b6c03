//! The types of values, each in a folder with its format and its commands.

pub(super) mod bit;
pub(super) mod geo;
pub(super) mod hash;
pub mod hyperloglog;
pub(super) mod lcs;
pub mod list;
mod member;
pub mod member_table;
mod packed;
pub(super) mod set;
pub mod stream;
pub mod string;
pub mod zset;
