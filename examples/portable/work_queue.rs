//! Builds `../work_queue.rs` on Linux and a placeholder elsewhere, because Cargo cannot limit an example to one platform.

#[cfg(target_os = "linux")]
#[path = "../work_queue.rs"]
mod example;
#[cfg(target_os = "linux")]
use example::main;

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the replicated map requires Linux")
}
