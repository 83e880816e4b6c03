//! Server error types: [`ServerError`] is reported to the operator and [`ReplyError`] to the client.

use std::fmt;

pub(crate) use crate::failure;
pub(crate) use crate::membership::Failure as ServerError;

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReplyError {
    /// It is refused, and has had no effect. The text of the reply begins with a code such as `ERR`.
    Refused(Vec<u8>),
    /// A leader may have begun the change, so that it may still take effect.
    UnknownOutcome,
}

impl ReplyError {
    /// Refuses a request with the code `ERR`.
    pub(crate) fn because(why: impl fmt::Display) -> ReplyError {
        format!("ERR {why}").into()
    }

    /// Returns the text without the code `ERR`.
    pub(crate) fn reason(&self) -> String {
        self.to_string().trim_start_matches("ERR ").to_owned()
    }
}

impl AsRef<[u8]> for ReplyError {
    fn as_ref(&self) -> &[u8] {
        match self {
            ReplyError::Refused(text) => text,
            ReplyError::UnknownOutcome => crate::command::refusals::UNKNOWN_OUTCOME.0.as_bytes(),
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
