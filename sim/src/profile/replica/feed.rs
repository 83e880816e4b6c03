//! The master's end of a connection: it answers `PSYNC`, and sends a snapshot if necessary, then the stream. The steps repeat those of
//! `src/server/replica/feed.rs`.

use super::case::LARGE_BYTES;
use super::ledger::Reached;
use super::process::Process;
use super::shared::{NodeState, has_disk_failed};
use super::wire::Message;
use crate::SimEnv;
use aidb::command::dump::{self, SnapshotParts};
use aidb::env::{Env, EnvCondvar, Mutex};
use aidb::persistence::aof::format::parse;
use aidb::replication::{Reader, ReplicationId};
use aidb::{ErrorKind, Result};
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

/// The interval of frames without bytes, which show that the connection is alive.
const BEAT: Duration = Duration::from_millis(250);

/// Sends to one replica.
struct Feed<'p> {
    process: &'p Process,
    replica: u8,
    connection: u64,
    frames: u64,
    /// The knowledge about this node when the replica asked.
    before: NodeState,
}

/// Serves a connection until either side ends it.
pub(super) fn run(process: &Process, replica: u8, connection: u64, request: &[u8]) {
    if process
        .shared
        .node(replica, |node| node.connection != connection || replace(&mut node.accepted, connection) == connection)
    {
        // The request is late, or has come twice.
        return;
    }
    let mut feed = Feed { process, replica, connection, frames: 0, before: process.node(|node| node.clone()) };
    if process.is_current() {
        let served = feed.serve(read_psync(request));
        // A node that has become a replica may have no stream.
        if !served.as_ref().is_err_and(|error| *error.kind() == ErrorKind::Closed) {
            process.ok("a feed", served);
        }
    }
    feed.post(None);
}

/// Returns the position that a replica has, from its `PSYNC`.
fn read_psync(request: &[u8]) -> Option<Reached> {
    let mut args = Vec::new();
    parse(request, &mut args).expect("a command");
    let next: u64 = std::str::from_utf8(&request[args[2].clone()]).ok()?.parse().ok()?;
    Some(Reached { id: ReplicationId::parse(&request[args[1].clone()])?, offset: next - 1 })
}

impl Feed<'_> {
    fn is_open(&self) -> bool {
        self.process.shared.node(self.replica, |node| node.connection) == self.connection
    }

    /// Returns whether this node has still the data and the id with which the connection began.
    fn is_unchanged(&self, id: ReplicationId) -> bool {
        let stream = self.process.databases.stream();
        let is_same = stream.is_on() && stream.report().history.id == id;
        is_same && self.before.copies.is_multiple_of(2) && self.process.node(|node| node.copies) == self.before.copies
    }

    fn post(&mut self, bytes: Option<Vec<u8>>) {
        let frame = Message::Frame { connection: self.connection, number: self.frames, bytes };
        self.frames += 1;
        self.process.shared.post(self.process.net, self.replica, frame);
    }

    fn send(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let count = 1 + self.process.env.below(self.process.shared.workload().frame_bytes_max.into());
            let (frame, rest) = bytes.split_at(bytes.len().min(count as usize));
            self.post(Some(frame.to_vec()));
            bytes = rest;
        }
    }

    fn serve(&mut self, known: Option<Reached>) -> Result<()> {
        let (process, stream) = (self.process, self.process.databases.stream());
        process.databases.lead(process.new_id())?;
        let report = stream.report();
        if let Some((id, reader)) = known.and_then(|known| stream.resume(known.id, known.offset)) {
            self.send(format!("+CONTINUE {id}\r\n").as_bytes());
            return self.follow(id, reader);
        }
        let is_large = process.settings.backlog_bytes.max(process.settings.backlog_disk_bytes) == LARGE_BYTES;
        if let Some((known, from)) = known.zip(self.before.backlog_from)
            && is_large
            && from <= known.offset
            && known.is_within(&report.history, report.position.offset)
            && self.is_unchanged(report.history.id)
            && !has_disk_failed(&process.env)
        {
            process.violation("needless-copy", format_args!("{known} is refused, with a backlog from {from}"));
        }
        let (id, reader) = self.copy()?;
        self.follow(id, reader)
    }

    /// Sends a snapshot, with its length or with a mark behind it.
    fn copy(&mut self) -> Result<(ReplicationId, Reader<SimEnv>)> {
        let copy = self.process.databases.copy_for_replica()?;
        self.send(format!("+FULLRESYNC {} {}\r\n", copy.id, copy.position.offset).as_bytes());
        let saved = Arc::new(Mutex::<SimEnv, _>::new(Vec::new()));
        let sink = saved.clone();
        let sink = Box::new(move |bytes: &[u8]| {
            sink.lock().extend_from_slice(bytes);
            Ok(())
        });
        let parts = SnapshotParts { keys: true, functions: true };
        let length = dump::save_for_replica::<SimEnv>(&copy.moment, parts, (copy.id, copy.position), 0, sink)?;
        let mark = if self.process.env.below(2) == 0 { self.process.new_id().to_string() } else { String::new() };
        let head = if mark.is_empty() { format!("${length}\r\n") } else { format!("$EOF:{mark}\r\n") };
        let bytes = [head.as_bytes(), &saved.lock(), mark.as_bytes()].concat();
        self.send(&bytes);
        Ok((copy.id, copy.reader))
    }

    /// Sends the stream `id` as it grows.
    fn follow(&mut self, id: ReplicationId, mut reader: Reader<SimEnv>) -> Result<()> {
        let (process, mut offset) = (self.process, reader.offset());
        while self.is_open() {
            let (seen, mut bytes) = (*process.news.count.lock(), Vec::new());
            let Ok(has_news) = reader.read(&mut bytes, 1 + process.env.below(400) as usize) else {
                if process.settings.lag_bytes_max == 0 && self.is_unchanged(id) && !has_disk_failed(&process.env) {
                    process.violation("cut-off", format_args!("the bytes behind offset {offset} are gone"));
                }
                break;
            };
            if has_news {
                self.judge(Reached { id, offset }, &bytes)?;
                offset += bytes.len() as u64;
                self.send(&bytes);
                let pause_ms_max = process.shared.workload().feed_pause_ms_max;
                process.env.sleep(Duration::from_millis(process.env.below(u64::from(pause_ms_max) + 1)));
                continue;
            }
            let mut count = process.news.count.lock();
            if *count == seen {
                process.news.changed.wait_for(&mut count, BEAT);
            }
            let is_idle = *count == seen;
            drop(count);
            if is_idle {
                self.post(Some(Vec::new()));
            }
        }
        Ok(())
    }

    /// Checks the bytes behind `from` before a replica gets them.
    fn judge(&self, from: Reached, bytes: &[u8]) -> Result<()> {
        let (process, shown) = (self.process, Reached { offset: from.offset + bytes.len() as u64, ..from });
        let stored = process.databases.stream_state()?.map_or(0, |(position, _)| position.offset);
        if stored < shown.offset && self.is_unchanged(from.id) {
            process.violation("shown-early", format_args!("it sends {shown}, and its data is at offset {stored}"));
        }
        if let Err(message) = process.shared.with(|state| state.ledger.sends(process.number, from, bytes)) {
            process.env.violation("bytes-apart", message);
        }
        if process.settings.syncs_always {
            // A new id may be lost, with the same bytes under the former one.
            let id = process.databases.stream().report().history.known_id(shown.offset);
            if id == from.id && self.is_unchanged(id) {
                process.owe(&self.before, |node| node.synced = Some(shown));
            }
        }
        Ok(())
    }
}
