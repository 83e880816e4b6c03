//! [`Followed`]: an in-memory state that a background follower loads from a view and then keeps up to date from a watch.
//! Caches and mirrors are built on it.
//!
//! The follower of a cache is a task of the node. That of a mirror has its own thread, because it runs application code
//! and waits for the application's readers. If its watch ends, it loads another state beside the old one.
//!
//! **Invariants:**
//! - The state shows its keys as of one revision, and keeps advancing while the node keeps up with a leader.
//!   **Tripped by** `replicated_cache_never_reloads` and `replicated_mirror_splits_batch`.
//! - After [`catch_up`](Followed::catch_up), it has every earlier write. **Tripped by** `replicated_mirror_read_stale`.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::replicated::leader::command_runner::catch;
use crate::replicated::sync::wait::block_on;
use crate::replicated::sync::wakeup::{Registration, Wakeup};
use crate::replicated::{AsyncReplicated, Call, Change, Revision, View, Wait, Watch};
use crate::runtime::Runtime;
use crate::runtime::tasks::run_blocking;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::planted;
use aidb_env::{Env, RwLock};

/// The delay before a failed load is retried. It doubles while the data itself is the cause.
const RELOAD_DELAY_MIN: Duration = Duration::from_millis(200);
const RELOAD_DELAY_MAX: Duration = Duration::from_secs(10);

/// Runs application code for the mirror of `name`.
fn guarded<T>(name: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
    catch::<T>(&|| format!("the mirror of {name:?} cannot be read until it is rebuilt, because it panicked"), run)
}

/// A decoded change.
pub(crate) type Update<T> = Box<dyn FnOnce(&mut T)>;

/// The keys that a state is made from, and how.
pub(crate) trait FollowedKeys<T>: Send + 'static {
    /// Identifies it in errors.
    fn name(&self) -> &str;

    fn load(&self, view: &View) -> Result<T>;

    fn watch(&self, calls: &AsyncReplicated, after: Revision) -> Watch;

    fn decode(&self, change: Change, updates: &mut Vec<Update<T>>) -> Result<()>;
}

struct Content<T> {
    state: T,
    /// Why the state is outdated, if the data or the application's code is the cause.
    failure: Option<Error>,
}

/// What the handles share with the follower.
struct Shared<T> {
    calls: AsyncReplicated,
    content: RwLock<Content<T>>,
    /// Incremented on every change.
    version: AtomicU64,
    /// The state has all log entries before the first of these, and readers wait for all before the second.
    reached_index: AtomicU64,
    wanted_index: AtomicU64,
    has_failed: AtomicBool,
    has_ended: AtomicBool,
    is_dropped: AtomicBool,
    /// Wakes the handles, and the follower.
    progress: Wakeup,
    requests: Wakeup,
}

/// Stops the follower when it is dropped.
struct Owner<T>(Arc<Shared<T>>);

impl<T> Drop for Owner<T> {
    fn drop(&mut self) {
        self.0.is_dropped.store(true, Ordering::SeqCst);
        self.0.requests.notify();
    }
}

pub(crate) struct Followed<T> {
    owner: Arc<Owner<T>>,
    /// The version that [`changed`](Self::changed) last returned.
    seen: u64,
}

impl<T> Clone for Followed<T> {
    fn clone(&self) -> Self {
        Followed { owner: self.owner.clone(), seen: self.seen }
    }
}

impl<T: Send + Sync + 'static> Followed<T> {
    /// Loads the state and spawns a task that follows it. Must be called on the node's runtime.
    pub(crate) fn on_task(calls: AsyncReplicated, source: impl FollowedKeys<T>, view: &View) -> Result<Self> {
        let state = run_blocking(|| source.load(view))?;
        let (followed, follower) = Followed::new(calls, Box::new(source), state, true);
        Runtime::spawn("cache", follower.run(view.revision));
        Ok(followed)
    }

    /// Spawns a thread that loads the state and follows it.
    pub(crate) fn on_thread(calls: AsyncReplicated, source: impl FollowedKeys<T>, view: View) -> Call<Self> {
        let (promise, call) = Call::or_else(Error::closed);
        let run = move || {
            let state = match guarded(source.name(), || source.load(&view)) {
                Ok(state) => state,
                Err(error) => return promise.keep(Err(error)),
            };
            let revision = view.revision;
            drop(view);

            let (followed, follower) = Followed::new(calls, Box::new(source), state, false);
            promise.keep(Ok(followed));
            block_on(None, follower.run(revision));
        };

        let failed =
            |error| Call::failed(Error::new(ErrorKind::Io, format!("cannot start a mirror's thread: {error}")));
        Env::current().spawn("aidb-mirror", run).map_or_else(failed, |_| call)
    }

    fn new(calls: AsyncReplicated, source: Box<dyn FollowedKeys<T>>, state: T, is_task: bool) -> (Self, Follower<T>) {
        let shared = Arc::new(Shared {
            calls,
            content: RwLock::new(Content { state, failure: None }),
            version: AtomicU64::new(0),
            reached_index: AtomicU64::new(0),
            wanted_index: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            is_dropped: AtomicBool::new(false),
            progress: Wakeup::default(),
            requests: Wakeup::default(),
        });
        (Followed { owner: Arc::new(Owner(shared.clone())), seen: 0 }, Follower { shared, source, is_task })
    }

    /// Reads the last state, however old it is.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.owner.0.content.read().state)
    }

    /// Reads the state unless it is no longer being followed.
    pub(crate) fn try_read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R> {
        let shared = &self.owner.0;
        if shared.has_ended.load(Ordering::SeqCst) {
            return Err(shared.end_error());
        }
        let content = shared.content.read();
        content.failure.clone().map_or_else(|| Ok(read(&content.state)), Err)
    }

    /// Waits for a change that this handle has not seen, and then reads the state.
    pub(crate) async fn changed<R>(&mut self, read: impl FnOnce(&T) -> R) -> Result<R> {
        let shared = &self.owner.0;
        let is_changed = || shared.version.load(Ordering::SeqCst) != self.seen;
        shared.progress.until(|| is_changed() || shared.has_ended.load(Ordering::SeqCst)).await;
        if !is_changed() {
            return Err(shared.end_error());
        }

        let content = shared.content.read();
        self.seen = shared.version.load(Ordering::SeqCst);
        Ok(read(&content.state))
    }

    /// Waits until the state has every write that was acknowledged before this call, or cannot be read.
    pub(crate) fn catch_up(&self) -> Wait<'static, Result<()>> {
        let shared = self.owner.0.clone();
        let latest = shared.calls.read_view(0, |view| async move { Ok(view.revision.index) });
        self.owner.0.calls.within_deadline(async move {
            let index = latest.await?;
            planted!("replicated_mirror_read_stale" => let index = 0);
            shared.wanted_index.fetch_max(index, Ordering::SeqCst);
            shared.requests.notify();

            let is_stuck = || shared.has_failed.load(Ordering::SeqCst) || shared.has_ended.load(Ordering::SeqCst);
            let has_reached = || shared.reached_index.load(Ordering::SeqCst) >= index;
            let time = shared.calls.time.unwrap_or(shared.calls.shared.cluster.timeout);
            tokio::select! {
                biased;
                () = shared.progress.until(|| has_reached() || is_stuck()) => {}
                () = shared.calls.shared.alarms.sleep(time) => {}
            }
            if has_reached() {
                return Ok(());
            }

            let failure = shared.calls.shared.failure().or_else(|| shared.content.read().failure.clone());
            Err(failure.unwrap_or_else(|| Error::timed_out(format_args!("the mirror has not caught up in {time:?}"))))
        })
    }
}

impl<T> Shared<T> {
    fn end_error(&self) -> Error {
        self.calls.shared.failure().unwrap_or_else(Error::closed)
    }

    fn note_reached(&self, revision: Revision) {
        if self.reached_index.fetch_max(revision.index, Ordering::SeqCst) < revision.index {
            self.progress.notify();
        }
    }
}

/// The background work. It reports that it has stopped even if the runtime drops it.
struct Follower<T> {
    shared: Arc<Shared<T>>,
    source: Box<dyn FollowedKeys<T>>,
    is_task: bool,
}

impl<T: Send + Sync + 'static> Follower<T> {
    /// Follows the state from `revision` until it is dropped or the node stops.
    async fn run(mut self, mut revision: Revision) {
        let shared = self.shared.clone();
        let follow = async {
            loop {
                self.follow(revision).await;
                planted!("replicated_cache_never_reloads" => return);
                let Some(loaded_at) = self.reload().await else { return };
                revision = loaded_at;
            }
        };
        tokio::select! {
            biased;
            () = shared.requests.until(|| shared.is_dropped.load(Ordering::SeqCst)) => {}
            () = follow => {}
        }
    }

    /// Applies changes until the watch ends or one of them fails.
    async fn follow(&mut self, revision: Revision) {
        let shared = self.shared.clone();
        let mut watch = self.source.watch(&shared.calls, revision);
        let mut batch = Vec::new();
        shared.note_reached(revision);

        while !shared.is_dropped.load(Ordering::SeqCst)
            && let Some(change) = next_change(&shared, &mut watch, batch.is_empty()).await
        {
            let ends_batch = change.ends_batch;
            planted!("replicated_mirror_splits_batch" => let ends_batch = true);
            let revision = change.revision;
            batch.push(change);
            if !ends_batch {
                continue;
            }

            if self.apply(std::mem::take(&mut batch)).is_err() {
                return;
            }
            shared.note_reached(Revision::after(revision.cluster, revision.index));
            if self.is_task {
                // The node's network tasks share this thread.
                Runtime::yield_now().await;
            }
        }
    }

    fn apply(&self, batch: Vec<Change>) -> Result<()> {
        let name = self.source.name();
        let mut updates = Vec::with_capacity(batch.len());
        let decode = || {
            for change in batch {
                self.source.decode(change, &mut updates)?;
            }
            Ok(())
        };
        guarded(name, decode).inspect_err(|error| self.note_failure(error))?;
        if updates.is_empty() {
            return Ok(());
        }

        self.change(|content| {
            let applied = guarded(name, || {
                for update in updates {
                    update(&mut content.state);
                }
                Ok(())
            });
            content.failure = applied.clone().err();
            applied
        })
    }

    /// Replaces the state from an up-to-date view, and returns its revision. Returns `None` once the node has stopped.
    async fn reload(&mut self) -> Option<Revision> {
        let calls = self.shared.calls.without_limits();
        let mut delay = RELOAD_DELAY_MIN;
        while calls.shared.failure().is_none() {
            if self.shared.has_failed.load(Ordering::SeqCst) {
                calls.shared.alarms.sleep(delay).await;
                delay = (2 * delay).min(RELOAD_DELAY_MAX);
            }

            match calls.snapshot().await.and_then(|view| self.replace(&view)) {
                Ok(revision) => return Some(revision),
                Err(error) => self.note_failure(&error),
            }
            calls.shared.alarms.sleep(RELOAD_DELAY_MIN).await;
        }
        None
    }

    fn replace(&self, view: &View) -> Result<Revision> {
        let replace = || {
            let state = guarded(self.source.name(), || self.source.load(view))?;
            // The old state is freed outside the lock, so that readers do not wait for that.
            drop(self.change(|content| std::mem::replace(content, Content { state, failure: None })));
            Ok(view.revision)
        };
        if self.is_task { run_blocking(replace) } else { replace() }
    }

    /// Makes reads fail if another attempt would not help, unlike after a timeout or an I/O error.
    fn note_failure(&self, error: &Error) {
        if matches!(error.kind(), ErrorKind::Decode | ErrorKind::Panicked) {
            self.change(|content| content.failure = Some(error.clone()));
        }
    }

    fn change<R>(&self, change: impl FnOnce(&mut Content<T>) -> R) -> R {
        let shared = &self.shared;
        let mut content = shared.content.write();
        let result = change(&mut content);
        shared.has_failed.store(content.failure.is_some(), Ordering::SeqCst);
        shared.version.fetch_add(1, Ordering::SeqCst);
        drop(content);
        shared.progress.notify();
        result
    }
}

/// Awaits the next change. If all earlier ones `are_applied`, it meanwhile tells readers how far the watch has advanced
/// past other keys, because those do not wake it.
async fn next_change<T>(shared: &Shared<T>, watch: &mut Watch, are_applied: bool) -> Option<Change> {
    let mut advancing = Registration::new(&shared.calls.shared.feed.wakeup);
    let is_wanted = || shared.wanted_index.load(Ordering::SeqCst) > shared.reached_index.load(Ordering::SeqCst);
    let poll = poll_fn(|context| {
        // A new request wakes the follower through `run`.
        if is_wanted() {
            advancing.enter(context);
        }
        let change = watch.poll_change(context);
        if change.is_pending() && are_applied && is_wanted() {
            shared.note_reached(watch.revision());
        }
        change.map(|change| change?.ok())
    });
    poll.await
}

impl<T> Drop for Follower<T> {
    fn drop(&mut self) {
        self.shared.has_ended.store(true, Ordering::SeqCst);
        self.shared.progress.notify();
    }
}
