//! [`Failure`]: an operator-facing error.

use std::{fmt, io};

use crate::runtime::tasks::Abandoned;

/// An error message that states the cause and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(String);

/// Creates a [`Failure`] from a format string.
#[doc(hidden)]
#[macro_export]
macro_rules! failure {
    ($($text:tt)*) => {
        $crate::membership::Failure::from(format!($($text)*))
    };
}

impl Failure {
    /// Prefixes the message with the setting, file or line that caused it.
    pub fn about(self, context: impl fmt::Display) -> Failure {
        Failure(format!("{context}: {self}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

macro_rules! from_displayed {
    ($($type:ty),*) => {$(
        impl From<$type> for Failure {
            fn from(error: $type) -> Failure {
                Failure(error.to_string())
            }
        }
    )*};
}

from_displayed!(&str, String, io::Error, aidb_engine::base::Error, Abandoned);

/// Needed by the public functions that have always returned `String` errors.
impl From<Failure> for String {
    fn from(error: Failure) -> String {
        error.0
    }
}
