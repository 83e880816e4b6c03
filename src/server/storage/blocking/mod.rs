//! Runs blocking and long work so that other sessions continue on another thread.
//!
//! Sessions share the threads of a runtime. Before a session blocks its thread, another thread takes over the other
//! sessions. The blocked session then finishes its work beside them:
//!
//! ```text
//! waits for the disk, for time or for another thread   the environment calls it: see `set_wait_hook`
//! reads many entries, or writes much at once           `YieldingStore`
//! a script                                             `Calls::note_time`, after 10 ms
//! ```
//!
//! Reads that wait for the disk therefore run in parallel, one for each session, and no work is repeated for them.
//! While they are frequent, sessions avoid most of these waits ([`prefetch`]). A small container limits their threads;
//! see `Runtime::limit_threads`.
//!
//! A thread-per-core runtime with pinned sessions uses just as much CPU time, because each thread handles fewer
//! requests per wakeup.

use std::time::Duration;

pub(crate) mod prefetch;
pub(super) mod store;

/// How long a session may block others.
pub(crate) const LONG: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::store::YieldingStore;
    use super::*;
    use aidb_consensus::runtime::Runtime;
    use aidb_consensus::runtime::tasks::run_blocking;
    use aidb_engine::lsm::WriteBatch;
    use aidb_env::{Condvar, Mutex};
    use aidb_redis::command::MemoryStore;
    use aidb_redis::command::store::Store as _;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// Runs `work` in one session until a second session has run, in a runtime with a single thread.
    fn beside_another(work: impl Fn(&AtomicBool) + Send + 'static) {
        let seen = Arc::new(AtomicBool::new(false));
        let others = seen.clone();
        let first = async move {
            let second = tokio::spawn(async move { others.store(true, Ordering::SeqCst) });
            work(&seen);
            second.await
        };
        Runtime::run(1, async { tokio::spawn(first).await }).unwrap().unwrap().unwrap();
    }

    #[test]
    fn blocking_or_long_work_does_not_stall_other_tasks() {
        let until = |seen: &AtomicBool| {
            while !seen.load(Ordering::SeqCst) {
                std::hint::spin_loop();
            }
        };
        beside_another(move |seen| {
            Runtime::yield_thread();
            until(seen);
        });
        beside_another(move |seen| run_blocking(|| until(seen)));
        beside_another(|seen| {
            let lock = Mutex::new(());
            let changed = Condvar::default();
            while !seen.load(Ordering::SeqCst) {
                changed.wait_for(&mut lock.lock(), LONG);
            }
        });

        beside_another(|seen| {
            let store = MemoryStore::new();
            let mut writes = WriteBatch::new();
            for key in 0..1000_u32 {
                writes.put(key.to_be_bytes(), b"");
            }
            store.write(&mut writes).unwrap();
            let store = YieldingStore(Arc::new(store), None);
            let mut walk = store.walk(&[0], &[1], false).unwrap();
            while !seen.load(Ordering::SeqCst) {
                walk.seek(&[0]).unwrap();
            }
        });
    }
}
