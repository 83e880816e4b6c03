//! Scenarios for a standalone server, which are repeated with a fault at each disk operation in turn.
//!
//! Plain `cargo test` tries a sample of the operations. Set `AIDB_TEST_WHOLE` to try all of them.

mod full_disk;
mod key_rotation;
mod server;
