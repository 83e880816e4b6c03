//! The [`planted!`](crate::planted) macro, which defines the deliberate bugs that the test checkers must detect.

/// Runs a statement if the planted bug `name` is on: `planted!(env, "raft_ack_before_sync" => return Ok(lsn))`.
///
/// With `=> let x = value` the bug replaces the value of the variable `x`, which need not be mutable.
///
/// The surrounding code is the correct path, so the invocation can be deleted without touching any other line.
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
