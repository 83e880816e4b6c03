//! Error types: [`AikvError`] for the application, [`ServerError`] for the operator and [`ReplyError`] for the client.

use std::fmt;

pub(crate) use aidb_consensus::failure;
pub(crate) use aidb_consensus::membership::Failure as ServerError;

/// The reason that a call to this crate failed. The message names the cause and the remedy.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum AikvError {
    /// A setting is unknown or invalid.
    Config(String),
    /// The server cannot bind its addresses or open its data.
    Start(String),
    /// An RDB or AOF file cannot be read or written.
    Persistence(aidb_engine::Error),
}

impl fmt::Display for AikvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AikvError::Config(message) | AikvError::Start(message) => f.write_str(message),
            AikvError::Persistence(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for AikvError {}

/// The reason that a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReplyError {
    /// The request was rejected and had no effect. Holds the reply text, which starts with a code such as `ERR`.
    Refused(Vec<u8>),
    /// The change may still take effect, because a leader may have started it.
    UnknownOutcome,
}

impl ReplyError {
    /// Creates a rejection with the `ERR` prefix.
    pub(crate) fn because(why: impl fmt::Display) -> ReplyError {
        format!("ERR {why}").into()
    }

    /// Returns the message without its `ERR` prefix.
    pub(crate) fn reason(&self) -> String {
        self.to_string().trim_start_matches("ERR ").to_owned()
    }
}

impl AsRef<[u8]> for ReplyError {
    fn as_ref(&self) -> &[u8] {
        match self {
            ReplyError::Refused(text) => text,
            ReplyError::UnknownOutcome => aidb_redis::command::refusals::UNKNOWN_OUTCOME.0.as_bytes(),
        }
    }
}

impl fmt::Display for ReplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.as_ref()))
    }
}

macro_rules! from_text {
    ($($type:ty),*) => {$(
        impl From<$type> for ReplyError {
            fn from(text: $type) -> ReplyError {
                ReplyError::Refused(text.into())
            }
        }
    )*};
}

from_text!(&str, String, &[u8], Vec<u8>);
