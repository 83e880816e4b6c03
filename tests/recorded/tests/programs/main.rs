//! Runs unmodified programs under `aidb_sim::record`, and compares the outcome with what their authors document.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "unmodified code is the subject")]

mod redb_store;
mod server;
mod sled_store;
mod sqlite;
mod stream;
mod tokio_service;

use aidb_sim::RecordError;

type Fallible<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Asserts that the check has failed on some state, and that the report contains `expected`.
#[track_caller]
fn assert_finds(result: Result<u64, RecordError>, expected: &str) {
    let error = result.expect_err("the bug was not found");
    assert!(error.state_dir().is_some() && error.to_string().contains(expected), "{error}");
    println!("{error}");
}

fn value(key: u32, bytes: usize) -> String {
    format!("{key:08}").repeat(bytes / 8)
}
