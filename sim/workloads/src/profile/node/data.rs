//! Application workloads with a fixed pattern: counters, queues and leases. The model checks their replies.

use super::case::Form;
use super::client::{Client, Command, Connection, command, deadline, encode, transaction};
use super::operator::POLL_INTERVAL;
use super::supervisor::PORT;
use crate::check::cut::Increment;
use crate::check::linear::Call;
use crate::check::redis::reply::Reply;
use crate::check::server::SCRIPT;
use crate::profile::steps::StepId;
use aidb_sim::Simulated;
use aidb_sim::runtime::exemptions::count;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The number of counters.
pub(super) const COUNTERS: u8 = 6;
/// The number of keys used for filler data.
const BALLAST_KEYS: u32 = 8;

pub(super) fn counter_key(counter: u8) -> String {
    format!("counter{counter}")
}

/// Returns poorly compressible text that is about `bytes` long.
pub(super) fn noise(salt: u32, bytes: u32) -> String {
    let random = (0..bytes.div_ceil(8)).flat_map(|at| aidb_sim::roll(salt.into(), "ballast", at.into()).to_le_bytes());
    random.map(|byte| char::from(b'(' + byte % 87)).collect()
}

/// Returns whether a request breaks the one-reply-per-request rule on its connection.
fn changes_reply_count(request: &str) -> bool {
    let request = request.to_lowercase();
    ["monitor", "client reply", "client tracking on"].iter().any(|name| request.starts_with(name))
}

/// Parses a reply as a number.
pub(super) fn number(reply: &Reply) -> Option<u32> {
    match reply {
        Reply::Integer(number) => u32::try_from(*number).ok(),
        other => std::str::from_utf8(other.bytes()?).ok()?.parse().ok(),
    }
}

impl Client {
    /// Sends commands that all operate on the same key.
    pub(super) fn calls(&mut self, node: u8, key: u8, calls: &[Call], form: Form) {
        let name = format!("key{key}");
        let commands = calls.iter().map(|call| call.words(&name));
        let commands = match form {
            Form::Pipeline => commands.collect(),
            Form::Transaction => transaction(commands),
            Form::Script => {
                let mut script = ["EVAL", SCRIPT, "1", &name].map(str::to_owned).to_vec();
                script.extend(commands.map(|words| words.join(" ")));
                vec![script]
            }
        };
        self.execute(node, &commands);
    }

    /// Increments a counter used to check backup consistency.
    pub(super) fn count(&mut self, node: u8, counter: u8) {
        let called = self.shared.with(|state| state.tick());
        let reply = self.ask(node, &[command(format!("INCR {}", counter_key(counter)))]).reply();
        let Some(value) = reply.as_ref().and_then(number) else { return };
        self.shared.with(|state| {
            let answered = state.tick();
            state.increments.push(Increment { group: counter.into(), value: value.into(), called, answered });
        });
    }

    /// Appends to a string and increments a counter in one transaction. If `waits` is set, then waits for all replicas.
    pub(super) fn extend(&mut self, (step, node): (StepId, u8), waits: bool) {
        let commands = [format!("APPEND {{text}}numbers ,{step}"), "INCR {text}count".to_owned()];
        let is_done = self.ask(node, &transaction(commands.map(command))).is_done();

        if is_done && waits {
            let replicas = self.shared.topology().nodes() - 1;
            self.send((self.last_node, PORT), &[command(format!("WAIT {replicas} 300"))]);
        }
    }

    pub(super) fn trace(&mut self, node: u8) {
        self.ask(node, &[command("mget {text}numbers {text}count")]);
    }

    pub(super) fn push(&mut self, (step, node): (StepId, u8), jobs: u8) {
        let mut request = command("lpush {jobs}waiting");
        request.extend((0..jobs).map(|job| format!("{step}.{job}")));
        self.ask(node, &[request]);
    }

    pub(super) fn pop(&mut self, node: u8, wait_ms: u32, moves: bool) {
        let line = if moves { "blmove {jobs}waiting {jobs}taken RIGHT LEFT" } else { "brpop {jobs}waiting" };
        // A timeout of 0 would block forever.
        let timeout_seconds = f64::from(wait_ms.max(1)) / 1000.0;

        self.patience_ms += wait_ms;
        self.ask(node, &[command(format!("{line} {timeout_seconds}"))]);
        self.patience_ms -= wait_ms;
    }

    pub(super) fn lease(&mut self, (step, node): (StepId, u8), is_short: bool) {
        let ttl_ms = if is_short { 100 } else { 3_600_000 };
        self.ask(node, &[command(format!("set lease{step} 1 PX {ttl_ms}"))]);
    }

    /// Checks that full scans return every key, and every member of the largest collection, that stays unchanged during
    /// the scan.
    pub(super) fn check_scans(&mut self, node: u8) {
        let before = self.shared.with(|state| state.model.lasting_keys(node));
        let mut missed = self.scan(node, ("SCAN", ""), 1 + before.len() / 16, before.keys().cloned().collect());

        for prefix in self.indexed_prefixes(before.keys()) {
            let expected = before.keys().filter(|key| key.starts_with(prefix.as_bytes())).cloned().collect();
            missed.append(&mut self.scan(
                node,
                ("SCAN", &format!(" MATCH {prefix}*")),
                1 + before.len() / 16,
                expected,
            ));
        }

        let collections = before.iter().filter_map(|(key, value)| Some((key, value.scanned()?)));
        let largest = collections.max_by_key(|(_, (_, members))| members.len());
        if let Some((key, (name, members))) = largest {
            let command_prefix = format!("{name} {}", key.escape_ascii());
            let missed_members = self.scan(node, (&command_prefix, ""), 1 + members.len() / 8, members);
            if !missed_members.is_empty() {
                missed.insert(key.clone());
            }
        }

        // A node that has just lost leadership drops the group's contents after a short delay.
        self.env.sleep(if missed.is_empty() { Duration::ZERO } else { POLL_INTERVAL });
        let after = self.shared.with(|state| state.model.lasting_keys(node));
        for key in &missed {
            let is_unchanged = after.get(key).is_some_and(|now| Rc::ptr_eq(now, &before[key]));
            if is_unchanged {
                self.env.violation("wrong-scan", format!("a scan missed a key or its members; {}", key.escape_ascii()));
            }
        }
    }

    /// Runs a full scan and returns the `expected` names that it missed, or an empty set if a request fails.
    fn scan(
        &mut self,
        node: u8,
        (command_prefix, options): (&str, &str),
        count: usize,
        mut expected: BTreeSet<Vec<u8>>,
    ) -> BTreeSet<Vec<u8>> {
        let mut cursor = "0".to_owned();
        loop {
            let request = command(format!("{command_prefix} {cursor} COUNT {count}{options}"));
            let Some(reply) = self.route_one(node, request).reply() else { return BTreeSet::new() };
            let [Reply::Bulk(next), page] = reply.elements() else { return expected };
            for name in page.elements().iter().filter_map(Reply::bytes) {
                expected.remove(name);
            }

            cursor = next.escape_ascii().to_string();
            if cursor == "0" {
                return expected;
            }
        }
    }

    /// Subscribes to keyspace events for `ms` milliseconds.
    pub(super) fn listen(&mut self, node: u8, ms: u32) {
        let deadline_ns = deadline(ms);
        let Ok(mut connection) = Connection::open((node, PORT), deadline_ns) else { return };
        let _ = connection.write(&[command("PSUBSCRIBE __keyevent@0__:*")], deadline_ns);
        while connection.read(deadline_ns).is_ok() {}
    }

    /// Writes a poorly compressible value that is `bytes` long.
    pub(super) fn ballast(&mut self, (step, node): (StepId, u8), bytes: u32) {
        let key = format!("ballast{}", step % BALLAST_KEYS);
        self.ask(node, &[vec!["SET".to_owned(), key, noise(step, bytes)]]);
    }

    /// Sends requests and checks only that each one gets exactly one complete reply.
    pub(super) fn send_unchecked(&mut self, node: u8, requests: &[String]) {
        const END_MARKER: &str = "the-last-request";
        let deadline_ns = deadline(self.patience_ms);
        let Ok(mut connection) = Connection::open((node, PORT), deadline_ns) else { return };
        self.tell(node, || format!("sends {}", requests.join("; ")));

        let words = |request: &String| command(request).iter().map(|word| word.replace('_', " ")).collect();
        let mut commands: Vec<Command> = requests.iter().map(words).collect();
        commands.push(command(format!("PING {END_MARKER}")));
        let _ = connection.write_bytes(&encode(&commands), deadline_ns);

        let last_reply = format!("{END_MARKER}\r\n");
        while let Ok(input) = connection.fill(deadline_ns) {
            if !input.ends_with(last_reply.as_bytes()) {
                continue;
            }

            let mut rest = input;
            let replies = std::iter::from_fn(|| Reply::read(&mut rest)).count();
            let is_regular = !requests.iter().any(|request| changes_reply_count(request));
            if count("each request has one whole reply", is_regular) && replies != commands.len() {
                let reason = format!("requests and replies do not match; {replies} for {}; PING", requests.join("; "));
                self.env.violation("wrong-reply", reason);
            }
            break;
        }
    }
}
