//! Exports and imports streams.

use super::format::{self, Pending, decode_entry, encode_entry};
use super::group::{Group, walk_groups};
use super::handle::Stream;
use super::id::Id;
use crate::command::db::damaged;
use crate::command::types::transfer::{GATHERED_BYTES_MAX, Importer, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape, StreamId, StreamState};
use std::ops::ControlFlow;

impl From<StreamId> for Id {
    fn from(id: StreamId) -> Id {
        Id { ms: id.ms, seq: id.seq }
    }
}

impl From<Id> for StreamId {
    fn from(id: Id) -> StreamId {
        StreamId { ms: id.ms, seq: id.seq }
    }
}

/// Adapts a scan to a fallible callback, stopping at the first error and returning it.
fn try_scan(walk: impl FnOnce(&mut dyn FnMut(Outcome) -> ControlFlow<()>) -> Outcome) -> Outcome {
    let mut result = Ok(());
    walk(&mut |step| {
        result = step;
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result
}

/// Exports the stream at `key`, including its consumer groups.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(stream) = Stream::open(ctx, key)? else { return Ok(()) };
    receiver.begin(Shape { kind: Kind::Stream, len: stream.len, first_expiry: None });
    try_scan(|step| {
        stream.walk(ctx, (Id::MIN, Id::MAX), false, &mut |id, value| {
            let Some((_, parts)) = decode_entry(value) else {
                return step(Err(damaged("malformed stream entry").into()));
            };
            let fields: Vec<&[u8]> = parts.collect();
            step(receiver.piece(Piece::Entry(id.into(), &fields)).map_err(Failure::from))
        })
    })?;

    let format::Payload { last, deleted, added, .. } = stream.head;
    receiver.piece(Piece::Stream(StreamState { last: last.into(), max_deleted: deleted.into(), added }))?;
    walk_groups(ctx, &stream, &mut |group| export_group(ctx, group, receiver))
}

fn export_group(ctx: &Ctx<'_>, group: &Group<'_>, receiver: &mut dyn Receiver) -> Outcome {
    receiver.piece(Piece::Group { name: group.name, last: group.head.last.into(), read: group.head.read })?;
    let mut owned = 0;
    group.walk_consumers(ctx, &mut |_, consumer| {
        owned += consumer.pending;
        Ok(())
    })?;

    if owned < group.head.pending {
        try_scan(|step| {
            group.walk(ctx, (Id::MIN, Id::MAX), &mut |id, pending| {
                let piece = Piece::Pending { id: id.into(), delivered_ms: 0, count: pending.count };
                step(if pending.owner().is_none() { receiver.piece(piece).map_err(Failure::from) } else { Ok(()) })
            })
        })?;
    }

    group.walk_consumers(ctx, &mut |name, consumer| {
        receiver.piece(Piece::Consumer { name, seen_ms: consumer.seen, active_ms: consumer.active })?;
        try_scan(|step| {
            group.walk_owned(ctx, consumer, Id::MIN, &mut |id| {
                let pending = group.pending(ctx, id).and_then(|pending| {
                    let Pending { time, count, .. } =
                        pending.ok_or_else(|| damaged("a consumer has an entry that is not pending"))?;
                    Ok(receiver.piece(Piece::Pending { id: id.into(), delivered_ms: time, count })?)
                });
                step(pending)
            })
        })
    })
}

/// An owned copy of a stream piece (such as an entry, group or consumer), buffered for import.
#[derive(Debug)]
enum Part {
    Entry(Id, Vec<u8>),
    State(StreamState),
    Group { name: Vec<u8>, last: Id, read: Option<u64> },
    Consumer { name: Vec<u8>, seen: u64, active: Option<u64> },
    Pending { id: Id, time: u64, count: u64 },
}

/// Buffers a stream's pieces and imports them in batches.
#[derive(Debug, Default)]
pub(super) struct Parts {
    parts: Vec<Part>,
    bytes: usize,
    /// The group and consumer that subsequent pieces belong to.
    group: Option<Vec<u8>>,
    consumer: Option<Vec<u8>>,
}

impl Importer for Parts {
    fn gather(&mut self, piece: Piece<'_>) -> bool {
        let part = match piece {
            Piece::Entry(id, fields) => Part::Entry(id.into(), encode_entry(fields)),
            Piece::Stream(state) => Part::State(state),
            Piece::Group { name, last, read } => Part::Group { name: name.to_vec(), last: last.into(), read },
            Piece::Consumer { name, seen_ms, active_ms } => {
                Part::Consumer { name: name.to_vec(), seen: seen_ms, active: active_ms }
            }
            Piece::Pending { id, delivered_ms, count } => Part::Pending { id: id.into(), time: delivered_ms, count },
            other => unreachable!("{other:?} is not part of a stream"),
        };
        self.bytes += size_of::<Part>() + if let Part::Entry(_, value) = &part { value.len() } else { 0 };
        self.parts.push(part);
        self.bytes >= GATHERED_BYTES_MAX
    }

    fn gathered(&self) -> usize {
        self.bytes
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        self.bytes = 0;
        let parts = std::mem::take(&mut self.parts);
        let previous_group = std::mem::take(&mut self.group);
        let mut stream = match Stream::open(ctx, key)? {
            Some(stream) => stream,
            None => Stream::new(ctx, key)?,
        };
        let mut group = previous_group.as_ref().map_or(Ok(None), |name| Group::open(ctx, &stream, name))?;

        for part in &parts {
            match part {
                Part::Entry(id, value) => {
                    if *id == Id::MIN {
                        return Err(Failure::Text("ERR an entry of a stream has no id"));
                    }
                    stream.add_value(ctx, *id, value.clone());
                    stream.head.last = *id;
                }
                Part::State(state) => {
                    stream.head.last = state.last.into();
                    stream.head.deleted = state.max_deleted.into();
                    stream.head.added = state.added;
                }
                Part::Group { name, last, read } => {
                    if let Some(group) = group.take() {
                        group.store(ctx)?;
                    }
                    if Group::open(ctx, &stream, name)?.is_some() {
                        return Err(Failure::Text("ERR a stream has a group twice"));
                    }
                    group = Some(Group::new(&mut stream, name, *last, *read));
                    self.consumer = None;
                }
                part => self.put_pending(ctx, group.as_mut().ok_or(MISSING_GROUP)?, part)?,
            }
        }

        if let Some(group) = group {
            self.group = Some(group.name.to_vec());
            group.store(ctx)?;
        }
        stream.store(ctx)
    }
}

impl Parts {
    /// Adds a consumer to the group, or a pending entry to the most recently added consumer.
    fn put_pending(&mut self, ctx: &mut Ctx<'_>, group: &mut Group<'_>, part: &Part) -> Outcome {
        match part {
            Part::Consumer { name, seen, active } => {
                if group.consumer(ctx, name)?.is_some() {
                    return Err(Failure::Text("ERR a group has a consumer twice"));
                }
                group.add_consumer(name, *seen);
                if let Some(consumer) = group.consumer(ctx, name)? {
                    consumer.active = *active;
                }
                self.consumer = Some(name.clone());
                Ok(())
            }
            Part::Pending { id, time, count } => {
                let pending = match self.consumer.clone() {
                    Some(consumer) => Pending { time: (*time).min(i64::MAX as u64), count: *count, consumer },
                    None => Pending::unowned(*count),
                };
                group.assign(ctx, *id, None, &pending)
            }
            _ => Err(MISSING_GROUP),
        }
    }
}

const MISSING_GROUP: Failure = Failure::Text("ERR a stream has consumers without a group");
