//! Tests the record log's S3 archive against real servers.
//!
//! [`server`] is an in-process S3 server backed by a directory, and [`proxy`] injects faults in front of a server.
//! [`target`] selects that server or the one in `AIDB_S3_ENDPOINT`, which `moto.sh` uses. `tests/storage.rs` tests the
//! storage alone, `tests/objects.rs` archived segments, and `tests/store.rs` the whole log. `tests/secrets.rs` searches
//! all output for credentials, `tests/tool.rs` tests the CLI and the example, and `src/bin/soak` is a soak test that
//! kills the writer.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

pub mod proxy;
pub mod server;
pub mod target;
