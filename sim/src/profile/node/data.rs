//! The steps of applications on keys. Each sends its requests, and records the evidence for its checker.

use super::case::Form;
use super::client::{Client, Command, Connection, Outcome, command, deadline, transaction};
use super::shared::{has_fired, insist};
use super::supervisor::PORT;
use crate::Fault;
use crate::check::cut::Increment;
use crate::check::linear::{Call, Operation};
use crate::check::redis::reply::Reply;
use crate::profile::steps::StepId;

/// The queue, and the list to which jobs are moved.
pub(super) const QUEUE: [&str; 2] = ["{jobs}waiting", "{jobs}taken"];
/// The number of counters.
pub(super) const COUNTERS: u8 = 6;
/// How long a short lease lives.
pub(super) const SHORT_LEASE_MS: u32 = 100;
/// How long `WAIT` waits.
const WAIT_MS: u32 = 300;
/// Executes its arguments as commands, whose words are separated by blanks.
const SCRIPT: &str = "local replies = {} for at, line in ipairs(ARGV) do local words = {} \
    for word in string.gmatch(line, '%S+') do table.insert(words, word) end replies[at] = redis.pcall(unpack(words)) end return replies";

pub(super) fn counter_key(counter: u8) -> String {
    format!("counter{counter}")
}

/// Reads a number from a reply.
pub(super) fn number(reply: &Reply) -> Option<u32> {
    match reply {
        Reply::Integer(number) => u32::try_from(*number).ok(),
        other => std::str::from_utf8(other.bytes()?).ok()?.parse().ok(),
    }
}

/// Returns a plain reply as the checker of linearizability writes it.
fn wire(reply: &Reply) -> String {
    match reply {
        Reply::Simple(text) => format!("+{text}\r\n"),
        Reply::Error(text) => format!("-{text}\r\n"),
        Reply::Integer(number) => format!(":{number}\r\n"),
        Reply::Bulk(bytes) => format!("${}\r\n{}\r\n", bytes.len(), String::from_utf8_lossy(bytes)),
        Reply::Null => "$-1\r\n".to_owned(),
        Reply::Array(all) | Reply::Unordered(all) => all.iter().map(wire).collect(),
    }
}

/// Returns whether a read of a disk has failed. That fails one command. Its transaction goes on, and so does [`SCRIPT`] with its `pcall`.
fn has_read_failed() -> bool {
    has_fired(|fault| matches!(fault, Fault::ReadError { .. }))
}

impl Client {
    /// Executes reads, or anything else, as a transaction that no replica takes. Returns their replies as an array.
    pub(super) fn at_master(&mut self, node: u8, commands: impl IntoIterator<Item = Command>) -> Outcome {
        let write = self.shared.topology().has_replicas().then(|| command("DEL nothing"));
        let has_write = write.is_some();
        match self.ask(node, &transaction(commands.into_iter().chain(write))) {
            Outcome::Done(Reply::Array(mut replies)) => {
                replies.truncate(replies.len() - usize::from(has_write));
                Outcome::Done(Reply::Array(replies))
            }
            other => other,
        }
    }

    /// Sends commands on one key. Returns whether all were executed.
    pub(super) fn calls(&mut self, (step, node): (StepId, u8), key: u8, calls: &[Call], form: Form) -> bool {
        let (name, called) = (format!("key{key}"), self.shared.with(|state| state.tick()));
        let commands: Vec<Command> = calls.iter().map(|call| call.words(&name)).collect();
        let whole = |outcome: Outcome| match outcome {
            // Without a full reply, any of the calls may be the one that has failed.
            Outcome::Failed(_) | Outcome::Open if has_read_failed() => {
                calls.iter().map(|call| (vec![*call], Outcome::Open)).collect()
            }
            _ => vec![(calls.to_vec(), outcome)],
        };
        // A replica would answer reads with old data.
        let may_be_stale = self.shared.topology().has_replicas() && calls.contains(&Call::Get);
        let outcomes = match if may_be_stale { Form::Transaction } else { form } {
            Form::Pipeline => calls.iter().map(|call| vec![*call]).zip(self.execute(node, &commands)).collect(),
            Form::Transaction => whole(self.at_master(node, commands)),
            Form::Script => {
                let script = ["EVAL", SCRIPT, "1", &name].map(str::to_owned);
                whole(
                    self.ask(node, &[script.into_iter().chain(commands.iter().map(|words| words.join(" "))).collect()]),
                )
            }
        };
        let is_done = outcomes.iter().all(|(_, outcome)| matches!(outcome, Outcome::Done(_)));
        self.shared.with(|state| {
            let now = state.tick();
            let possible = outcomes.into_iter().filter(|(_, outcome)| !matches!(outcome, Outcome::Refused(_)));
            let operation = |(calls, outcome): (Vec<Call>, Outcome)| Operation {
                step,
                calls,
                called,
                answer: outcome.reply().map(|reply| (now, wire(&reply))),
            };
            state.histories.entry(key).or_default().extend(possible.map(operation));
        });
        is_done
    }

    /// Increments a counter, by which backups are judged.
    pub(super) fn count(&mut self, node: u8, counter: u8) {
        let called = self.shared.with(|state| state.tick());
        let reply = self.ask(node, &[command(format!("INCR {}", counter_key(counter)))]).reply();
        let Some(value) = reply.as_ref().and_then(number) else { return };
        self.shared.with(|state| {
            let answered = state.tick();
            state.increments.push(Increment { group: counter.into(), value: value.into(), called, answered });
        });
    }

    /// Appends to the text whose lineage is checked. If it `waits`, the replicas that `WAIT` counts must show the write.
    pub(super) fn extend(&mut self, (step, node): (StepId, u8), waits: bool) {
        let starts = |client: &Client| client.shared.with(|state| state.nodes.iter().map(|of| of.starts).sum::<u64>());
        let starts_before = starts(self);
        let commands = [format!("APPEND {{text}}numbers ,{step}"), "INCR {text}count".to_owned()];
        let Some(replies) = self.ask(node, &transaction(commands.map(command))).reply() else { return };
        self.shared.with(|state| state.extensions.insert(step));
        if let Some(count) = replies.elements().last().and_then(number).filter(|_| !has_read_failed()) {
            let judged = self.shared.with(|state| state.lineage.place(step, count as usize));
            insist(&self.env, "copy-apart", judged.map_err(|why| format!("{why}; at node {}", self.last_node)));
        }
        if !waits {
            return;
        }
        let (master, nodes) = (self.last_node, self.shared.topology().nodes());
        // On a new connection, WAIT would not concern the write.
        let connections = self.connections_opened;
        let counted = self.send((master, PORT), &[command(format!("WAIT {} {WAIT_MS}", nodes - 1))]).remove(0).reply();
        let counted = counted.as_ref().and_then(number).filter(|_| connections == self.connections_opened);
        let Some(counted) = counted.filter(|_| self.shared.topology().has_replicas()) else { return };
        let replicas = (1..=nodes).filter(|node| *node != master);
        let having = replicas.filter(|node| self.trace(*node).is_none_or(|numbers| numbers.contains(&step))).count();
        if having < counted as usize && starts(self) == starts_before && !self.shared.may_have_lost() {
            self.env.violation(
                "wait-broken",
                format!("WAIT has counted {counted} replicas for step {step}, and {having} show it"),
            );
        }
    }

    /// Reads the text at any node, and judges it. Returns its numbers.
    pub(super) fn trace(&mut self, node: u8) -> Option<Vec<u32>> {
        let reply = self.ask(node, &[command("MGET {text}numbers {text}count")]).reply()?;
        let [text, count] = reply.elements() else { return None };
        let text = String::from_utf8_lossy(text.bytes().unwrap_or_default()).into_owned();
        let numbers: Vec<u32> = text.split(',').filter_map(|number| number.parse().ok()).collect();
        let count = if has_read_failed() { numbers.len() } else { number(count).unwrap_or(0) as usize };
        let judged = self.shared.with(|state| state.lineage.read(&numbers, count));
        insist(&self.env, "copy-apart", judged.map_err(|why| format!("{why}; at node {node}")));
        Some(numbers)
    }

    pub(super) fn push(&mut self, (step, node): (StepId, u8), count: u8) {
        let jobs: Vec<u32> = (0..u32::from(count)).map(|at| step * 100 + at).collect();
        let words = command(format!("LPUSH {}", QUEUE[0])).into_iter().chain(jobs.iter().map(u32::to_string));
        let outcome = self.ask(node, &[words.collect()]);
        self.shared.with(|state| match outcome {
            Outcome::Done(_) => state.queue.acknowledged.extend(jobs),
            Outcome::Refused(_) => state.queue.refused.extend(jobs),
            Outcome::Failed(_) | Outcome::Open => {}
        });
    }

    pub(super) fn pop(&mut self, node: u8, wait_ms: u32, moves: bool) {
        let ([waiting, taken], seconds) = (QUEUE, f64::from(wait_ms.max(1)) / 1000.0);
        let line = if moves {
            format!("BLMOVE {waiting} {taken} RIGHT LEFT {seconds}")
        } else {
            format!("BRPOP {waiting} {seconds}")
        };
        self.patience_ms += wait_ms;
        let outcome = self.ask(node, &[command(line)]);
        self.patience_ms -= wait_ms;
        self.shared.with(|state| match outcome {
            // A job that was moved stays in the second list.
            _ if moves => {}
            Outcome::Done(reply) => state.queue.delivered.extend(reply.elements().get(1).and_then(number)),
            Outcome::Failed(_) | Outcome::Open => state.queue.open_pops += 1,
            Outcome::Refused(_) => {}
        });
    }

    pub(super) fn lease(&mut self, (step, node): (StepId, u8), is_short: bool) {
        let line = if is_short {
            format!("SET short{step} 1 PX {SHORT_LEASE_MS}")
        } else {
            format!("SET lease{step} 1 EX 3600")
        };
        if self.ask(node, &[command(line)]).reply().is_some() {
            self.shared.with(|state| if is_short { &mut state.short_leases } else { &mut state.leases }.insert(step));
        }
    }

    /// Listens to keyspace events. In a cluster, a lease that is announced counts as acknowledged.
    pub(super) fn listen(&mut self, node: u8, ms: u32) {
        let until = deadline(ms);
        let Ok(mut connection) = Connection::open((node, PORT), until) else { return };
        let _ = connection.write(&[command("PSUBSCRIBE __keyevent@0__:*")], until);
        while let Ok(message) = connection.read(until) {
            let key = String::from_utf8_lossy(message.elements().last().and_then(Reply::bytes).unwrap_or_default())
                .into_owned();
            let lease = key.strip_prefix("lease").and_then(|step| step.parse::<u32>().ok());
            if let Some(lease) = lease.filter(|_| self.shared.topology().is_cluster()) {
                self.tell(node, || format!("gets {message}"));
                self.shared.with(|state| state.leases.insert(lease));
            }
        }
    }

    pub(super) fn ballast(&mut self, (step, node): (StepId, u8), bytes: u32) {
        let value: String = (0..bytes.div_ceil(16))
            .map(|at| format!("{:016x}", crate::roll(step.into(), "ballast", at.into())))
            .collect();
        self.ask(node, &[vec!["SET".to_owned(), format!("ballast{}", step % 8), value]]);
    }

    /// Sends requests whose replies may have any form, and waits until the last one is answered.
    pub(super) fn send_unjudged(&mut self, node: u8, requests: &[String]) {
        const LAST: &str = "the-last-request";
        let until = deadline(self.patience_ms);
        let Ok(mut connection) = Connection::open((node, PORT), until) else { return };
        self.tell(node, || format!("sends {}", requests.join("; ")));
        self.shared.with(|state| state.counts.operations += 1);
        let words = |request: &String| command(request).iter().map(|word| word.replace('_', " ")).collect();
        let commands: Vec<Command> = requests.iter().map(words).chain([command(format!("PING {LAST}"))]).collect();
        let _ = connection.write(&commands, until);
        while connection.fill(until).is_ok_and(|input| !input.ends_with(format!("{LAST}\r\n").as_bytes())) {}
    }
}
