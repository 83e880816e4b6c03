//! [`planted!`](crate::planted), the one form of a planted bug.

/// Runs a statement if the planted bug `name` is on: `planted!(env, "raft_ack_before_sync" => return Ok(lsn))`.
///
/// With `=> let x = value` the bug replaces the value of the variable `x`, which need not be mutable.
///
/// The code around it is the correct path. The whole statement can be deleted without a change to another line.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($env:expr, $name:literal => let $variable:ident = $wrong:expr) => {
        let $variable = if $env.planted($name) { $wrong } else { $variable };
    };
    ($env:expr, $name:literal => $bug:expr) => {
        if $env.planted($name) {
            $bug;
        }
    };
}
