//! Builds `../replicated_typed.rs` on Linux and a placeholder elsewhere, because Cargo cannot limit a benchmark to one
//! platform.
#![allow(clippy::disallowed_macros, reason = "the allocator tells real threads apart")]

#[cfg(target_os = "linux")]
#[path = "../replicated_typed.rs"]
mod example;
#[cfg(target_os = "linux")]
use example::main;

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the replicated map requires Linux")
}
