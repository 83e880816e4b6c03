//! The simulated world: fibers and their scheduler, clocks, disks, the network and the object store.
//!
//! Start with [`harness`], which runs a world, and [`world`], which owns all of its state. The code under test reaches
//! that state through [`env`](mod@env).

pub(crate) mod archive;
pub(crate) mod call_sites;
pub(crate) mod config;
pub(crate) mod disk;
pub(crate) mod env;
pub(crate) mod exemptions;
pub(crate) mod fiber;
pub(crate) mod harness;
pub mod host;
pub(crate) mod knobs;
pub(crate) mod net;
pub(crate) mod nodes;
pub(crate) mod probes;
mod sanitizer;
pub(crate) mod scheduler;
pub(crate) mod server_program;
pub(crate) mod survey;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod watchdog;
pub(crate) mod world;
