//! Decodes a postcard value for an observer that needs to know the current byte offset.

use super::{ReadObserver, Tracer};
use crate::typed::CodecError;
use crate::typed::postcard_codec::check_nothing_left;
use crate::typed::postcard_error::decode_error;
use postcard::UnexpectedEnd;
use serde::de::{DeserializeOwned, DeserializeSeed};
use std::cell::Cell;
use std::convert::Infallible;

pub(in crate::typed) struct Input<'a> {
    pub(in crate::typed) bytes: &'a [u8],
    /// The number of bytes that the deserializer has consumed.
    pub(in crate::typed) offset: Cell<usize>,
}

impl<'a> Input<'a> {
    pub(in crate::typed) fn new(bytes: &'a [u8]) -> Self {
        Input { bytes, offset: Cell::new(0) }
    }

    /// Runs `decode` with a new tracer, until its outcome is that of a plain read.
    pub(in crate::typed) fn observe<T, O: ReadObserver>(
        &self,
        new: impl Fn() -> Tracer<O>,
        decode: impl for<'t> Fn(&'t Input<'t>, &'t Tracer<dyn ReadObserver + 't>) -> T,
    ) -> (T, O) {
        loop {
            self.offset.set(0);
            let tracer = new();
            let decoded = decode(self, &tracer);
            if !tracer.has_learned.get() {
                return (decoded, tracer.observer.into_inner());
            }
        }
    }
}

#[inline(never)]
pub(in crate::typed) fn decode<'a, V: DeserializeOwned>(
    input: &'a Input<'a>,
    tracer: &'a Tracer<dyn ReadObserver + 'a>,
) -> Result<V, CodecError> {
    let value = tracer.root().deserialize(&mut postcard::Deserializer::from_flavor(input)).map_err(decode_error)?;
    check_nothing_left(&input.bytes[input.offset.get()..]).map(|()| value)
}

impl<'a> postcard::de_flavors::Flavor<'a> for &'a Input<'a> {
    type Remainder = ();
    type PopError = UnexpectedEnd;
    type FinalizeError = Infallible;

    #[inline]
    fn pop(&mut self) -> Result<u8, UnexpectedEnd> {
        self.try_take_n(1).map(|bytes| bytes[0])
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        Some(self.bytes.len() - self.offset.get())
    }

    #[inline]
    fn try_take_n(&mut self, len: usize) -> Result<&'a [u8], UnexpectedEnd> {
        let offset = self.offset.get();
        let taken = self.bytes[offset..].get(..len).ok_or(UnexpectedEnd)?;
        self.offset.set(offset + len);
        Ok(taken)
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
