//! Tracks loading the data into memory, during which the server already answers clients.
//!
//! As in Redis, commands that need no data work, and others get the error `LOADING`. Connections first wait for
//! [`GRACE_PERIOD`]. Most loads are complete by then, so clients need not retry.
//!
//! **Invariant:** partly loaded data is never saved, logged or changed. A shutdown during the load therefore leaves all
//! files unchanged. **Checked by** `clients_are_answered_while_data_is_loaded_and_nothing_is_saved`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::table::Registered;
use aidb_consensus::runtime::tasks::{Latch, sleep};
use aidb_env::Env;
use aidb_env::planted;
use aidb_redis::command::registry::LOADING;
use aidb_redis::command::registry::tags::NEEDS_DATA;

/// How long new connections wait for the load before the server starts answering them anyway.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const REFUSAL: &[u8] = b"LOADING Redis is loading the dataset in memory";

/// Progress of the initial data load.
pub(crate) struct Loading {
    /// Whether the server answers clients during the load.
    answers: bool,
    /// When the load started, in Unix seconds.
    pub(crate) began_seconds: u64,
    read_bytes: AtomicU64,
    total_bytes: AtomicU64,
    /// Set by whichever of [`end`](Self::end) and [`abandon`](Self::abandon) is called first.
    is_decided: AtomicBool,
    finished: Latch,
}

impl Loading {
    /// Begins a load. If `answers` is true, the server answers clients during the load.
    pub(crate) fn begin(env: &Env, answers: bool) -> Loading {
        Loading {
            answers,
            began_seconds: env.wall().0 / 1_000_000,
            read_bytes: AtomicU64::new(0),
            total_bytes: AtomicU64::new(0),
            is_decided: AtomicBool::new(false),
            finished: Latch::default(),
        }
    }

    /// Records the bytes read so far and the total file size.
    pub(crate) fn note(&self, read_bytes: u64, total_bytes: u64) {
        self.read_bytes.store(read_bytes, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }

    /// Returns a callback that [records](Self::note) restore progress and logs it periodically.
    pub(crate) fn reporter(&self) -> impl FnMut(u64, u64) {
        let mut reported_at = Env::current().now();
        move |done, total| {
            self.note(done, total);
            if Env::current().now().since(reported_at) >= REPORT_INTERVAL {
                reported_at = Env::current().now();
                tracing::info!(percent = %self.percent(), "loading the data");
            }
        }
    }

    pub(crate) fn percent(&self) -> u64 {
        let (done, total) = self.progress();
        done * 100 / total.max(1)
    }

    /// Returns the bytes read and the size of the file.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.read_bytes.load(Ordering::Relaxed), self.total_bytes.load(Ordering::Relaxed))
    }

    /// Marks the load as complete, unless it is abandoned.
    pub(crate) fn end(&self) {
        if !self.is_decided.swap(true, Ordering::AcqRel) {
            self.finished.set();
        }
    }

    /// Permanently blocks client access to the data, so that the process can exit immediately. Returns false if clients
    /// already have access.
    pub(crate) fn abandon(&self) -> bool {
        planted!("server_stop_after_load_drops_replies" => return true);
        !self.is_decided.swap(true, Ordering::AcqRel)
    }

    #[inline]
    pub(crate) fn is_over(&self) -> bool {
        self.finished.is_set()
    }

    /// Completes when the server may answer clients.
    pub(crate) async fn answers(&self) {
        tokio::select! {
            biased;
            () = self.finished.wait() => {}
            () = sleep(GRACE_PERIOD), if self.answers => {}
        }
    }

    /// Returns the command if it may be executed now.
    ///
    /// # Errors
    /// Returns the `LOADING` error reply if the command needs the data.
    pub(crate) fn admit(&self, command: &'static Registered) -> Result<&'static Registered, Vec<u8>> {
        let is_allowed = command.has(LOADING) && !command.has_tag(NEEDS_DATA);
        if self.is_over() || is_allowed { Ok(command) } else { Err(REFUSAL.to_vec()) }
    }
}

#[cfg(test)]
mod tests {
    use crate::Server;
    use crate::config::Config;
    use aidb_consensus::runtime::Runtime;
    use aidb_env::Env;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    async fn ask(client: &mut TcpStream, line: &str) -> String {
        client.write_all(format!("{line}\r\n").as_bytes()).await.unwrap();
        let mut reply = vec![0; 64 << 10];
        let length = client.read(&mut reply).await.unwrap();
        String::from_utf8_lossy(&reply[..length]).into_owned()
    }

    #[test]
    fn clients_are_answered_while_data_is_loaded_and_nothing_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        let path = dir.path().to_str().unwrap();
        for (name, value) in [("port", "0"), ("engine", "memory"), ("save", "900 1"), ("dir", path)] {
            config.set(name, value).unwrap();
        }

        let ran = Runtime::run(2, async {
            let server = Server::open(config, Arc::default()).unwrap();
            let client = &mut TcpStream::connect(server.addresses()[0]).await.unwrap();
            for line in ["PING", "GET a", "SAVE", "EVAL 'return 1' 0", "DEBUG RELOAD"] {
                assert!(ask(client, line).await.starts_with("-LOADING "), "{line}");
            }

            for line in ["SELECT 0", "CONFIG SET timeout 0 appendonly yes", "MULTI"] {
                assert_eq!(ask(client, line).await, "+OK\r\n", "{line}");
            }
            assert!(ask(client, "SET a 1").await.starts_with("-LOADING "));
            assert!(ask(client, "EXEC").await.starts_with("-EXECABORT "));
            assert!(ask(client, "INFO persistence").await.contains("\r\nloading:1\r\n"));
            assert!(!server.saves.saves_at_end() && Env::current().disk().list(dir.path()).unwrap().is_empty());
            let server = server.loaded().unwrap();
            assert_eq!(ask(client, "PING").await, "+PONG\r\n");
            assert!(ask(client, "INFO persistence").await.contains("\r\nloading:0\r\n") && server.saves.saves_at_end());
            server.stop();
            server.stopped().await;
        });
        ran.unwrap();
    }
}
