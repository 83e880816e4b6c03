//! [`read_beside`] decodes a snapshot on a background thread while the caller consumes it.
//!
//! Reading, checksumming and decoding take about as long as storing the keys, so the two are pipelined. The thread
//! sends batches of a few thousand items in file order, with at most [`BATCHES_MAX`] queued.

use super::module::{Field, ModuleHead, ModuleId};
use crate::persistence::value::{Content, Head, KeyUse, Kind, Piece, PieceError, PieceResult, StreamId, StreamState};
use aidb_engine::base::{Error, Result};
use aidb_env::{Condvar, Env, Mutex};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

/// A batch is sent once it reaches this many bytes or items.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_ITEMS: usize = 4096;
const BATCHES_MAX: usize = 8;

/// A byte range within a batch.
type Span = std::ops::Range<usize>;

/// A recorded call to a [`Content`] method.
enum Call {
    About(Span, Span),
    Omitted(Span),
    Library(Span),
    Database(u64),
    Size(u64, u64),
    Offset(u64),
    Key { db: u64, key: Span, expiry: Option<u64>, kind: Kind },
    KeyUse(KeyUse),
    ModuleKey { db: u64, key: Span, expiry: Option<u64>, id: ModuleId },
    ModuleField(Field<'static>),
    ModuleBytes { len: u64, at: u64, part: Span },
    EndKey,
    Text(Span),
    Item(Span),
    Scored(f64, Span),
    Field { name: Span, value: Span, expiry: Option<u64> },
    Entry(StreamId, Vec<Span>),
    Stream(StreamState),
    Group { name: Span, last: StreamId, read: Option<u64> },
    Consumer { name: Span, seen_ms: u64, active_ms: Option<u64> },
    Pending { id: StreamId, delivered_ms: u64, count: u64 },
}

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    items: Vec<Call>,
}

impl Batch {
    fn put(&mut self, bytes: &[u8]) -> Span {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }

    fn put_piece(&mut self, piece: Piece<'_>) {
        let item = match piece {
            Piece::Text(text) => Call::Text(self.put(text)),
            Piece::Item(item) => Call::Item(self.put(item)),
            Piece::Scored(score, member) => Call::Scored(score, self.put(member)),
            Piece::Field { name, value, expiry } => {
                Call::Field { name: self.put(name), value: self.put(value), expiry }
            }
            Piece::Entry(id, fields) => Call::Entry(id, fields.iter().map(|field| self.put(field)).collect()),
            Piece::Stream(state) => Call::Stream(state),
            Piece::Group { name, last, read } => Call::Group { name: self.put(name), last, read },
            Piece::Consumer { name, seen_ms, active_ms } => Call::Consumer { name: self.put(name), seen_ms, active_ms },
            Piece::Pending { id, delivered_ms, count } => Call::Pending { id, delivered_ms, count },
        };
        self.items.push(item);
    }

    /// Replays a recorded call on `content`.
    fn replay(&self, item: &Call, content: &mut dyn Content) -> PieceResult {
        let slice = |span: &Span| &self.bytes[span.clone()];
        let piece = match item {
            Call::Omitted(what) => return content.omitted(&String::from_utf8_lossy(slice(what))),
            Call::About(name, value) => return content.about(slice(name), slice(value)),
            Call::Library(code) => return content.library(slice(code)),
            Call::Database(db) => return content.database(*db),
            Call::Size(db, keys) => {
                content.size(*db, *keys);
                return Ok(());
            }
            Call::KeyUse(usage) => {
                content.key_use(*usage);
                return Ok(());
            }
            Call::Offset(_) => return Ok(()),
            Call::Key { db, key, expiry, kind } => {
                return content.key(Head { db: *db, key: slice(key), expiry: *expiry, kind: *kind });
            }
            Call::ModuleKey { db, key, expiry, id } => {
                return content.module_key(ModuleHead { db: *db, key: slice(key), expiry: *expiry, id: *id });
            }
            Call::ModuleField(field) => return content.module_field(*field),
            Call::ModuleBytes { len, at, part } => {
                return content.module_field(Field::Bytes { len: *len, at: *at, part: slice(part) });
            }
            Call::EndKey => return content.end_key(),
            Call::Text(text) => Piece::Text(slice(text)),
            Call::Item(item) => Piece::Item(slice(item)),
            Call::Scored(score, member) => Piece::Scored(*score, slice(member)),
            Call::Field { name, value, expiry } => {
                Piece::Field { name: slice(name), value: slice(value), expiry: *expiry }
            }
            Call::Entry(id, fields) => {
                let fields: Vec<&[u8]> = fields.iter().map(slice).collect();
                return content.piece(Piece::Entry(*id, &fields));
            }
            Call::Stream(state) => Piece::Stream(*state),
            Call::Group { name, last, read } => Piece::Group { name: slice(name), last: *last, read: *read },
            Call::Consumer { name, seen_ms, active_ms } => {
                Piece::Consumer { name: slice(name), seen_ms: *seen_ms, active_ms: *active_ms }
            }
            Call::Pending { id, delivered_ms, count } => {
                Piece::Pending { id: *id, delivered_ms: *delivered_ms, count: *count }
            }
        };
        content.piece(piece)
    }
}

/// The queued batches and the final result.
struct Queue<R> {
    batches: VecDeque<Batch>,
    result: Option<Result<R>>,
    /// Whether the caller has stopped consuming.
    is_closed: bool,
}

struct Channel<R> {
    queue: Mutex<Queue<R>>,
    changed: Condvar,
}

/// Records calls on the reader thread and sends them in batches.
struct Sender<R> {
    channel: Arc<Channel<R>>,
    batch: Batch,
    streams_strings: bool,
}

impl<R> Sender<R> {
    /// Sends the batch if it is large enough or `force` is set. Blocks while the queue is full.
    fn send(&mut self, force: bool) -> PieceResult {
        if !force && self.batch.bytes.len() < BATCH_BYTES && self.batch.items.len() < BATCH_ITEMS {
            return Ok(());
        }
        let mut queue = self.channel.queue.lock();
        while queue.batches.len() >= BATCHES_MAX && !queue.is_closed {
            self.channel.changed.wait(&mut queue);
        }

        if queue.is_closed {
            return Err(PieceError::Failed(Error::closed()));
        }
        queue.batches.push_back(std::mem::take(&mut self.batch));
        drop(queue);
        self.channel.changed.notify_all();
        Ok(())
    }

    fn add(&mut self, item: Call) -> PieceResult {
        self.batch.items.push(item);
        self.send(false)
    }
}

impl<R> Content for Sender<R> {
    fn streams_strings(&self) -> bool {
        self.streams_strings
    }

    fn omitted(&mut self, what: &str) -> PieceResult {
        let what = self.batch.put(what.as_bytes());
        self.add(Call::Omitted(what))
    }

    fn about(&mut self, name: &[u8], value: &[u8]) -> PieceResult {
        let item = Call::About(self.batch.put(name), self.batch.put(value));
        self.add(item)
    }

    fn library(&mut self, code: &[u8]) -> PieceResult {
        let code = self.batch.put(code);
        self.add(Call::Library(code))
    }

    fn database(&mut self, db: u64) -> PieceResult {
        self.add(Call::Database(db))
    }

    fn size(&mut self, db: u64, keys: u64) {
        self.batch.items.push(Call::Size(db, keys));
    }

    fn offset(&mut self, offset: u64) {
        self.batch.items.push(Call::Offset(offset));
    }

    fn key_use(&mut self, usage: KeyUse) {
        self.batch.items.push(Call::KeyUse(usage));
    }

    fn key(&mut self, Head { db, key, expiry, kind }: Head<'_>) -> PieceResult {
        let key = self.batch.put(key);
        self.add(Call::Key { db, key, expiry, kind })
    }

    fn piece(&mut self, piece: Piece<'_>) -> PieceResult {
        self.batch.put_piece(piece);
        self.send(false)
    }

    fn module_key(&mut self, ModuleHead { db, key, expiry, id }: ModuleHead<'_>) -> PieceResult {
        let key = self.batch.put(key);
        self.add(Call::ModuleKey { db, key, expiry, id })
    }

    fn module_field(&mut self, field: Field<'_>) -> PieceResult {
        let item = match field {
            Field::Begin(id) => Call::ModuleField(Field::Begin(id)),
            Field::Integer(number) => Call::ModuleField(Field::Integer(number)),
            Field::Double(number) => Call::ModuleField(Field::Double(number)),
            Field::Bytes { len, at, part } => Call::ModuleBytes { len, at, part: self.batch.put(part) },
            Field::End => Call::ModuleField(Field::End),
        };
        self.add(item)
    }

    fn end_key(&mut self) -> PieceResult {
        self.add(Call::EndKey)
    }
}

/// Runs `read` on a background thread, forwarding what it decodes to `content` and calling `tick` periodically. Returns
/// the result of `read`. Errors refer to the file as `name`.
///
/// # Errors
/// Fails if `read` fails or `content` rejects an item, in which case the rest is not read.
pub fn read_beside<R: Send + 'static>(
    env: &Env,
    name: &Path,
    read: impl FnOnce(&mut dyn Content) -> Result<R> + Send + 'static,
    content: &mut dyn Content,
    tick: &mut dyn FnMut(),
) -> Result<R> {
    let queue = Queue { batches: VecDeque::new(), result: None, is_closed: false };
    let channel: Arc<Channel<R>> = Arc::new(Channel { queue: Mutex::new(queue), changed: Condvar::default() });
    let mut sender =
        Sender { channel: channel.clone(), batch: Batch::default(), streams_strings: content.streams_strings() };
    let thread = env.spawn("rdb-reader", move || {
        let read = read(&mut sender);
        let sent = sender.send(true);
        let mut queue = sender.channel.queue.lock();
        queue.result = Some(match sent {
            Ok(()) => read,
            Err(_) => Err(Error::closed()),
        });
        drop(queue);
        sender.channel.changed.notify_all();
    });
    let thread = thread.map_err(|error| Error::io("start a thread for", name, error))?;
    let outcome = replay_all(&channel, name, content, tick);
    channel.queue.lock().is_closed = true;
    channel.changed.notify_all();
    assert!(thread.join(), "the reader thread panicked");
    outcome
}

/// Replays every batch on `content` and returns the reader thread's result.
fn replay_all<R>(channel: &Channel<R>, name: &Path, content: &mut dyn Content, tick: &mut dyn FnMut()) -> Result<R> {
    let mut offset = 0;
    loop {
        let mut queue = channel.queue.lock();
        let batch = loop {
            match queue.batches.pop_front() {
                Some(batch) => break batch,
                None if queue.result.is_some() => return queue.result.take().expect("checked by the guard"),
                None => channel.changed.wait(&mut queue),
            }
        };

        drop(queue);
        channel.changed.notify_all();
        tick();
        for item in &batch.items {
            if let Call::Offset(at) = item {
                offset = *at;
            }
            batch.replay(item, content).map_err(|rejection| match rejection {
                PieceError::Wrong(what) => Error::persistence(name, offset, what),
                PieceError::Failed(error) => error,
            })?;
        }
    }
}
