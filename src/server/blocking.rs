//! Runs blocking and long work so that other sessions continue on another thread.
//!
//! Sessions share the threads of a runtime. Before a session blocks its thread, another thread takes over the other sessions. The blocked
//! session then finishes its work beside them:
//!
//! ```text
//! waits for the disk, for time or for another thread   StdEnv calls `run_blocking`: see `set_wait_hook`
//! waits for keys that another batch has                `Backend::hold`
//! reads many entries, or writes much at once           `YieldingStore`
//! a script                                             begins again with time: `retry_until_done`
//! ```
//!
//! Reads that wait for the disk therefore run in parallel, one for each session, and no work is repeated for them. While they are frequent,
//! sessions avoid most of these waits ([`prefetch`]).
//!
//! **Tried, and no better:** a runtime with one thread for each core, whose sessions stay there. It uses as much processor time, because
//! each thread sleeps and wakes for fewer requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use crate::env::{Condvar, EnvCondvar, Mutex, StdEnv, set_wait_hook};

pub(super) mod prefetch;
pub(super) mod store;

/// Name and stack size of each thread. Matching a script's patterns may need a deep stack; the system provides only the pages that are
/// used.
const THREAD: &str = "aikv";
const STACK_BYTES: usize = 16 << 20;
/// Stack size of threads in runtimes that an embedder started, unless it chose a larger one.
const STACK_BYTES_DEFAULT: usize = 2 << 20;

/// How long a session may block others.
pub(super) const LONG: Duration = Duration::from_millis(1);
/// How long a session waits for another thread to take over. The runtime may have no thread left.
const PATIENCE: Duration = Duration::from_millis(10);

/// Starts the threads that sessions run on, one for each core if `threads` is 0.
///
/// # Errors
/// The system cannot create the threads.
pub(super) fn start(threads: usize) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if threads > 0 {
        builder.worker_threads(threads);
    }
    builder
        .enable_all()
        .thread_name(THREAD)
        .thread_stack_size(STACK_BYTES)
        .on_thread_start(|| set_wait_hook(wait))
        .build()
}

/// Returns the stack size of this thread.
pub(super) fn stack_bytes() -> usize {
    if std::thread::current().name() == Some(THREAD) { STACK_BYTES } else { STACK_BYTES_DEFAULT }
}

/// Returns the runtime of this thread, if another thread can take over its sessions.
fn shared_runtime() -> Option<Handle> {
    Handle::try_current().ok().filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs long or blocking work without blocking other sessions.
pub(super) fn run_blocking<R>(work: impl FnOnce() -> R) -> R {
    if shared_runtime().is_some() { tokio::task::block_in_place(work) } else { work() }
}

fn wait(work: &mut dyn FnMut()) {
    run_blocking(work);
}

/// Moves other sessions to another thread while this one continues. Long work must call this repeatedly: the thread that took over may
/// become busy itself.
pub(super) fn yield_thread() {
    let Some(runtime) = shared_runtime() else { return };
    let going = Arc::new((Mutex::<StdEnv, _>::new(false), Condvar::<StdEnv>::default()));
    let others = going.clone();
    // If no other thread has taken over by the end of the closure, this thread continues with its sessions.
    tokio::task::block_in_place(|| {
        runtime.spawn(async move {
            *others.0.lock() = true;
            others.1.notify_one();
        });
        let mut is_going = going.0.lock();
        while !*is_going && !going.1.wait_for(&mut is_going, PATIENCE) {}
    });
}

#[cfg(test)]
mod tests {
    use super::store::YieldingStore;
    use super::*;
    use crate::command::MemoryStore;
    use crate::command::store::Store as _;
    use crate::lsm::WriteBatch;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// Runs `work` in one session until a second session has run, in a runtime with a single thread.
    fn beside_another(work: impl Fn(&AtomicBool) + Send + 'static) {
        let seen = Arc::new(AtomicBool::new(false));
        let others = seen.clone();
        let runtime = start(1).unwrap();
        let first = runtime.spawn(async move {
            let second = tokio::spawn(async move { others.store(true, Ordering::SeqCst) });
            work(&seen);
            second.await
        });
        runtime.block_on(first).unwrap().unwrap();
    }

    #[test]
    fn who_waits_or_goes_on_for_long_holds_up_nobody() {
        let until = |seen: &AtomicBool| {
            while !seen.load(Ordering::SeqCst) {
                std::hint::spin_loop();
            }
        };
        beside_another(move |seen| {
            yield_thread();
            until(seen);
        });
        beside_another(move |seen| run_blocking(|| until(seen)));
        beside_another(|seen| {
            let (lock, changed) = (Mutex::<StdEnv, _>::new(()), Condvar::<StdEnv>::default());
            while !seen.load(Ordering::SeqCst) {
                changed.wait_for(&mut lock.lock(), PATIENCE);
            }
        });
        beside_another(|seen| {
            let store = MemoryStore::<StdEnv>::new();
            let mut writes = WriteBatch::new();
            (0..1000_u32).for_each(|key| writes.put(key.to_be_bytes(), b""));
            store.write(&mut writes).unwrap();
            let store = YieldingStore(Arc::new(store));
            let mut walk = store.walk(&[0], &[1], false).unwrap();
            while !seen.load(Ordering::SeqCst) {
                walk.seek(&[0]).unwrap();
            }
        });
    }
}
