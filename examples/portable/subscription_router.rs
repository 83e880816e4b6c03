//! Builds `../subscription_router.rs` on Linux and a placeholder elsewhere, because Cargo cannot limit an example to one platform.

#[cfg(target_os = "linux")]
#[path = "../subscription_router.rs"]
mod example;
#[cfg(target_os = "linux")]
use example::main;

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the replicated map requires Linux")
}
