//! Runs client sessions on a simulated network with delays, resets, and peers that go silent or stop reading.
//!
//! `turmoil` runs the real server on simulated sockets and time, on one thread and from one seed. The same scenarios
//! run in `madsim/`, which randomizes task order. A failure reports its seed, which you can pass to `play` to reproduce
//! it.
#![cfg(test)]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

mod scenarios;
mod stage;
#[path = "../../src/engine/base/test_scale.rs"]
#[allow(dead_code, unreachable_pub, reason = "the simulator exports all of this shared file")]
mod test_scale;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use aikv::{Listener, Server};
use scenarios::Scenario;
use stage::{Network, config};
use turmoil::net::{TcpListener, TcpStream};

const PORT: u16 = 6379;
/// The number of unread writes after which the next one blocks.
const UNREAD_MAX: usize = 4;
/// The number of seeds per scenario.
const SEEDS: u64 = 8;
/// The number of seeds within which a planted bug must appear.
const SEEDS_PLANTED: u64 = 20;

#[derive(Clone, Copy)]
struct Turmoil;

struct Socket(TcpListener);

impl Listener for Socket {
    type Stream = TcpStream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        self.0.accept().await
    }
}

impl Network for Turmoil {
    type Listener = Socket;
    type Stream = TcpStream;
    const PUSHES_BACK: bool = true;

    async fn bind(self) -> io::Result<Socket> {
        TcpListener::bind(("0.0.0.0", PORT)).await.map(Socket)
    }

    async fn connect(self) -> io::Result<TcpStream> {
        TcpStream::connect(("server", PORT)).await
    }
}

/// Runs a scenario and returns its event trace, or the failure.
fn play(scenario: &Scenario<Turmoil>, seed: u64) -> Result<String, String> {
    let mut simulation = turmoil::Builder::new()
        .rng_seed(seed)
        .tcp_capacity(UNREAD_MAX)
        .max_message_latency(Duration::from_millis(20))
        .simulation_duration(Duration::from_secs(600))
        .build();

    simulation.host("server", || async {
        let server = Server::start_on(config(), vec![Turmoil.bind().await?])?;
        server.stopped().await;
        Ok(())
    });
    let transcript = Rc::new(RefCell::new(String::new()));
    let shared_transcript = transcript.clone();
    let play = scenario.play;
    simulation.client("clients", async move {
        *shared_transcript.borrow_mut() = scenarios::play(Turmoil, play).await;
        Ok(())
    });
    simulation.run().map_err(|error| format!("{} failed with seed {seed}: {error}", scenario.name))?;
    Ok(transcript.take())
}

#[test]
fn every_scenario_holds_and_replays() {
    scenarios::hold(play, test_scale::scaled(2, SEEDS));
}

#[test]
#[ignore = "long: run with --ignored"]
fn planted_session_bugs_are_found() {
    scenarios::find_planted(play, SEEDS_PLANTED);
}
