//! Data import and export.
//!
//! | module | content |
//! |---|---|
//! | [`dump`] | exports and imports values and whole databases |
//! | [`replica`] | loads a master's snapshot and applies its stream |
//! | [`append_only`] | loads, starts and rewrites the command log for in-memory databases |
//! | [`replay`] | replays a command log |
//! | `noop_copy` | detects logged `COPY` commands that had no effect |

pub mod append_only;
pub mod dump;
mod noop_copy;
pub(super) mod replay;
pub mod replica;
