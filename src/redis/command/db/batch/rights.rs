//! [`Rights`]: permission checks for commands that do more than their arguments reveal.
//!
//! The layer above checks every request before executing it. Three cases need another check through this trait: scripts
//! call other commands, `SORT` reads keys derived from elements, and a blocked command runs later, when another client
//! changes its key.

use crate::command::registry::Spec;
use std::fmt;

/// A client's permissions.
pub trait Rights: fmt::Debug + Send + Sync {
    /// Checks whether the client may run a command from a script.
    ///
    /// # Errors
    /// Returns the error message if the client is not permitted to send this request.
    fn check_call(&self, command: &Spec, args: &[&[u8]]) -> Result<(), Vec<u8>>;

    /// Returns true if the client may still send this request.
    fn permits(&self, command: &Spec, args: &[&[u8]]) -> bool;

    /// Returns true if the client may send this request and read every key.
    fn reads_all_keys(&self, args: &[&[u8]]) -> bool;

    /// Returns true if the client is connected to a cluster's TLS port.
    fn has_tls(&self) -> bool {
        false
    }
}
