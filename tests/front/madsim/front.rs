//! Runs the scenarios under random task orderings, in which a lost wakeup would leave a client waiting forever.
//!
//! madsim uses the seed to choose the next ready task and the latency of each message. A failure names its seed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

#[path = "../scenarios.rs"]
mod scenarios;
#[path = "../stage.rs"]
mod stage;

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use aikv::{Listener, Server};
use madsim::net::{TcpListener, TcpStream};
use madsim::runtime::Runtime;
use scenarios::Scenario;
use stage::{Network, config};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const SERVER: &str = "10.0.0.1:6379";
/// The number of seeds per scenario.
const SEEDS: u64 = 20;

#[derive(Clone, Copy)]
struct Madsim;

struct Socket(TcpListener);

/// Sends written bytes at once, like a socket; madsim waits for a flush.
struct Wire(TcpStream);

impl AsyncRead for Wire {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write(cx, buf))?;
        ready!(self.poll_flush(cx))?;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl Listener for Socket {
    type Stream = Wire;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    async fn accept(&self) -> io::Result<(Wire, SocketAddr)> {
        let (stream, peer) = self.0.accept().await?;
        Ok((Wire(stream), peer))
    }
}

impl Network for Madsim {
    type Listener = Socket;
    type Stream = Wire;
    const PUSHES_BACK: bool = false;
    const CANNOT_SHOW: &'static [&'static str] = &["srv_outbox_unbounded"];

    async fn bind(self) -> io::Result<Socket> {
        TcpListener::bind(SERVER).await.map(Socket)
    }

    async fn connect(self) -> io::Result<Wire> {
        TcpStream::connect(SERVER).await.map(Wire)
    }
}

/// Runs a scenario and returns its event trace, or the failure.
fn play(scenario: &Scenario<Madsim>, seed: u64) -> Result<String, String> {
    let mut runtime = Runtime::with_seed_and_config(seed, madsim::Config::default());
    // The sync thread is a real thread that stays alive waiting for work.
    runtime.set_allow_system_thread(true);
    runtime.set_time_limit(Duration::from_secs(600));
    let server = runtime.create_node().name("server").ip([10, 0, 0, 1].into()).build();
    let clients = runtime.create_node().name("clients").ip([10, 0, 0, 2].into()).build();
    let play = scenario.play;
    let played = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async move {
            let serving = server.spawn(async {
                let listener = Madsim.bind().await.expect("a free port");
                let server = Server::start_on(config(), vec![listener]).expect("the server starts");
                server.stopped().await;
            });
            // A scenario's clients share one trace, so they must stay on one thread.
            let playing = clients.spawn(async move { madsim::task::spawn_local(scenarios::play(Madsim, play)).await });
            let transcript = playing.await.expect("the client task failed").expect("the scenario failed");
            serving.await.expect("the server ends");
            transcript
        })
    }));
    played.map_err(|_| format!("{} failed with seed {seed}: see above", scenario.name))
}

#[test]
fn every_scenario_holds_and_replays() {
    scenarios::hold(play, SEEDS);
}

#[test]
fn planted_bugs_are_found() {
    scenarios::find_planted(play, SEEDS);
}
