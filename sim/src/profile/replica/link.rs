//! The replica's end of a connection: it shakes hands, loads a snapshot if necessary, and applies the stream. The steps repeat those of
//! `src/server/replica/link.rs` and `src/server/replica/apply.rs`.

use super::case::Storage;
use super::process::{Process, address};
use super::wire::Message;
use crate::SimEnv;
use aidb::Result;
use aidb::command::db::find_command;
use aidb::command::replica::{self, AnnouncedCopy, StreamApplier, Target};
use aidb::env::Env;
use aidb::persistence::psync::{Greeting, Handshake, Outcome};
use aidb::replication::{History, ReplicationId, StreamPosition};
use std::time::Duration;

/// The pause between two connections.
const PAUSE: Duration = Duration::from_millis(30);

/// Follows the master of each term, for as long as the process runs.
pub(super) fn run(process: &Process) {
    loop {
        if let (term, Some(master)) = process.role.get() {
            process.ok("the link", connect(process, term, master));
            process.up_in.set(None);
        }
        process.env.sleep(PAUSE);
    }
}

/// Copies the master until the connection breaks.
fn connect(process: &Process, term: u64, master: u8) -> Result<()> {
    let databases = &process.databases;
    databases.await_batches();
    let mut targets = vec![Target { group: 0, databases, term }];
    let known = replica::common_state(&mut targets)?;
    let Some((outcome, mut input)) = shake_hands(process, (term, master), known.as_ref()) else { return Ok(()) };
    process.env.tell(|| format!("node {master} answers {outcome:?}"));
    let parse = |id: String| ReplicationId::parse(id.as_bytes()).expect("an id");
    match outcome {
        Outcome::Continue { id } => replica::go_on(&mut targets, known.expect("it was asked for"), id.map(parse))?,
        Outcome::Copy { id, offset, end } => {
            let history = History { master: Some(address(master)), ..History::new(parse(id)) };
            let Some(rest) = copy(process, &mut targets, AnnouncedCopy { history, offset, end }, input)? else {
                return Ok(());
            };
            input = rest;
        }
    }
    if targets.is_empty() {
        return Ok(());
    }
    databases.relay()?;
    let applier = StreamApplier::new(&process.env, 1, &targets, find_command)?;
    process.up_in.set(Some(term));
    process.changed()?;
    apply(process, applier, input)
}

/// Returns the answer of the master and the bytes behind it; `None` if the connection breaks before.
fn shake_hands(
    process: &Process,
    (term, master): (u64, u8),
    known: Option<&(StreamPosition, History)>,
) -> Option<(Outcome, Vec<u8>)> {
    let mut handshake = Handshake::new(Greeting { known: known.map(replica::wanted), ..Greeting::default() });
    // Every server gives these replies. Only PSYNC travels.
    for replies in ["+PONG\r\n", "+OK\r\n+OK\r\n"] {
        handshake.take_output();
        handshake.receive(replies.as_bytes()).expect("good replies");
    }
    let connection = process.node(|node| {
        node.connection += 1;
        node.connection
    });
    process.inbox.open(connection);
    if process.role.get().0 != term {
        return None;
    }
    let request = Message::Connect { replica: process.number, connection, request: handshake.take_output() };
    process.shared.post(process.net, master, request);
    let mut input = Vec::new();
    loop {
        process.inbox.take(&process.env, &mut input).ok()?;
        let (consumed, outcome) = handshake.receive(&input).unwrap_or_else(|why| process.violation("unapplied", why));
        input.drain(..consumed);
        if let Some(outcome) = outcome {
            return Some((outcome, input));
        }
    }
}

/// Loads a snapshot, of which `input` has the first bytes. Returns the bytes behind it; `None` if the connection breaks before.
fn copy(
    process: &Process,
    targets: &mut Vec<Target<'_, SimEnv>>,
    announced: AnnouncedCopy,
    input: Vec<u8>,
) -> Result<Option<Vec<u8>>> {
    let (env, inbox, input) = (process.env.clone(), process.inbox.clone(), std::cell::Cell::new(input));
    let more = move |to: &mut Vec<u8>| match input.take() {
        input if input.is_empty() => inbox.take(&env, to),
        input => {
            to.extend(input);
            Ok(())
        }
    };
    process.node(|node| {
        node.copies += 1;
        (node.written, node.synced, node.backlog_from) = (None, None, None);
    });
    let loaded = replica::load_copy(&process.env, (1, targets), announced, more, &mut || (), &mut other);
    process.node(|node| {
        node.copies += 1;
        node.is_log_stale |= process.settings.storage != Storage::Engine && loaded.is_ok();
    });
    if loaded.is_err() && process.inbox.is_broken() {
        return Ok(None);
    }
    // Otherwise the housekeeping rewrites it, as after a rewrite that has failed.
    if loaded.is_ok() && process.env.below(2) == 0 {
        process.ok("a rewrite", process.rewrite());
    }
    Ok(Some(loaded?.rest))
}

/// Takes a command that is not about data.
fn other(args: &[&[u8]]) -> Result<(), String> {
    match args[0].to_ascii_uppercase().as_slice() {
        b"PING" | b"PUBLISH" => Ok(()),
        name => Err(format!("no master sends {}", name.escape_ascii())),
    }
}

/// Applies the stream. `input` has its first bytes.
fn apply(process: &Process, mut applier: StreamApplier<'_, SimEnv>, mut input: Vec<u8>) -> Result<()> {
    while !applier.is_over() {
        if !applier.take(&mut input, &mut other).unwrap_or_else(|why| process.violation("unapplied", why)) {
            if process.inbox.take(&process.env, &mut input).is_err() {
                break;
            }
        } else if applier.may_commit() {
            if let Some(first) = applier.commit(&mut |_, _| ())?.diverged.first() {
                process.violation("unapplied", format_args!("{first:?} before offset {}", applier.offset()));
            }
            let replies = process.execute(0, &["GET left", "GET right"], true)?;
            let (left, right) = replies.split_at(replies.len() / 2);
            if left != right {
                process.violation("half-transaction", format_args!("left and right are {replies:?}"));
            }
            process.changed()?;
        }
    }
    Ok(())
}
