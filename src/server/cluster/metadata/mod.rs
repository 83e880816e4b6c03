//! The users, functions and settings that hold for all nodes.

mod agreement;
pub(crate) mod lease;
pub(crate) mod shared;
pub(crate) mod users;
