//! [`RunningEnv`]: the environment of whichever simulated process runs now.

use aidb::env::{Env, Mono, Wall};
use aidb::runtime::Platform;
use aidb_sim::host::{Fibers, disk, env};
use aidb_sim::{SimCondvar, SimDisk, SimJoin, SimRawMutex, SimRawRwLock};
use std::any::Any;
use std::io;
use std::time::Duration;

/// Has no state, like `StdEnv`, so that the server can name it anywhere.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunningEnv;

impl Platform for RunningEnv {
    type Runtime = Fibers;
}

impl Env for RunningEnv {
    type RawMutex = SimRawMutex;
    type RawRwLock = SimRawRwLock;
    type Condvar = SimCondvar;
    type Join = SimJoin;
    type Disk = SimDisk;

    fn disk(&self) -> &SimDisk {
        disk()
    }

    fn now(&self) -> Mono {
        env().now()
    }

    fn wall(&self) -> Wall {
        env().wall()
    }

    fn sleep(&self, duration: Duration) {
        env().sleep(duration);
    }

    fn rand_u64(&self) -> u64 {
        env().rand_u64()
    }

    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<SimJoin> {
        env().spawn(name, body)
    }

    fn yield_point(&self) {
        env().yield_point();
    }

    fn race_point(&self) {
        env().race_point();
    }

    fn buggify(&self, site: &'static str) -> bool {
        env().buggify(site)
    }

    fn limit(&self, name: &'static str, usual: u64) -> u64 {
        env().limit(name, usual)
    }

    fn reached(&self, mark: &'static str) {
        env().reached(mark);
    }

    fn observe(&self, event: &dyn Any) {
        env().observe(event);
    }

    fn planted(&self, name: &'static str) -> bool {
        env().planted(name)
    }
}
