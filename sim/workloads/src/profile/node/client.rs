//! A client's connections to the nodes, and the [`Outcome`] of a request.
//!
//! **Invariant:** a request counts as refused only if the server said so or never received it. A connection that closes
//! without a reply also counts as a refusal because a graceful shutdown must not drop the reply to a committed command.
//! That does not apply if a fault that can lose replies, such as a crash, occurred meanwhile.

use super::observe::{current, report};
use super::shared::{Shared, now_ns, world};
use super::supervisor::PORT;
use crate::check::redis::reply::Reply;
use crate::check::server::errors::{cause_in, code, is_failure, is_whole};
use aidb_engine::base::template::Template;
use aidb_env::Env;
use aidb_redis::command::{Failure, refusals};
use aidb_redis::persistence::append_only::LACKS_LOADED_DATA;
use aidb_sim::host::{self, Listener, OUTSIDE, Stream, name_of};
use aidb_sim::runtime::exemptions::{ABRUPT, Cause, DISK, Nodes, applies, count, is_exempt, lately, since};
use aidb_sim::runtime::scheduler::NODES_MAX;
use aidb_sim::{Simulated, roll};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

/// In a single-group cluster, the port on which a node handles requests locally instead of forwarding them.
const NODE_PORT: u16 = PORT + 20_000;
/// Maximum number of redirects per request.
const REDIRECTS_MAX: usize = 5;
/// Error codes that guarantee the command was not executed.
const REJECTION_CODES: [&str; 11] = [
    "OOM",
    "BUSY",
    "MOVED",
    "CLUSTERDOWN",
    "TRYAGAIN",
    "LOADING",
    "READONLY",
    "NOREPLICAS",
    "EXECABORT",
    "MASTERDOWN",
    "UNBLOCKED",
];

/// Inverse probability that a connection uses inline commands, and their maximum length.
const INLINE_ONE_IN: u64 = 16;
const INLINE_BYTES_MAX: usize = 4000;

/// Message prefix for a request that failed to connect.
pub(super) const NO_CONNECTION: &str = "no connection";

/// A command's arguments. Each character represents one byte.
pub(super) type Command = Vec<String>;

/// Splits a line on spaces.
pub(super) fn command(line: impl AsRef<str>) -> Command {
    line.as_ref().split(' ').map(str::to_owned).collect()
}

fn bytes_of(words: &Command) -> Vec<Vec<u8>> {
    let bytes = |word: &String| -> Vec<u8> {
        if word.is_ascii() { word.clone().into() } else { word.chars().map(|byte| byte as u8).collect() }
    };
    words.iter().map(bytes).collect()
}

pub(super) fn encode(commands: &[Command]) -> Vec<u8> {
    let mut out = aidb_redis::resp::Encoder::new(aidb_redis::resp::Protocol::Resp2);
    for words in commands {
        out.array(words.len());
        for word in &bytes_of(words) {
            out.bulk(word);
        }
    }
    out.bytes().to_vec()
}

/// Encodes a command inline, falling back to RESP if it needs quoting or is too long.
fn encode_inline(words: &Command) -> Vec<u8> {
    let is_plain =
        |word: &String| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"'".contains(&byte));
    let line = format!("{}\r\n", words.join(" "));
    if line.len() <= INLINE_BYTES_MAX && words.iter().all(is_plain) {
        return line.into();
    }
    encode(std::slice::from_ref(words))
}

/// Wraps commands in `MULTI` and `EXEC`.
pub(super) fn transaction(commands: impl IntoIterator<Item = Command>) -> Vec<Command> {
    [command("MULTI")].into_iter().chain(commands).chain([command("EXEC")]).collect()
}

/// What the client knows about a request's effect.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Outcome {
    /// The request was executed.
    Done(Reply),
    /// The request was rejected and will never take effect.
    Refused(String),
    /// The request failed with some other error and may have taken effect.
    Failed(String),
    /// The outcome is unknown, and the request may still take effect at any time.
    Open,
}

impl Outcome {
    fn of(reply: Reply) -> Outcome {
        if let Some(text) = failure_in(&reply) {
            return if is_rejection(text) {
                Outcome::Refused(text.to_owned())
            } else {
                Outcome::Failed(text.to_owned())
            };
        }

        match reply.elements().iter().find_map(failure_in) {
            // Other commands in the transaction or script may have been executed.
            Some(text) if is_rejection(text) => Outcome::Open,
            Some(text) => Outcome::Failed(text.to_owned()),
            None => Outcome::Done(reply),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self, Outcome::Done(_))
    }

    pub(super) fn reply(self) -> Option<Reply> {
        if let Outcome::Done(reply) = self { Some(reply) } else { None }
    }

    /// Returns the reply as text, if it is a string.
    pub(super) fn text(self) -> Option<String> {
        Some(String::from_utf8_lossy(self.reply()?.bytes()?).into_owned())
    }
}

/// Returns the reply's error message, unless the error is a normal command result.
fn failure_in(reply: &Reply) -> Option<&str> {
    let is_result = |text: &str| {
        code(text) == "WRONGPASS" || is_failure(text, &Failure::NOT_INTEGER) || is_whole(text, refusals::NO_FUNCTION)
    };
    reply.error().filter(|text| !is_result(text))
}

fn is_rejection(text: &str) -> bool {
    // Other `MISCONF` errors leave the outcome unknown.
    let awaits_rewrite = code(text) == "MISCONF" && cause_in(text, Template(LACKS_LOADED_DATA)).is_some();
    REJECTION_CODES.contains(&code(text)) || is_failure(text, &Failure::UNSAVED) || awaits_rewrite
}

/// Blocks until `future` completes or the client's clock reaches `deadline_ns`.
fn block_until<T>(deadline_ns: u64, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut future = pin!(future);
    let mut timer = pin!(host::sleep_until(deadline_ns));
    host::block_on(poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Pending => timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into())),
        ready => ready,
    }))
}

/// Returns the time `ms` milliseconds from now on the client's clock.
pub(super) fn deadline(ms: u32) -> u64 {
    host::now_ns() + u64::from(ms) * 1_000_000
}

/// A client connection and its input buffer.
pub(super) struct Connection {
    stream: Stream,
    input: Vec<u8>,
    node: u8,
    opened_ns: u64,
}

impl Connection {
    pub(super) fn open((node, port): (u8, u16), deadline_ns: u64) -> io::Result<Connection> {
        let address = SocketAddr::new(world().machines.borrow().address(node), port);
        let opened_ns = now_ns();
        let stream = block_until(deadline_ns, Stream::connect(address))?;
        Ok(Connection { stream, input: Vec::new(), node, opened_ns })
    }

    /// Waits for a node to connect to the clients' machine.
    pub(super) fn accept(listener: &Listener, deadline_ns: u64) -> io::Result<Connection> {
        let (stream, _) = block_until(deadline_ns, poll_fn(|context| listener.poll_accept(context).map(Ok)))?;
        Ok(Connection { stream, input: Vec::new(), node: OUTSIDE, opened_ns: now_ns() })
    }

    /// Returns whether a connection that failed with `error` was closed gracefully, after all its writes were answered.
    fn closed_gracefully(&self, shared: &Shared, error: &io::Error) -> bool {
        if error.kind() == io::ErrorKind::TimedOut {
            return false;
        }
        // A cluster node needs its peers in order to reply, so a fault on any node counts.
        let is_exempt = if shared.topology().is_cluster() {
            is_exempt(ABRUPT, Nodes::All, lately(self.opened_ns))
        } else {
            is_exempt(ABRUPT, Nodes::One(self.node), since(self.opened_ns))
        };
        count("a connection ends after its replies", !is_exempt)
    }

    /// Sends requests whose replies the model checks.
    pub(super) fn write(&self, commands: &[Command], deadline_ns: u64) -> io::Result<()> {
        if let Some(shared) = current() {
            for words in commands {
                shared.with(|state| state.model.note_request(self.port(), bytes_of(words)));
            }
        }

        let is_inline = roll(world().seed(), "inline", self.port().into()).is_multiple_of(INLINE_ONE_IN);
        let bytes = if is_inline { commands.iter().flat_map(encode_inline).collect() } else { encode(commands) };
        self.write_bytes(&bytes, deadline_ns)
    }

    pub(super) fn port(&self) -> u16 {
        self.stream.address().port()
    }

    /// Reads until every request has been answered.
    pub(super) fn await_replies(&mut self, deadline_ns: u64) -> io::Result<()> {
        while self.has_pending_replies() {
            self.fill(deadline_ns)?;
        }
        Ok(())
    }

    fn has_pending_replies(&self) -> bool {
        let Some(shared) = current() else { return false };
        !shared.with(|state| state.model.is_answered(self.port()))
    }

    /// Sends raw bytes without telling the model.
    pub(super) fn write_bytes(&self, mut rest: &[u8], deadline_ns: u64) -> io::Result<()> {
        while !rest.is_empty() {
            let written = block_until(deadline_ns, poll_fn(|context| self.stream.poll_write(context, rest)))?;
            rest = &rest[written..];
        }
        Ok(())
    }

    /// Waits for more data and returns all unparsed bytes.
    pub(super) fn fill(&mut self, deadline_ns: u64) -> io::Result<&[u8]> {
        let mut buffer = [0; 4096];
        let count = block_until(deadline_ns, poll_fn(|context| self.stream.poll_read(context, &mut buffer)));
        let read = match count {
            Ok(0) => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
            Ok(count) => Ok(&buffer[..count]),
            Err(error) => Err(error),
        };

        if let Some(shared) = current() {
            match &read {
                Ok(bytes) => report(shared.with(|state| state.model.check_received(self.port(), bytes))),
                Err(error) if self.closed_gracefully(&shared, error) => {
                    report(shared.with(|state| state.model.check_closed(self.port())));
                }
                Err(_) => {}
            }
        }

        self.input.extend_from_slice(read?);
        Ok(&self.input)
    }

    pub(super) fn read(&mut self, deadline_ns: u64) -> io::Result<Reply> {
        loop {
            let mut rest = &self.input[..];
            if let Some(reply) = Reply::read(&mut rest) {
                self.input.drain(..self.input.len() - rest.len());
                return Ok(reply);
            }
            self.fill(deadline_ns)?;
        }
    }

    /// Sends `commands` and appends to `replies`, stopping at the first I/O error.
    fn exchange(&mut self, commands: &[Command], deadline_ns: u64, replies: &mut Vec<Reply>) -> io::Result<()> {
        self.write(commands, deadline_ns)?;
        for _ in commands {
            replies.push(self.read(deadline_ns)?);
        }
        Ok(())
    }

    /// Returns whether the server has neither closed the connection nor sent anything since its last reply.
    fn is_idle(&self) -> bool {
        self.input.is_empty() && self.stream.poll_read(&mut Context::from_waker(Waker::noop()), &mut [0]).is_pending()
    }
}

/// A simulated application or operator.
pub(super) struct Client {
    pub(super) env: Env,
    pub(super) shared: Shared,
    /// The client's number in the test case.
    pub(super) number: u8,
    /// The reply timeout for subsequent requests.
    pub(super) patience_ms: u32,
    /// The node that received the last request.
    pub(super) last_node: u8,
    /// Whether to omit this client's requests from the trace.
    pub(super) is_quiet: bool,
    /// When this client last saw all nodes healthy.
    pub(super) healthy_at_ns: u64,
    /// Nodes that have not yet answered this client's `CONFIG SET`.
    pub(super) open_tunings: BTreeSet<u8>,
    connections: BTreeMap<(u8, u16), Connection>,
}

impl Client {
    pub(super) fn new(env: &Env, shared: &Shared, number: u8) -> Client {
        Client {
            env: env.clone(),
            shared: shared.clone(),
            number,
            patience_ms: shared.workload().patience_ms,
            last_node: 1,
            is_quiet: false,
            healthy_at_ns: 0,
            open_tunings: BTreeSet::new(),
            connections: BTreeMap::new(),
        }
    }

    /// Returns whether a `rule` about this operator's own fault applies, which requires that no other fault has
    /// occurred since all nodes were healthy.
    pub(super) fn is_calm(&self, rule: &'static str) -> bool {
        applies(rule, &[Cause::Unplanned], Nodes::All, lately(self.healthy_at_ns))
    }

    /// Returns the port on which a node handles requests without forwarding them.
    pub(super) fn own_port(&self, node: u8) -> (u8, u16) {
        (node, if self.shared.topology().has_one_group() { NODE_PORT } else { PORT })
    }

    pub(super) fn tell(&self, node: u8, text: impl FnOnce() -> String) {
        if !self.is_quiet {
            self.env.tell(|| format!("node {node}: client {} {:.300}", self.number, text().replace('\n', " ")));
        }
    }

    /// Pipelines `commands` and returns each one's outcome.
    pub(super) fn send(&mut self, to @ (node, _): (u8, u16), commands: &[Command]) -> Vec<Outcome> {
        let deadline_ns = deadline(self.patience_ms);
        let mut connection = match self.take_connection(to, deadline_ns) {
            Ok(connection) => connection,
            Err(error) => return vec![Outcome::Refused(format!("{NO_CONNECTION}: {error}")); commands.len()],
        };
        self.last_node = node;

        self.tell(node, || {
            let lines: Vec<String> = commands.iter().map(|words| words.join(" ")).collect();
            format!("sends {}", lines.join("; "))
        });
        let mut replies = Vec::new();
        let result = connection.exchange(commands, deadline_ns, &mut replies);
        self.tell(node, || {
            let mut lines: Vec<String> = replies.iter().map(ToString::to_string).collect();
            lines.extend(result.as_ref().err().map(ToString::to_string));
            format!("gets {}", lines.join("; "))
        });

        let mut outcomes: Vec<Outcome> = replies.into_iter().map(Outcome::of).collect();
        match result {
            Ok(()) => {
                self.connections.insert(to, connection);
            }
            // A graceful shutdown replies to every committed command.
            Err(error) if connection.closed_gracefully(&self.shared, &error) => {
                outcomes.resize(commands.len(), Outcome::Refused(error.to_string()));
            }
            Err(_) => outcomes.resize(commands.len(), Outcome::Open),
        }
        outcomes
    }

    /// Reuses the cached connection to `to` if it is idle, or opens a new one.
    fn take_connection(&mut self, to: (u8, u16), deadline_ns: u64) -> io::Result<Connection> {
        let cached = self.connections.remove(&to).filter(Connection::is_idle);
        match cached {
            Some(connection) => Ok(connection),
            None => Connection::open(to, deadline_ns),
        }
    }

    /// Sends one command directly to `node`, bypassing forwarding.
    pub(super) fn ask_node(&mut self, node: u8, line: impl AsRef<str>) -> Outcome {
        self.send(self.own_port(node), &[command(line)]).remove(0)
    }

    /// Sends commands whose keys share a slot, following redirects. If a replica rejects them, tries the next node.
    pub(super) fn route(&mut self, mut node: u8, commands: &[Command]) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for _ in 0..REDIRECTS_MAX {
            outcomes = self.send((node, PORT), commands);

            // Retry only if the request had no effect. For a transaction, only the `EXEC` outcome matters.
            let is_transaction = commands[0][0] == "MULTI";
            let relevant = if is_transaction { &outcomes[outcomes.len() - 1..] } else { &outcomes };
            if !relevant.iter().all(|outcome| matches!(outcome, Outcome::Refused(_))) {
                break;
            }

            let Some(next) = outcomes.iter().find_map(|outcome| self.redirect(node, outcome)) else { break };
            node = next;
        }
        outcomes
    }

    /// Like [`route`](Self::route), but for a single command.
    pub(super) fn route_one(&mut self, node: u8, command: Command) -> Outcome {
        self.route(node, &[command]).remove(0)
    }

    /// Like [`route`](Self::route), but reports a violation if a request fails without a disk fault.
    pub(super) fn execute(&mut self, node: u8, commands: &[Command]) -> Vec<Outcome> {
        let sent_ns = now_ns();
        let outcomes = self.route(node, commands);

        // In a single-group cluster, the request may have been forwarded to the leader.
        let server = if self.shared.topology().has_one_group() { Nodes::All } else { Nodes::One(self.last_node) };
        let must_succeed = applies("a plain request does not fail", DISK, server, since(sent_ns));
        for (words, outcome) in commands.iter().zip(&outcomes) {
            if must_succeed && let Outcome::Failed(text) = outcome {
                let message = format!("{} failed, and no fault explains it: {text}", words[0]);
                self.env.violation("error-without-cause", message);
            }
        }
        outcomes
    }

    /// Like [`execute`](Self::execute), but returns only the last command's outcome.
    pub(super) fn ask(&mut self, node: u8, commands: &[Command]) -> Outcome {
        self.execute(node, commands).pop().expect("a request has a command")
    }

    /// Returns the node to retry on after a rejection, if any.
    fn redirect(&self, from: u8, outcome: &Outcome) -> Option<u8> {
        let Outcome::Refused(text) = outcome else { return None };
        if code(text) == "READONLY" {
            return Some(self.shared.topology().node_after(from));
        }

        // `MOVED slot host:port`
        let address = text.strip_prefix("MOVED ")?.rsplit(' ').next()?;
        let (host, _) = address.rsplit_once(':')?;
        let matches_host =
            |node: &u8| name_of(*node) == host || world().machines.borrow().address(*node).to_string() == host;
        (1..=NODES_MAX as u8).find(matches_host)
    }
}

/// Returns an `INFO` or `CLUSTER INFO` field, or an empty string if it is missing.
pub(super) fn field<'i>(info: &'i str, name: &str) -> &'i str {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default()
}

/// Returns a numeric `INFO` or `CLUSTER INFO` field, or 0 if it is missing.
pub(super) fn count_field(info: &str, name: &str) -> u64 {
    field(info, name).parse().unwrap_or(0)
}
