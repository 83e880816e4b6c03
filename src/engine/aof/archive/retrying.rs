//! [`Retrying`] rides out bucket outages, so that long transfers do not have to start over.
//!
//! The S3 client retries a request for a few seconds, whereas this wrapper retries the whole call for minutes. The
//! client cannot do that itself: it neither signs a request again nor repeats a put whose outcome is unknown, and it
//! cannot be cancelled. Deletes are not retried, since no transfer depends on them.

use super::{ArchiveId, ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use crate::base::Result;
use crate::base::logging;
use crate::log::LogError;
use aidb_env::Env;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long to keep retrying a call.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to retry if no connection has ever succeeded, in which case the endpoint may be wrong.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(12);
/// The initial retry delay. It later grows to a sixteenth of the time spent so far.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// The message prefix that identifies a failure to connect.
pub(super) const CANNOT_CONNECT: &str = "cannot connect";

/// A storage wrapper that retries calls during an outage.
pub(super) struct Retrying {
    env: Env,
    storage: Arc<dyn ArchiveStorage>,
    is_cancelled: Box<dyn Fn() -> bool + Send + Sync>,
    has_connected: AtomicBool,
}

impl Retrying {
    /// Creates the wrapper. `is_cancelled` is checked before each retry.
    pub(super) fn new(
        env: Env,
        storage: Arc<dyn ArchiveStorage>,
        is_cancelled: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Retrying { env, storage, is_cancelled: Box::new(is_cancelled), has_connected: AtomicBool::new(false) }
    }

    fn retry<T>(&self, call: impl Fn() -> Result<T>) -> Result<T> {
        let start = self.env.now();
        let mut has_warned = false;
        loop {
            let result = call();
            let Some(error @ LogError::RemoteStorage { retryable: true, what, .. }) =
                result.as_ref().err().and_then(LogError::of)
            else {
                self.has_connected.store(true, Ordering::Relaxed);
                return result;
            };

            self.has_connected.fetch_or(!what.starts_with(CANNOT_CONNECT), Ordering::Relaxed);
            let time = if self.has_connected.load(Ordering::Relaxed) { RETRY_TIMEOUT } else { CONNECT_TIMEOUT };
            if (self.is_cancelled)() || self.env.now().since(start) >= time {
                return result;
            }
            if !std::mem::replace(&mut has_warned, true) {
                logging::warn!(%error, timeout_secs = time.as_secs(), "archive request failed; trying again");
            }
            self.env.sleep(RETRY_DELAY_MIN.max(self.env.now().since(start) / 16));
        }
    }
}

impl ArchiveStorage for Retrying {
    fn place(&self) -> Result<Option<ArchiveId>> {
        self.storage.place()
    }

    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        self.retry(|| self.storage.put_new(key, source))
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        self.retry(|| self.storage.head(key))
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        self.retry(|| self.storage.read(key, range.clone()))
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        self.retry(|| self.storage.list(prefix))
    }

    fn delete(&self, key: &str) -> Result<()> {
        self.storage.delete(key)
    }
}

impl fmt::Debug for Retrying {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.storage.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::aof::archive::FilesystemArchiveStorage;
    use crate::log::test_env::TestEnv;
    use std::cell::Cell;

    #[test]
    fn only_transient_failures_are_retried_and_only_while_the_caller_waits() {
        for (retryable, is_cancelled, expected) in [(true, false, 2), (true, true, 1), (false, false, 1)] {
            let env = TestEnv::default();
            let calls = Cell::new(0);
            let storage = Arc::new(FilesystemArchiveStorage::new(env.env(), "archive").unwrap());
            let result = Retrying::new(env.env(), storage, move || is_cancelled).retry(|| {
                match calls.replace(calls.get() + 1) {
                    0 => Err(LogError::RemoteStorage {
                        operation: "put",
                        key: "k".into(),
                        what: "503".into(),
                        retryable,
                    }
                    .into()),
                    _ => Ok(()),
                }
            });
            assert_eq!((calls.get(), result.is_ok()), (expected, expected == 2));
        }
    }
}
