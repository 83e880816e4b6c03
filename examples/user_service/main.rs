//! An axum service that stores users, with a unique email index, pagination and graceful shutdown.
//!
//! ```sh
//! cargo run --example user_service -- [DIRECTORY] [ADDRESS]
//! curl localhost:3000/users --json '{"name": "Ada", "email": "ada@example.org"}'
//! curl 'localhost:3000/users?after=0&limit=10'
//! curl localhost:3000/emails/ada@example.org
//! ```

mod service;
#[cfg(test)]
mod tests;

use aidb::DB;
use std::io;
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> io::Result<()> {
    tracing_subscriber::fmt().init();
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().unwrap_or_else(|| "user-data".into());
    let address = arguments.next().unwrap_or_else(|| "127.0.0.1:3000".into());

    let shutdown = shutdown_signal()?;
    let db = DB::builder(directory).memory(256 << 20).open_async().await?;
    let listener = TcpListener::bind(address).await?;
    tracing::info!(address = %listener.local_addr()?, "listening");
    service::serve(listener, db, shutdown).await
}

/// Returns a future that completes on Ctrl-C or `SIGTERM`.
#[cfg(unix)]
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Returns a future that completes on Ctrl-C.
#[cfg(windows)]
fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        interrupt.recv().await;
    })
}
