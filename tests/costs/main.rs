//! Cost tests, which count events instead of measuring time. They are a separate binary because they install a counting
//! allocator.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

mod allocations;
mod cost_table;
mod scaling;
