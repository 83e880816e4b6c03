//! Makes the cluster a standby of a simulated master, which then comes back with other data or with none.
//!
//! This is the last phase of a run, because the model cannot explain data that no client has written.
//!
//! **Invariant:** the standby keeps its data, also across leader changes and restarts, until an operator repeats
//! `REPLICAOF`. It then follows the master. **Tripped by** `standby_forgets_its_source`.

use super::case::MASTER;
use super::client::{Client, Connection, Outcome, command, deadline};
use super::disks::SECOND;
use super::shared::{now_ns, world};
use super::supervisor::PORT;
use crate::check::redis::reply::Reply;
use crate::check::server::errors::code;
use aidb::env::Env;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::{Listener, OUTSIDE};
use aidb_sim::runtime::exemptions::{DISK, Nodes, count, is_exempt, since};
use aidb_sim::{Simulated, roll};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

const SEEDS_ONE_IN: u64 = 3;
/// Enough keys to reach every slot group of a simulated cluster.
const KEYS: u8 = 8;
/// How often the master's threads check whether it has been replaced.
const POLL_MS: u32 = 200;
/// The master waits for this many resync attempts, for at most as many seconds as `ATTEMPT_SECONDS_MAX`.
const ATTEMPTS: u32 = 4;
const ATTEMPT_SECONDS_MAX: u32 = 12;

/// What the master has, and what it says about that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Dataset {
    /// The reply to the `REPLCONF` that asks for the master's condition.
    condition: &'static str,
    /// The value of every key, or `None` if there are no keys.
    value: Option<char>,
}

const WITH_ID: Dataset = Dataset { condition: "+OK restore=0000000000000001", value: Some('a') };
const STANDALONE: Dataset = Dataset { condition: "+OK dataset=0000000000000001", value: Some('a') };
const WITHOUT_ID: Dataset = Dataset { condition: "+OK", value: Some('a') };

/// The master's dataset before and after its outage.
const REPLACEMENTS: [(Dataset, Dataset); 7] = [
    (WITH_ID, Dataset { condition: "+OK restore=0000000000000002", value: None }),
    (WITH_ID, Dataset { condition: "+OK", value: Some('b') }),
    (WITH_ID, Dataset { condition: "+OK restore=?", value: Some('b') }),
    (WITHOUT_ID, Dataset { condition: "+OK restore=0000000000000002", value: Some('b') }),
    (WITHOUT_ID, Dataset { condition: "-NOPERM no permission", value: Some('b') }),
    (WITHOUT_ID, Dataset { condition: "+OK", value: None }),
    (STANDALONE, Dataset { condition: "+OK dataset=0000000000000002", value: Some('b') }),
];

impl Dataset {
    fn replication_id(self) -> String {
        self.value.unwrap_or('e').to_string().repeat(40)
    }

    /// Returns the reply to `PSYNC`, with an RDB file that has no checksum.
    fn full_resync(self) -> Vec<u8> {
        let mut file = b"REDIS0009\xfe\0".to_vec();
        if let Some(value) = self.value {
            for key in 0..KEYS {
                file.extend([0, 1, b'0' + key, 1, value as u8]);
            }
        }
        file.extend(b"\xff\0\0\0\0\0\0\0\0");
        [format!("+FULLRESYNC {} 1\r\n${}\r\n", self.replication_id(), file.len()).into_bytes(), file].concat()
    }
}

/// A master that serves snapshots and has no writes.
#[derive(Default)]
struct Source {
    /// `None` while the master is down.
    dataset: Cell<Option<Dataset>>,
    full_resyncs: Cell<u32>,
}

impl Source {
    fn listen(self: &Rc<Self>, env: &Env, address: SocketAddr) {
        let listener = Listener::bind(address).expect("nothing else listens on the clients' machine");
        let source = self.clone();
        let own_env = env.clone();
        env.spawn_local("source", move || {
            // The scenario holds another reference until it ends.
            while Rc::strong_count(&source) > 1 {
                let Ok(connection) = Connection::accept(&listener, deadline(POLL_MS)) else { continue };
                let source = source.clone();
                // Ignore the result: the replica may close its link at any time.
                own_env.spawn_local("source's link", move || drop(source.serve(connection)));
            }
        });
    }

    /// Answers a replica until the dataset changes.
    fn serve(&self, mut connection: Connection) -> io::Result<()> {
        let Some(dataset) = self.dataset.get() else { return Ok(()) };
        while self.dataset.get() == Some(dataset) {
            let request = match connection.read(deadline(POLL_MS)) {
                Err(error) if error.kind() == io::ErrorKind::TimedOut => continue,
                read => read?,
            };
            let words: Vec<&[u8]> = request.elements().iter().filter_map(Reply::bytes).collect();
            let reply = match words[..] {
                [b"REPLCONF", b"ACK", ..] => continue,
                [b"REPLCONF", b"capa", ..] => format!("{}\r\n", dataset.condition).into_bytes(),
                [b"PSYNC", id, _] if id == dataset.replication_id().as_bytes() => b"+CONTINUE\r\n".to_vec(),
                [b"PSYNC", ..] => {
                    self.full_resyncs.set(self.full_resyncs.get() + 1);
                    dataset.full_resync()
                }
                _ => b"+OK\r\n".to_vec(),
            };
            connection.write_bytes(&reply, deadline(POLL_MS))?;
        }
        Ok(())
    }
}

impl Client {
    /// Returns whether this run ends with [`follow_source`](Self::follow_source).
    pub(super) fn has_source(&self) -> bool {
        self.shared.topology().is_cluster()
            && self.shared.workload().last_blow.is_none()
            && roll(world().seed(), "source", 0).is_multiple_of(SEEDS_ONE_IN)
            && !is_exempt(DISK, Nodes::All, since(now_ns()))
    }

    pub(super) fn follow_source(&mut self) {
        let mut random = Salted::new(roll(world().seed(), "source", 1));
        let (before, after) = random.pick(&REPLACEMENTS);
        let address = SocketAddr::new(world().machines.borrow().address(OUTSIDE), PORT);
        let source = Rc::new(Source::default());
        source.listen(&self.env, address);

        source.dataset.set(Some(before));
        self.retry_until_ok(|client| client.order_to_follow(address));
        self.retry_until_ok(|client| client.compare_keys(before, false));

        source.dataset.set(None);
        match random.below(3) {
            0 => self.kill(Some(random.pick(&self.shared.members())), false),
            1 => self.kill(None, true),
            _ => {}
        }
        self.env.sleep(SECOND);

        source.full_resyncs.set(0);
        source.dataset.set(Some(after));
        for _ in (0..ATTEMPT_SECONDS_MAX).take_while(|_| source.full_resyncs.get() < ATTEMPTS) {
            self.env.sleep(SECOND);
        }
        self.env.sleep(SECOND);
        count("a standby cluster refuses a replaced master", source.full_resyncs.get() > 0);
        self.retry_until_ok_as(|client| client.compare_keys(before, true).map_err(|why| ("data-given-up", why)));

        // An election may interrupt the resync, and a master without an ID then needs another confirmation.
        self.retry_until_ok(|client| {
            client.order_to_follow(address)?;
            client.env.sleep(SECOND);
            client.compare_keys(after, false)
        });
        source.dataset.set(None);
    }

    fn order_to_follow(&mut self, master: SocketAddr) -> Result<(), String> {
        let request = command(format!("REPLICAOF {} {}", master.ip(), master.port()));
        let outcome = self.route_one(self.shared.pick(MASTER), request);
        if outcome.is_done() { Ok(()) } else { Err(format!("a cluster rejects REPLICAOF; {outcome:?}")) }
    }

    /// Checks that the cluster has `dataset`. If its link `may_be_down`, it may hide its data instead.
    fn compare_keys(&mut self, dataset: Dataset, may_be_down: bool) -> Result<(), String> {
        let expected = dataset.value.map_or(Reply::Null, |value| Reply::Bulk(vec![value as u8]));
        for key in 0..KEYS {
            match self.route_one(self.shared.pick(MASTER), command(format!("GET {key}"))) {
                Outcome::Done(reply) if reply == expected => {}
                Outcome::Refused(text) if may_be_down && code(&text) == "MASTERDOWN" => {}
                outcome => return Err(format!("a standby cluster has the wrong data; {outcome:?} for {dataset:?}")),
            }
        }
        Ok(())
    }
}
