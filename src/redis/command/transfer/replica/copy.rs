//! [`load_copy`]: loads a master's snapshot as it arrives during a full resync.

use super::{TakeOther, Target};
use crate::command::transfer::dump;
use crate::persistence::rdb::{Input, read_front};
use crate::persistence::value::Content;
use crate::psync::History;
use crate::psync::handshake::{ID_BYTES, SnapshotEnd};
use aidb_engine::base::{Error, Result, logging};
use aidb_env::Env;
use std::cell::RefCell;
use std::io;
use std::path::Path;

/// How error messages refer to the snapshot.
const SNAPSHOT_NAME: &str = "the master's snapshot";

/// The snapshot that a master has announced.
#[derive(Clone, Debug)]
pub struct AnnouncedCopy {
    /// The history of the stream that follows the snapshot.
    pub history: History,
    /// The snapshot's offset in that stream.
    pub offset: u64,
    /// How the snapshot is delimited.
    pub end: SnapshotEnd,
}

/// The result of [`load_copy`].
#[derive(Debug)]
pub struct LoadedCopy {
    /// The number of keys that were loaded.
    pub keys: u64,
    /// Replication stream bytes that were read past the end of the snapshot.
    pub rest: Vec<u8>,
}

/// A receive buffer with a read position.
#[derive(Default)]
struct ReceiveBuffer {
    bytes: Vec<u8>,
    start: usize,
}

impl ReceiveBuffer {
    fn rest(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Copies buffered bytes into `to`, blocking to refill the buffer if it is empty.
    fn read(&mut self, read_more: &impl Fn(&mut Vec<u8>) -> io::Result<()>, to: &mut [u8]) -> io::Result<usize> {
        if self.rest().is_empty() {
            self.bytes.clear();
            self.start = 0;
            read_more(&mut self.bytes)?;
        }
        let count = self.rest().len().min(to.len());
        to[..count].copy_from_slice(&self.rest()[..count]);
        self.start += count;
        Ok(count)
    }
}

/// Loads a snapshot alongside the data of `targets`, then swaps it in. `groups` is the total number of slot groups.
/// Targets whose replication term has ended are left unchanged and removed from the list.
///
/// `read_more` runs on a dedicated thread and must block until it can append at least one byte. `tick` is called every
/// few thousand keys.
///
/// In a multi-group cluster, function libraries do not belong to any group. The commands that replace them are passed
/// to the `share` callback instead, but only if group 0 is a target.
///
/// # Errors
/// Fails on a store error, or if the snapshot is corrupt, truncated or contains data that the targets cannot hold. Each
/// target is left with either its old data or the new data.
pub fn load_copy(
    env: &Env,
    (groups, targets): (usize, &mut Vec<Target<'_>>),
    AnnouncedCopy { history, offset, end }: AnnouncedCopy,
    read_more: impl Fn(&mut Vec<u8>) -> io::Result<()> + Send + 'static,
    tick: &mut dyn FnMut(),
    share: &mut TakeOther<'_>,
) -> Result<LoadedCopy> {
    let databases = |group| targets.iter().find(|target| target.group == group).map(|target| target.databases);
    let read = move |content: &mut dyn Content| read_snapshot(&read_more, end, content);
    let (mut received, rest) = dump::receive(env, (0..groups).map(databases), Path::new(SNAPSHOT_NAME), read, tick)?;
    let [keys, total_keys, announced] = received.keys();

    if let Some(libraries) = received.shared_libraries()
        && targets.iter().any(|target| target.group == 0 && target.databases.term() == target.term)
    {
        share(&[b"FUNCTION", b"FLUSH"]).map_err(Error::invalid_argument)?;
        for code in libraries {
            share(&[b"FUNCTION", b"LOAD", code]).map_err(Error::invalid_argument)?;
        }
    }

    for target in std::mem::take(targets) {
        if received.finish(target.group, target.term, offset, history.clone())? {
            targets.push(target);
        }
    }

    if total_keys != announced {
        logging::warn!(keys = %total_keys, %announced, "key count mismatch in the master's snapshot");
    }
    Ok(LoadedCopy { keys, rest })
}

/// Passes a snapshot to `content` and verifies its end. Returns any bytes already read past it.
fn read_snapshot(
    read_more: &impl Fn(&mut Vec<u8>) -> io::Result<()>,
    end: SnapshotEnd,
    content: &mut dyn Content,
) -> Result<Vec<u8>> {
    let name = Path::new(SNAPSHOT_NAME);
    let buffer = RefCell::new(ReceiveBuffer::default());
    let read_at = |bytes: &mut [u8], _: u64| buffer.borrow_mut().read(read_more, bytes);
    let mut input = Input::streamed(name, &read_at);
    read_front(&mut input, content)?;
    let bytes = input.offset();
    let mut rest = [input.read_ahead(), buffer.borrow().rest()].concat();

    match end {
        SnapshotEnd::After(expected) if bytes != expected => {
            return Err(Error::persistence(
                name,
                bytes,
                format_args!("the snapshot ends here, but its announced length is {expected} bytes"),
            ));
        }
        SnapshotEnd::After(_) => {}
        SnapshotEnd::Before(eof_marker) => {
            while rest.len() < ID_BYTES {
                read_more(&mut rest).map_err(|error| Error::read(name, error))?;
            }
            if !rest.starts_with(&eof_marker) {
                return Err(Error::persistence(name, bytes, "missing EOF marker"));
            }
            rest.drain(..ID_BYTES);
        }
    }
    Ok(rest)
}
