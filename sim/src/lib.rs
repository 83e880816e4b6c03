//! Deterministic simulation of AiDb: one seed determines every thread switch, crash and disk fault.
//!
//! A simulated *world* runs on one OS thread, and each thread in the program under test is a stackful fiber. At every
//! [`Env`](aidb::env::Env) operation, the scheduler may switch fibers, fail the operation or crash the process. Time is
//! simulated too. The same [`WorldConfig`] always produces the same events, which you can verify by comparing
//! [`Outcome::hash`].
//!
//! To test your own program, start with [`test`](test()). A test takes about ten lines, and each failure comes with a
//! replay command and an HTML timeline.
//!
//! | to | see |
//! |---|---|
//! | test a tokio service under crashes, disk faults and partitions | `Test::services` (feature `turmoil`) |
//! | test code that uses `std::time`, `HashMap`, UUIDs or `select!` | `Test::hermetic` (feature `hermetic`) |
//! | test a program under crashes and disk faults | [`test`](test()) |
//! | cut the power under unmodified code, such as SQLite or a binary | `record` (feature `record`) |
//! | test a program on several nodes, under partitions too | [`Test::nodes`] |
//! | generate and shrink the workload, also under `cargo fuzz` | [`Test::input`], [`fuzz`] |
//! | check replies against a sequential model | [`history`] |
//! | view a run in a browser | [`page`](page()) |
//! | run a program in a world, restart it after crashes | [`run`], [`Harness`] |
//! | choose schedule and faults, store them, replay them | [`WorldConfig`], [`Schedule`], [`FaultPlan`], [`FaultConfig`] |
//! | learn the guarantees of disk and archive | [`SimDisk`], [`SimArchive`] |
//! | explore every run of a small program | [`Explorer`] |
//! | write a scenario by hand, with a fault at each step | [`story`] |
//!
//! # Example
//! This program appends numbers to a file, syncing after each one. The test crashes it at random points and checks that
//! no acknowledged number is lost. The `acknowledged` counter is owned by the test body, so it survives the crashes.
//!
//! ```
//! use aidb::env::{Env, OpenMode, SyncKind, read_file};
//! use aidb_sim::{Exit, FaultConfig, Rate, WorldConfig, run};
//! use std::{cell::Cell, path::Path, rc::Rc};
//!
//! fn append(env: &Env, acknowledged: &Cell<u64>) -> std::io::Result<()> {
//!     let path = Path::new("/db/log");
//!     env.disk().create_dir_all(Path::new("/db"))?;
//!     let file = match env.disk().open(path, OpenMode::ReadWrite) {
//!         Ok(file) => file,
//!         Err(_) => {
//!             let file = env.disk().open(path, OpenMode::CreateNew)?;
//!             env.disk().sync_dir(Path::new("/db"))?;
//!             file
//!         }
//!     };
//!     for number in file.len()?..50 {
//!         file.write_at(&[number as u8], number)?;
//!         file.sync(SyncKind::Data)?;
//!         acknowledged.set(number + 1);
//!     }
//!     Ok(())
//! }
//!
//! for seed in 0..100 {
//!     let faults = FaultConfig { crash: Rate::one_in(30), crashes_max: 3, crash_power_percent: 100, ..Default::default() };
//!     let outcome = run(&WorldConfig { faults, ..WorldConfig::calm(seed) }, |harness| {
//!         let acknowledged = Rc::new(Cell::new(0));
//!         loop {
//!             let acked = Rc::clone(&acknowledged);
//!             let exit = harness.run_process(move |env| append(&env, &acked).expect("no I/O errors are injected"));
//!             let bytes = read_file(harness.env().disk(), Path::new("/db/log")).unwrap_or_default();
//!             assert!(bytes.len() as u64 >= acknowledged.get(), "an acknowledged number is lost");
//!             if !matches!(exit, Exit::Crashed { .. }) {
//!                 break;
//!             }
//!         }
//!     });
//!     assert_eq!(outcome.violation, None, "seed {seed}");
//! }
//! ```
//!
//! # Rules for programs in a world
//! Because fibers share one OS thread, do not rely on thread-local storage, another library's locks or OS threads
//! across an `Env` operation. Destructors must not block: while a killed fiber unwinds, every operation returns
//! immediately, with an error where possible.
//!
//! Sources: FoundationDB's simulation (faults per run, `buggify`), TigerBeetle's VOPR (a faulty disk model), Burckhardt
//! et al., "A Randomized Scheduler with Probabilistic Guarantees of Finding Bugs" (priorities).
#![cfg_attr(
    not(all(feature = "hermetic", feature = "record", feature = "replicated-map", target_os = "linux")),
    allow(dead_code, reason = "the optional features use more of a world")
)]
#![allow(clippy::disallowed_macros, reason = "thread-locals below the fibers: the current world, the pool of stacks")]

// README.md describes the layers. Only AiDb's own workloads may use the hidden items.
mod api;
#[doc(hidden)]
pub mod base;
#[doc(hidden)]
pub mod enumeration;
mod fault;
#[doc(hidden)]
pub mod report;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod shrinker;
#[cfg(test)]
mod tests;

pub use api::history;
#[cfg(feature = "axum")]
pub use api::http;
#[cfg(feature = "record")]
pub use api::record::{AckLog, FileSystem, RecordError, RecordedTest, record};
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub use api::replicated_map::{map, map_with};
#[cfg(feature = "turmoil")]
pub use api::services::{Sim, SimResult, net, signal, turmoil};
pub use api::story;
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
#[doc(hidden)]
pub use api::test::run_until_done;
pub use api::test::{InputTest, NodesTest, SimNode, Test, fuzz, test};
#[cfg(feature = "turmoil")]
pub use api::{fs, jobs::block_on, jobs::spawn_blocking};
pub use base::chooser::{Chooser, ChooserConfig, Draw, Explorer, Stream, roll};
pub use base::test_scale;
pub use base::trace::{Event, TraceEvent};
pub use fault::{At, Cut, Fault, FaultConfig, FaultEvent, FaultPlan, Loss, LossMode, Rate};
pub use report::page::page;
pub use runtime::archive::SimArchive;
pub use runtime::config::{Damage, Outcome, REPLAY, Schedule, Switch, Violation, WorldConfig};
pub use runtime::disk::{FileContent, SimDisk};
pub use runtime::env::Simulated;
pub use runtime::harness::{Exit, Harness, run};
#[doc(hidden)]
pub use runtime::host;
pub use runtime::net::{Message, SimNet};
