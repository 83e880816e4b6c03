//! [`Rights`]: what a client may do, for commands that do more than their request says.
//!
//! The layer above checks each request before it executes it. Scripts call further commands, `SORT` reads keys that follow from elements,
//! and a blocked command runs when others have changed a key. These ask here.

use crate::command::registry::Spec;
use std::fmt;

/// The rights of a client.
pub trait Rights: fmt::Debug + Send + Sync {
    /// Checks a command that a script calls.
    ///
    /// # Errors
    /// The client may not send this request: the text of the error.
    fn check_call(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Vec<u8>>;

    /// Returns true if the client may still send this request.
    fn permits(&self, command: &Spec, args: &[&[u8]]) -> bool;

    /// Returns true if the client may send this request and read every key.
    fn reads_all_keys(&self, args: &[&[u8]]) -> bool;
}
