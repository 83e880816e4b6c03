//! Service tests: ordinary tokio code on turmoil's hosts, with this crate's disks, threads and fault plan.
//!
//! This file is the public API. [`Sim`] only records requests in the run's [`state`], and the [`driver`] acts on them
//! between two turmoil steps. [`faults`] places the random faults, [`supervisor`] restarts hosts, [`network`] decides
//! when messages arrive, [`idle`] skips idle time, and [`logs`] captures `tracing` events.

mod driver;
mod faults;
mod freeze;
mod idle;
mod logs;
pub mod net;
mod network;
mod probes;
mod programs;
pub mod signal;
pub(super) mod state;
mod supervisor;
pub mod turmoil;

pub(crate) use faults::accepted_bytes;
pub(crate) use state::{allows_panics, is_client};
#[cfg(feature = "axum")]
pub(crate) use {net::endpoints::Owner, state::check_name};

use crate::report::page;
use crate::{FaultConfig, Loss, Test, WorldConfig, host, roll};
use aidb_env::Env;
use state::{Phase, Program, RestartPolicy, Status, with_state};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The result of a simulated host or client.
pub type SimResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

impl Test {
    /// Tests tokio services under crashes, disk faults and network faults.
    ///
    /// `setup` adds the hosts and clients. It is called again for every run, so create any shared state inside it. The
    /// clients start once the hosts are up, and a run passes when every client has returned `Ok`. Random faults stop
    /// when the clients call [`Sim::settle`].
    ///
    /// # Limits
    /// - Each host polls its tasks on one thread, in the order in which they became ready. Races between two `.await`s
    ///   are not explored, and neither is the order of two tasks that were spawned or woken together.
    /// - Statics are shared by all hosts, and survive crashes.
    /// - A hermetic test does not skip idle time if you or a dependency use `turmoil` instead of `aidb_sim::turmoil`.
    /// - A `Sleep` that is shared between hosts, or with a thread other than a blocking job, may fire late.
    /// - A [`spawn_blocking`](crate::spawn_blocking) job cannot wait on a std channel, or hold a std lock across a
    ///   storage call.
    /// - TCP data is never corrupted, UDP is not duplicated, and tokio's clocks do not drift.
    /// - A writer blocks after 4 MiB or 4,096 unread writes, and in the second case it may miss its peer's crash.
    /// - Each refused connection leaks one of about 16,000 ports, and plain sockets do not resolve `localhost`.
    ///
    /// # Panics
    /// Panics with a shrunk, replayable report if any task panics, or if a client fails or does not finish. Also panics
    /// if no host ever uses its simulated disk.
    ///
    /// # Example
    /// ```
    /// use aidb::{DB, MapDef};
    /// use aidb_sim::net::{TcpListener, TcpStream};
    /// use tokio::io::{AsyncReadExt, AsyncWriteExt};
    ///
    /// const COUNTERS: MapDef<String, u8> = MapDef::new("counters");
    ///
    /// async fn next_ticket() -> std::io::Result<u8> {
    ///     TcpStream::connect("tickets:80").await?.read_u8().await
    /// }
    ///
    /// aidb_sim::test(0..5).services(|sim| {
    ///     sim.host("tickets", |env| async move {
    ///         let db = DB::builder("/data").open_async_in(env).await?;
    ///         let counters = db.map(COUNTERS).await?;
    ///         let listener = TcpListener::bind("0.0.0.0:80").await?;
    ///         loop {
    ///             let (mut stream, _) = listener.accept().await?;
    ///             let ticket = counters.get("last").await?.unwrap_or(0) + 1;
    ///             counters.put("last", &ticket).await?;
    ///             stream.write_u8(ticket).await?;
    ///         }
    ///     });
    ///     sim.client("customer", async move {
    ///         let first = next_ticket().await.unwrap_or(0);
    ///         sim.settle().await;
    ///         assert!(next_ticket().await? > first, "a ticket was issued twice");
    ///         Ok(())
    ///     });
    /// });
    /// ```
    #[track_caller]
    pub fn services(self, setup: impl Fn(Sim)) {
        self.run_services(&|sim, _| setup(sim));
    }

    #[track_caller]
    pub(crate) fn run_services(mut self, setup: &dyn Fn(Sim, &WorldConfig)) {
        self.default_faults = FaultConfig::survivable_by_services;
        self.is_service_test = true;
        let _logs = logs::capture(self.is_hermetic());
        self.search(&|config| driver::run(config, self.isolation, || setup(Sim(()), config)), page::nodes::VIEW);
    }
}

/// A handle to the running service test; see [`Test::services`]. It is `Copy`, so any task can capture it.
///
/// Add hosts and clients and change settings in the setup closure. Inject faults from a client or host. A method panics
/// if it is called at the wrong time or with an unknown name.
#[derive(Clone, Copy, Debug)]
pub struct Sim(());

impl Sim {
    /// Adds a machine with its own disk and tokio runtime, which others reach as `name`.
    ///
    /// `main` runs as if under a supervisor. It is restarted after a crash, after it returns an error, and shortly
    /// after an I/O error, because a store whose sync has failed refuses writes until it is reopened. If it returns
    /// `Ok`, the process exits and is not restarted. See also [`health_check`](Self::health_check).
    ///
    /// A host counts as up when it first waits for something other than its store, normally for a connection.
    /// A test can have 250 hosts and clients in total.
    pub fn host<F>(self, name: &str, main: impl Fn(Env) -> F + 'static)
    where
        F: Future<Output = SimResult> + 'static,
    {
        let program = Program::Host(Rc::new(move |env| Box::pin(main(env))));
        with_state(|state| state.add(name, program));
    }

    /// Stops the supervisor from restarting `host` after an I/O error, which a real one cannot see. A service that
    /// neither exits nor reopens its store then stays stuck, as it would in production.
    pub fn restart_only_on_exit(self, host: &str) {
        with_state(|state| state.host_in_setup(host).policy = RestartPolicy::Never);
    }

    /// Restarts `host` when `check` fails, instead of after an I/O error.
    ///
    /// The check runs on the host, `period` after it is up and after each previous check. It fails if it returns false
    /// or takes longer than `period`, which must not be zero. [`settle`](Self::settle) waits for a check to pass.
    pub fn health_check<F>(self, host: &str, period: Duration, check: impl Fn() -> F + 'static)
    where
        F: Future<Output = bool> + 'static,
    {
        assert!(!period.is_zero(), "the period of a health check must not be zero");
        let policy = RestartPolicy::HealthCheck(period, Rc::new(move || Box::pin(check())));
        with_state(|state| state.host_in_setup(host).policy = policy);
    }

    /// Treats a panic on `host` as production does, instead of failing the test.
    ///
    /// A panic in a spawned task or in [`spawn_blocking`](crate::spawn_blocking) ends only that task, and one in `main`
    /// restarts the host. This includes failed assertions, so keep the test's checks in its clients. With
    /// `--cfg tokio_unstable`, turmoil still fails the test if a spawned task panics.
    pub fn allow_panics(self, host: &str) {
        with_state(|state| state.host_in_setup(host).allows_panics = true);
    }

    /// Returns the configuration of a `Replicated` node on the calling host, in a cluster that consists of `hosts`.
    ///
    /// Pass it to `Replicated::open_async_in`. The nodes need no secret, and suffer the same faults as their hosts.
    #[cfg(all(feature = "replicated-map", target_os = "linux"))]
    pub fn cluster(self, hosts: impl IntoIterator<Item: AsRef<str>>) -> aidb::replicated::Cluster {
        use crate::runtime::net::address_of;

        let own = with_state(|state| state.current_node());
        let own = own.expect("call `sim.cluster` inside the closure of `sim.host`");
        let nodes: Vec<u8> = hosts.into_iter().map(|host| with_state(|state| state.find_host(host.as_ref()))).collect();
        assert!(nodes.contains(&own), "only one of the listed hosts can call `sim.cluster`");
        aidb::replicated::Cluster::new(address_of(own), nodes.into_iter().map(address_of))
    }

    /// Adds a client, which suffers network faults but never crashes. If it returns an error, the test fails.
    pub fn client(self, name: &str, main: impl Future<Output = SimResult> + 'static) {
        with_state(|state| state.add(name, Program::Client(Box::pin(main))));
    }

    /// Sets the length of a simulation step, in whole milliseconds. The default is 5 ms.
    ///
    /// Tasks receive messages and storage results in steps, so a service with very short timeouts needs a shorter one.
    /// Timers also fire within a step. A longer step speeds up tests whose tasks poll.
    pub fn set_tick(self, tick: Duration) {
        let is_valid = !tick.is_zero() && tick.subsec_nanos().is_multiple_of(1_000_000);
        assert!(is_valid, "the tick must be a positive number of whole milliseconds, not {tick:?}");
        with_state(|state| state.in_setup().tick = tick);
    }

    /// Sets the simulated time within which the clients must finish once the faults stop. The default is a minute.
    ///
    /// So that a stuck test ends, the faults also stop if the workload exceeds this timeout by 30 seconds. A hermetic
    /// test does not count idle time and long faults, for up to two hours.
    pub fn set_timeout(self, timeout: Duration) {
        with_state(|state| state.in_setup().timeout = timeout);
    }

    /// Returns a number in `range`, which must not be empty, determined by the seed.
    pub fn random(self, range: Range<u64>) -> u64 {
        assert!(!range.is_empty(), "cannot pick a random number from the empty range {range:?}");
        with_state(|state| {
            // Each node has its own sequence, so that removing a fault does not reshuffle the workload.
            let node = state.current_node().unwrap_or(0);
            let calls = state.random_calls.entry(node).or_default();
            *calls += 1;
            range.start + roll(state.seed, "random", *calls << 8 | u64::from(node)) % (range.end - range.start)
        })
    }

    /// Stops injecting faults, so that the calling client can verify the final state.
    ///
    /// This waits until every client has called it or finished, then repairs the network and disks, and returns once
    /// all hosts are up. Some seeds cut the power one last time on the way, so open new connections afterwards.
    pub async fn settle(self) {
        with_state(|state| state.current_client().status = Status::Settling);
        state::wait_until(|state| state.phase == Phase::Settled).await;
    }

    /// Kills the process on `host`, and waits until it is up again. Unsynced writes survive in the page cache.
    ///
    /// A host can call this on itself to crash at an exact line.
    pub async fn crash(self, host: &str) {
        restart(host, None).await;
    }

    /// Like [`crash`](Self::crash), but all unsynced writes are lost, and connections are left half-open.
    pub async fn power_loss(self, host: &str) {
        restart(host, Some(Loss::ALL)).await;
    }

    /// Sends `SIGTERM` to `host`, and waits until it is up again; see [`signal`](crate::signal).
    ///
    /// The process is killed after 30 seconds, or at once if it has no handler. It restarts even if it returns `Ok`.
    pub async fn terminate(self, host: &str) {
        let node = with_state(|state| state.find_host(host));
        with_state(|state| supervisor::terminate(state, node));
        state::wait_until(move |state| state.node(node).kill_at_ns.is_none() && state.node(node).status.is_ready())
            .await;
    }

    /// Freezes the tasks, threads, storage calls and traffic of `host` for `duration`, but not its clocks.
    ///
    /// Spawned tasks stop after the next step.
    ///
    /// # Panics
    /// Panics unless the test is hermetic, because there is no other way to stop the timers of spawned tasks.
    pub fn pause(self, host: &str, duration: Duration) {
        with_state(|state| assert!(state.wants_hermetic, "`sim.pause` cannot stop spawned tasks without `hermetic()`"));
        let node = with_state(|state| state.find_host(host));
        with_state(|state| supervisor::pause(node, state.node(node), duration));
    }

    /// Resets the TCP connections of a host or client, at both ends. This does not affect turmoil's own socket types.
    pub fn reset_connections(self, name: &str) {
        let node = with_state(|state| state.find(name));
        with_state(|state| network::reset_connections(state, node));
    }

    /// Cuts the link between two hosts or clients for `duration`. TCP traffic resumes afterwards, and UDP is dropped.
    pub fn partition(self, a: &str, b: &str, duration: Duration) {
        with_state(|state| {
            let (from, to) = (state.find(a), state.find(b));
            for link in [(from, to), (to, from)] {
                state.partitions.insert(link, state::after(duration));
            }
            host::world().tcp.borrow_mut().partition(from, to, state::after(duration));
            state::log(from, || format!("is partitioned from {b} for {duration:?}"));
        });
    }

    /// Simulates a full disk on `host` for `duration`.
    pub fn fill_disk(self, host: &str, duration: Duration) {
        let node = with_state(|state| state.find_host(host));
        host::world().machines.borrow_mut().get(node).disk_full_until_ns = state::after(duration);
        state::log(node, || format!("has a full disk for {duration:?}"));
    }

    /// Makes the next sync on `host` fail with an I/O error.
    pub fn fail_next_sync(self, host: &str) {
        let node = with_state(|state| state.find_host(host));
        host::world().machines.borrow_mut().get(node).fails_next_sync = true;
        state::log(node, || "will fail its next sync".to_owned());
    }
}

async fn restart(host: &str, loss: Option<Loss>) {
    let node = with_state(|state| state.find_host(host));
    with_state(|state| state.crashes.push((node, loss)));
    state::wait_until(move |state| state.crashes.is_empty() && state.node(node).status.is_ready()).await;
}
