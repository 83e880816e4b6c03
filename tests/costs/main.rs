//! Costs as counts of events. This is a program of its own, because its allocator counts.
#![allow(clippy::disallowed_methods, reason = "tests of the real world")]

mod allocations;
#[cfg(feature = "json")]
mod cost_table;
mod scaling;
