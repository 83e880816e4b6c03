//! [`MessageCodec`]: values that another process decodes, possibly with another release of their type.
//!
//! Each value travels with the [shape](super::shape) of all values that its sender has encoded so far, and the receiver
//! checks it as it would a row against a map's record.

use super::catalog::MapTypes;
use super::shape::{RecordedShape, Shape, ShapeGraph, ShapeGuard, StoredShapes};
use super::{Codec, CodecError, EncodeValue, MapDef};
use crate::env::{RwLock, StdEnv};
use std::sync::Arc;

/// A sender's shape changes only until it has used every part of its type, so few are in use at a time.
const SENDERS_MAX: usize = 32;
/// Stands for the map in a guard's errors.
const NAME: &str = "message";

/// Encodes and decodes one type. Callers pass that type to each method. No application code runs under its locks.
pub struct MessageCodec {
    /// `None` if the codec cannot misread a value.
    writer: Option<(&'static Shape, ShapeGuard)>,
    sent: RwLock<StdEnv, (ShapeGraph, Arc<[u8]>)>,
    readers: RwLock<StdEnv, Vec<ShapeReader>>,
}

/// An encoded shape that has arrived lately, and its guard.
type ShapeReader = (Vec<u8>, Arc<ShapeGuard>);

fn new_guard(shape: &'static Shape) -> ShapeGuard {
    ShapeGuard::new(NAME, 1, shape, true)
}

impl MessageCodec {
    /// Returns a codec that has yet to see a value.
    pub fn new<V, C: Codec<V>>() -> MessageCodec {
        let shape = MapTypes::of(MapDef::<u8, V, C>::new(NAME)).values.shape;
        let writer = shape.map(|shape| (shape, new_guard(shape)));
        MessageCodec { writer, sent: RwLock::<StdEnv, _>::default(), readers: RwLock::<StdEnv, _>::default() }
    }

    /// Returns the encoded value, and the encoded shape to send along, which may be empty.
    pub fn encode<V, C>(&self, value: &(impl EncodeValue<V, C> + ?Sized)) -> Result<(Vec<u8>, Arc<[u8]>), CodecError> {
        let mut bytes = Vec::new();
        value.encode_value(&mut bytes)?;
        if let Some((_, guard)) = &self.writer
            && let Some(parts) = guard.unrecorded(&bytes, None, &|| value.emitted_value_parts())?
        {
            self.add_parts(guard, &parts)?;
        }
        Ok((bytes, self.sent.read().1.clone()))
    }

    #[cold]
    fn add_parts(&self, guard: &ShapeGuard, parts: &ShapeGraph) -> crate::Result<()> {
        let mut sent = self.sent.write();
        let recorded = RecordedShape { graph: sent.0.clone(), is_partial: false };
        let extended = std::cell::Cell::new(None);
        let save = |graph: &ShapeGraph| {
            extended.set(Some(graph.clone()));
            Ok(())
        };
        guard.record(parts, &recorded, &|| Ok(Box::new(std::iter::empty())), &[], &save)?;
        if let Some(graph) = extended.take() {
            let encoded = graph.encode().into();
            *sent = (graph, encoded);
        }
        Ok(())
    }

    /// Decodes a value, unless its sender's `shape` shows that it was written as another type.
    pub fn decode<V, C: Codec<V>>(&self, value: &[u8], shape: &[u8]) -> Result<V, CodecError> {
        self.check(value, shape)?;
        C::decode(value)
    }

    fn check(&self, value: &[u8], shape: &[u8]) -> Result<(), CodecError> {
        let (Some((own, _)), false) = (&self.writer, shape.is_empty()) else { return Ok(()) };
        let known = self.readers.read().iter().find(|(other, _)| other == shape).map(|(_, guard)| guard.clone());
        let guard = match known {
            Some(guard) => guard,
            None => self.add_reader(own, shape)?,
        };
        let checked = guard.check_read(value, None)?;
        checked.map_err(|difference| format!("it was written with another type: {difference}").into())
    }

    #[cold]
    fn add_reader(&self, own: &'static Shape, shape: &[u8]) -> crate::Result<Arc<ShapeGuard>> {
        let guard = Arc::new(new_guard(own));
        guard.postpone(StoredShapes { graph: Some(shape.to_vec()), legacy: Vec::new() }.decode()?);

        let mut readers = self.readers.write();
        if readers.len() == SENDERS_MAX {
            readers.remove(0);
        }
        readers.push((shape.to_vec(), guard.clone()));
        Ok(guard)
    }
}
