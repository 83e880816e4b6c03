//! The two errors of the server: a [`ServerError`] is for the operator, and a [`ReplyError`] for the client that has sent a request.

use std::{fmt, io};

use crate::server::host::Abandoned;

/// A failure of the server, in words that name the thing and the way out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerError(String);

/// Formats a [`ServerError`].
macro_rules! failure {
    ($($text:tt)*) => {
        $crate::server::error::ServerError::from(format!($($text)*))
    };
}

pub(crate) use failure;

impl ServerError {
    /// Puts the setting, file or line that has failed in front of the text.
    pub(crate) fn about(self, thing: impl fmt::Display) -> ServerError {
        ServerError(format!("{thing}: {self}"))
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

macro_rules! from_displayed {
    ($($type:ty),*) => {$(
        impl From<$type> for ServerError {
            fn from(error: $type) -> ServerError {
                ServerError(error.to_string())
            }
        }
    )*};
}

from_displayed!(&str, String, io::Error, crate::base::Error, Abandoned);

/// Released functions return their errors as text.
impl From<ServerError> for String {
    fn from(error: ServerError) -> String {
        error.0
    }
}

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
            ReplyError::UnknownOutcome => {
                b"ERR the outcome is unknown: the change may still take effect when a majority of the nodes runs"
            }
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
