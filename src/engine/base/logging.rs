//! The `tracing` macros for the crates below `aidb`.
//!
//! Applications filter events by public module path, as in `aidb::lsm=debug`, but `tracing` would use the name of the
//! crate that holds the code. These macros replace that name with `aidb`.

pub use crate::{
    log_debug as debug, log_debug_span as debug_span, log_error as error, log_info as info, log_warn as warn,
};
pub use tracing;

const PUBLIC_CRATE: &[u8] = b"aidb";

/// Returns the length of the target for `module_path`.
pub const fn target_len(module_path: &str) -> usize {
    let mut crate_len = 0;
    while crate_len < module_path.len() && module_path.as_bytes()[crate_len] != b':' {
        crate_len += 1;
    }
    module_path.len() - crate_len + PUBLIC_CRATE.len()
}

/// Returns the target for `module_path`. `LEN` is its [`target_len`].
pub const fn target<const LEN: usize>(module_path: &str) -> [u8; LEN] {
    let mut target = [0; LEN];
    let (crate_name, modules) = target.split_at_mut(PUBLIC_CRATE.len());
    crate_name.copy_from_slice(PUBLIC_CRATE);
    modules.copy_from_slice(module_path.as_bytes().split_at(module_path.len() - modules.len()).1);
    target
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_with_target {
    ($macro:ident, $($arguments:tt)+) => {{
        const LEN: usize = $crate::base::logging::target_len(module_path!());
        const BYTES: [u8; LEN] = $crate::base::logging::target(module_path!());
        const TARGET: &str = match str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => unreachable!(),
        };
        $crate::base::logging::tracing::$macro!(target: TARGET, $($arguments)+)
    }};
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_debug {
    ($($arguments:tt)+) => { $crate::log_with_target!(debug, $($arguments)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_debug_span {
    ($($arguments:tt)+) => { $crate::log_with_target!(debug_span, $($arguments)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_error {
    ($($arguments:tt)+) => { $crate::log_with_target!(error, $($arguments)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_info {
    ($($arguments:tt)+) => { $crate::log_with_target!(info, $($arguments)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_warn {
    ($($arguments:tt)+) => { $crate::log_with_target!(warn, $($arguments)+) };
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_target_is_the_public_module_path() {
        let span = tracing::subscriber::with_default(tracing_subscriber::registry(), || super::debug_span!("test"));
        assert_eq!(span.metadata().unwrap().target(), "aidb::base::logging::tests");
    }
}
