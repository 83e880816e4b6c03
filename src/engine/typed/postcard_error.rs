//! Explains postcard's errors, whose own messages are just the names of their variants.

use super::CodecError;
use postcard::{DecodeError, DeserializerError, SerdeCustomError, SerializerError, UnexpectedEnd};
use std::convert::Infallible;

#[cold]
pub(super) fn encode_error(error: SerializerError<Infallible, Infallible>) -> CodecError {
    match error {
        SerializerError::SeqLengthUnknown => {
            "postcard needs the length of a list or map in advance, so collect it first and avoid `flatten`".into()
        }
        SerializerError::Custom(custom) => custom_error(&custom, "the type's `Serialize` has failed"),
        other => other.into(),
    }
}

#[cold]
pub(super) fn decode_error(error: DeserializerError<UnexpectedEnd, Infallible>) -> CodecError {
    match error {
        DeserializerError::Decode(DecodeError::Pop(_)) => "the value ends before the type does".into(),
        DeserializerError::Decode(DecodeError::BadVarint) => "an integer is too large for its type".into(),
        DeserializerError::Decode(DecodeError::BadBool) => "a bool is neither 0 nor 1".into(),
        DeserializerError::Decode(DecodeError::BadOption) => "an option's tag is neither 0 nor 1".into(),
        DeserializerError::Decode(DecodeError::BadUtf8) => "a string is not valid UTF-8".into(),
        DeserializerError::Decode(DecodeError::BadChar) => "a char is not a single UTF-8 character".into(),
        DeserializerError::UnsupportedDeserAny
        | DeserializerError::UnsupportedDeserIdent
        | DeserializerError::UnsupportedDeserIgnoredAny => {
            "the type needs a self-describing format, such as `Json`".into()
        }
        DeserializerError::Custom(custom) => custom_error(&custom, "the type's `Deserialize` has rejected the value"),
        other => other.into(),
    }
}

/// Postcard keeps the message only if the application enables its `custom-errors` feature.
fn custom_error(error: &SerdeCustomError, fallback: &str) -> CodecError {
    error.message().unwrap_or(fallback).into()
}

#[cfg(test)]
mod tests {
    use crate::typed::{Codec, Postcard};

    fn message<V>(bytes: &[u8]) -> String
    where
        Postcard: Codec<V>,
    {
        <Postcard as Codec<V>>::decode(bytes).map(drop).unwrap_err().to_string()
    }

    #[test]
    fn decode_errors_name_their_cause() {
        assert_eq!(message::<(u8, u8)>(&[1]), "the value ends before the type does");
        assert_eq!(message::<u16>(&[0xff; 4]), "an integer is too large for its type");
        assert_eq!(message::<bool>(&[2]), "a bool is neither 0 nor 1");
        assert_eq!(message::<Option<u8>>(&[2, 0]), "an option's tag is neither 0 nor 1");
        assert_eq!(message::<String>(&[1, 0xff]), "a string is not valid UTF-8");
        assert_eq!(message::<char>(b"\x02ab"), "a char is not a single UTF-8 character");
        assert_eq!(message::<std::num::NonZeroU8>(&[0]), "the type's `Deserialize` has rejected the value");
    }
}
