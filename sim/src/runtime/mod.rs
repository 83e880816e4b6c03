//! The simulated world: fibers and their scheduler, clocks, disks, the network and the object store.
//!
//! Start with [`harness`], which runs a world, and [`world`], which owns all of its state. The code under test reaches
//! that state through [`env`](mod@env).

pub(crate) mod archive;
pub(crate) mod call_sites;
pub(crate) mod config;
pub mod disk;
pub mod env;
pub mod exemptions;
pub(crate) mod fiber;
pub(crate) mod harness;
pub(crate) mod hooks;
pub mod host;
pub mod knobs;
pub mod net;
pub mod nodes;
pub(crate) mod probes;
mod sanitizer;
pub mod scheduler;
pub mod survey;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod watchdog;
pub mod world;
