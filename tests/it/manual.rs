//! Follows the manual's "Deploy a cluster" page verbatim. The resulting cluster must lose no acknowledged write when a
//! machine dies or is partitioned, or while its secret is rotated. A machine that is cut off from only the leader must
//! still serve its clients.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::thread::sleep;
use std::time::{Duration, Instant};

use redis::Connection;

use crate::machines::{Machine, Network, TIMEOUT};

const DEPLOYING: &str = include_str!("../../docs/cluster/deploying.md");
/// The page that the deployment guide refers to for two of its steps.
const SERVICE: &str = include_str!("../../docs/server/install.md");
const PASSWORD: &str = "PASSWORD";
/// How long the application waits for an answer before it tries the next machine.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// Returns the page's inline command that begins with `start`.
#[track_caller]
fn command(start: &str) -> &'static str {
    let mut spans = DEPLOYING.split('`').skip(1).step_by(2);
    spans.find(|span| span.starts_with(start)).unwrap_or_else(|| panic!("the manual has no command `{start}..`"))
}

/// Returns the code block that follows `intro` on a page.
#[track_caller]
fn block(page: &str, intro: &str) -> String {
    let (_, behind) = page.split_once(intro).unwrap_or_else(|| panic!("the manual does not say {intro:?}"));
    let (_, behind) = behind.split_once("```").expect("a block follows");
    let lines = behind.split_once("```").expect("it ends").0.lines().skip(1);
    lines.map(|line| format!("{}\n", line.trim_start())).collect()
}

/// Follows the steps of the manual up to the running service.
fn found(machines: &mut [Machine; 3]) {
    let secret = "/etc/aikv/secret";
    for machine in machines.iter() {
        machine.run(&block(SERVICE, "Create the user"));
    }

    machines[0].run(command("head "));
    let line = std::fs::read(machines[0].file(secret)).expect("a secret");
    for machine in machines.iter_mut() {
        std::fs::write(machine.file(secret), &line).expect("copied");
        machine.run(command("chown "));
        let settings = block(DEPLOYING, "Write `/etc/aikv/aikv.toml`").replace("10.0.0.1", &machine.address);
        std::fs::write(machine.file("/etc/aikv/aikv.toml"), settings).expect("written");
        machine.start(&unit());
    }
}

fn unit() -> String {
    block(SERVICE, "Write `/etc/systemd/system/aikv.service`")
}

/// Waits until the manual's status command reports a complete cluster on every machine.
#[track_caller]
fn until_whole(machines: &[Machine]) {
    let began = Instant::now();
    for machine in machines {
        loop {
            let info = machine.run(command("redis-cli -p 26379"));
            if ["cluster_state:ok", "aidb_cluster_nodes_connected:3"].iter().all(|line| info.contains(line)) {
                break;
            }
            assert!(began.elapsed() < TIMEOUT, "{} says {info}", machine.name);
            sleep(Duration::from_millis(50));
        }
    }
}

/// Returns the index of the leader.
fn leader(machines: &[Machine]) -> usize {
    let ask = format!("redis-cli -p 26379 -a {PASSWORD} SENTINEL get-master-addr-by-name mymaster");
    let response = machines[0].run(&ask);
    let leads = |machine: &Machine| response.lines().any(|line| line == machine.name || line == machine.address);
    machines.iter().position(leads).unwrap_or_else(|| panic!("no leader: {response}"))
}

/// An application that treats the addresses as a single Redis server, and tracks acknowledged writes.
struct Application {
    addresses: Vec<String>,
    connection: Option<Connection>,
    tried: u64,
    acknowledged: Vec<u64>,
}

impl Application {
    /// Creates an application whose keys are the numbers after `tried`.
    fn new(machines: &[Machine], tried: u64) -> Application {
        let addresses = machines.iter().map(|machine| machine.address.clone()).collect();
        Application { addresses, connection: None, tried, acknowledged: Vec::new() }
    }

    fn connection(&mut self) -> redis::RedisResult<&mut Connection> {
        if self.connection.is_none() {
            self.addresses.rotate_left(1);
            let client = redis::Client::open(format!("redis://:{PASSWORD}@{}", self.addresses[0]))?;
            let connection = client.get_connection_with_timeout(ANSWER_TIME)?;
            connection.set_read_timeout(Some(ANSWER_TIME))?;
            self.connection = Some(connection);
        }
        Ok(self.connection.as_mut().expect("it is there"))
    }

    /// Writes until `count` more writes are acknowledged.
    fn write(&mut self, count: usize) {
        let began = Instant::now();
        let goal = self.acknowledged.len() + count;
        while self.acknowledged.len() < goal {
            // A write without an answer may be lost, so its key is not tried again.
            self.tried += 1;
            let number = self.tried;
            let set = |connection: &mut Connection| redis::cmd("SET").arg(number).arg(number).exec(connection);
            match self.connection().and_then(set) {
                Ok(()) => self.acknowledged.push(number),
                Err(error) => {
                    assert!(began.elapsed() < TIMEOUT, "no write is acknowledged: {error}");
                    self.connection = None;
                }
            }
        }
    }

    fn count_lost(&mut self) -> usize {
        self.write(1);
        let keys = self.acknowledged.clone();
        let connection = self.connection().expect("it has just written");
        let values: Vec<Option<u64>> = redis::cmd("MGET").arg(&keys).query(connection).expect("values");
        keys.iter().zip(values).filter(|(key, value)| *value != Some(**key)).count()
    }
}

/// Rotates the secret in the manual's three steps, restarting a different machine after each so that it has to
/// reconnect.
fn change_secret(machines: &mut [Machine; 3], application: &mut Application) {
    let steps = ["1. Add the new line below the old one", "2. Move it above the old one", "3. Remove the old line"];
    assert!(steps.iter().all(|step| DEPLOYING.contains(step)), "the manual's secret rotation steps have changed");
    let file = |machine: &Machine| machine.file("/etc/aikv/secret");
    let old = std::fs::read_to_string(file(&machines[0])).expect("a secret");
    let new = machines[0].run(command("head ").split(" > ").next().expect("a command"));
    for (at, lines) in [format!("{old}{new}"), format!("{new}{old}"), new.clone()].iter().enumerate() {
        for machine in machines.iter() {
            std::fs::write(file(machine), lines).expect("written");
        }
        machines[at].kill();
        machines[at].start(&unit());
        until_whole(machines);
        application.write(100);
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_fresh_three_machine_deployment_loses_no_acknowledged_write() {
    Network::with(|network| {
        let mut machines = network.machines::<3>();
        found(&mut machines);
        until_whole(&machines);
        let mut application = Application::new(&machines, 0);
        application.write(100);

        let dead = leader(&machines);
        machines[dead].kill();
        application.write(100);
        machines[dead].start(&unit());
        until_whole(&machines);

        let alone = leader(&machines);
        assert_ne!(alone, dead, "leadership should have moved");
        machines[alone].connect(false);
        application.write(100);
        machines[alone].connect(true);
        until_whole(&machines);

        let first = leader(&machines);
        let second = alone;
        assert_ne!(first, second, "leadership should have moved");
        machines[first].part_from(&machines[second], true);
        let mut neighbour = Application::new(&machines[second..=second], 1 << 32);
        neighbour.write(100);
        machines[first].part_from(&machines[second], false);

        change_secret(&mut machines, &mut application);
        assert_eq!(application.count_lost() + neighbour.count_lost(), 0, "acknowledged writes are lost");
    });
}
