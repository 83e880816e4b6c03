//! A worker: leases jobs and "transcodes" them to upper case, until it receives SIGTERM.

use crate::queue::{LONG_POLL, Lease};
use aidb::buggify;
use aidb::env::planted;
use aidb_sim::signal::unix::{SignalKind, signal};
use aidb_sim::{SimResult, http};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const TIME_PER_WORD: Duration = Duration::from_secs(1);
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

pub(crate) async fn work() -> SimResult {
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        let lease: Option<Lease> = tokio::select! {
            lease = call("lease", &()) => lease,
            _ = terminate.recv() => return Ok(()),
        };
        let Some(mut lease) = lease else { continue };

        let input = std::mem::take(&mut lease.video);
        let is_stopping = tokio::select! {
            () = transcode(&input, &mut lease.video) => false,
            _ = terminate.recv() => true,
        };
        // Bug: the signal has cancelled `transcode` halfway.
        if !is_stopping || planted("shutdown_reports_partial_output") {
            call::<()>("finish", &lease).await;
        }
        if is_stopping {
            return Ok(());
        }
    }
}

async fn transcode(input: &str, output: &mut String) {
    let start = Instant::now();
    for word in input.split_inclusive(' ') {
        sleep(if buggify!() { 2 * TIME_PER_WORD } else { TIME_PER_WORD }).await;
        output.push_str(&word.to_uppercase());
    }
    tracing::info!(took = ?start.elapsed(), "transcoded");
}

/// Repeats a request to the queue until it succeeds.
pub(crate) async fn call<T: DeserializeOwned>(path: &str, request: &impl Serialize) -> T {
    let json = serde_json::to_string(request).expect("a request is plain data");
    let mut delay = Duration::from_secs(1);
    loop {
        if let Ok(Ok(reply)) = timeout(2 * LONG_POLL, http::post(format!("http://queue/{path}"), &json)).await
            && reply.status().is_success()
        {
            return serde_json::from_str(reply.body()).expect("the queue sends valid replies");
        }
        sleep(delay).await;
        delay = RETRY_DELAY_MAX.min(2 * delay);
    }
}
