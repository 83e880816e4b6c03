//! Terminates a long-running command on SIGTERM or SIGINT, which a container's init process would otherwise ignore.

use std::io;
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};

/// Installs SIGTERM and SIGINT handlers that remove the `scratch` directory and exit with 128 plus the signal number.
pub(crate) fn exit_on_signal(scratch: Option<PathBuf>) -> Result<(), String> {
    listen(scratch).map_err(|error| format!("cannot listen for signals: {error}"))
}

fn listen(scratch: Option<PathBuf>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let _entered = runtime.enter();
        let mut signals = signal(kind)?;
        let scratch = scratch.clone();
        runtime.spawn(async move {
            signals.recv().await;
            // Retry, because the command is still running and may create more files.
            let removal_needs_retry =
                |dir| std::fs::remove_dir_all(dir).is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty);
            while scratch.as_ref().is_some_and(removal_needs_retry) {}
            std::process::exit(128 + kind.as_raw_value());
        });
    }
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>())).map(drop)
}
