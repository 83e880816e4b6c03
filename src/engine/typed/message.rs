//! [`MessageCodec`]: values that another process decodes, possibly with another release of their type.
//!
//! A `Postcard` value travels with its sender's encoded [shape](super::shape). That usually equals the receiver's, and
//! otherwise the two have to agree.

use super::shape::Shape;
use super::{Codec, CodecError};

/// Describes one type to other processes, and checks what they send against it.
pub struct MessageCodec {
    /// `None` if the type has no schema.
    shape: Option<Shape>,
    encoded_shape: Vec<u8>,
}

impl MessageCodec {
    /// Returns the codec for values of type `V`.
    pub fn new<V, C: Codec<V>>() -> MessageCodec {
        let shape = C::shape().schema().cloned();
        MessageCodec { encoded_shape: shape.as_ref().map(Shape::encode).unwrap_or_default(), shape }
    }

    /// Returns the shape to send with each value, which may be empty.
    pub fn shape(&self) -> &[u8] {
        &self.encoded_shape
    }

    /// Fails if the `sender`'s shape shows that this type would take its values for something else.
    pub fn check(&self, sender: &[u8]) -> Result<(), CodecError> {
        match &self.shape {
            Some(own) if !sender.is_empty() && sender != self.encoded_shape => Shape::decode(sender)?
                .check_agrees(own)
                .map_err(|difference| format!("it was written with another type: {difference}").into()),
            _ => Ok(()),
        }
    }
}
