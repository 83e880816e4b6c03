//! [`AofWriter`] and [`load_aof`] provide a single-file command log for applications that manage their own data.
//!
//! The server uses a log of several files ([`CommandLog`](super::CommandLog)). Redis can load both kinds. It can also
//! load this one with `redis-cli --pipe`.

use super::append::AppendFile;
use super::format::put_command;
use super::load::{begins_with_snapshot, len};
use super::read::{Reader, Step};
use aidb_engine::base::{Error, Result, logging};
use aidb_env::{Condvar, Env, JoinHandle, Mutex};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// When commands are synced. Under every policy a command reaches the OS before the call returns, so it survives a
/// process crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AofSyncPolicy {
    /// Before the call returns.
    Always,
    /// Once per second. A power loss may lose the last second of writes.
    #[default]
    EverySecond,
    /// When the operating system chooses, and when the writer is dropped.
    No,
}

/// A thread-safe writer that appends commands to a file.
pub struct AofWriter {
    shared: Arc<Shared>,
    policy: AofSyncPolicy,
    sync_thread: Option<JoinHandle>,
}

struct Shared {
    state: Mutex<WriterState>,
    changed: Condvar,
}

struct WriterState {
    file: AppendFile,
    buffer: Vec<u8>,
    /// Whether commands have been appended since the last sync.
    needs_sync: bool,
    is_closing: bool,
}

impl std::fmt::Debug for AofWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AofWriter").field("policy", &self.policy).finish_non_exhaustive()
    }
}

impl AofWriter {
    /// Opens or creates the log at `path` for appending, truncating any torn tail.
    ///
    /// # Errors
    /// The log is corrupt, or an I/O error.
    pub fn open_in(env: Env, path: impl AsRef<Path>, policy: AofSyncPolicy) -> Result<AofWriter> {
        let path = env.disk().absolute(path.as_ref());
        let end = for_each_command(&env, &path, &mut |_, _| Ok(()))?;
        let file = AppendFile::open(&env, &path, end)?;
        let state = WriterState { file, buffer: Vec::new(), needs_sync: false, is_closing: false };
        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Condvar::default() });
        let thread_shared = shared.clone();
        let sync_thread = match policy {
            AofSyncPolicy::EverySecond => Some(env.spawn("aidb-aof-sync", move || thread_shared.sync_each_second())),
            AofSyncPolicy::Always | AofSyncPolicy::No => None,
        };
        let sync_thread = sync_thread.transpose().map_err(|error| Error::io("start a thread for", &path, error))?;
        Ok(AofWriter { shared, policy, sync_thread })
    }

    /// Appends a command: its name and its arguments.
    ///
    /// # Errors
    /// [`InvalidArgument`](aidb_engine::ErrorKind::InvalidArgument) if the command is empty. On an I/O error or a full disk,
    /// nothing is appended. After a failed sync, every append fails.
    ///
    /// # Durability
    /// Depends on the [sync policy](AofSyncPolicy).
    pub fn log_command(&self, command: &[String]) -> Result<()> {
        if command.is_empty() {
            return Err(Error::invalid_argument("a command without a name"));
        }
        let state = &mut *self.shared.state.lock();
        state.buffer.clear();
        put_command(&mut state.buffer, command);
        state.file.append(&state.buffer)?;
        let was_clean = !std::mem::replace(&mut state.needs_sync, true);
        match self.policy {
            AofSyncPolicy::Always => return state.sync(),
            AofSyncPolicy::EverySecond if was_clean => self.shared.changed.notify_all(),
            AofSyncPolicy::EverySecond | AofSyncPolicy::No => {}
        }
        Ok(())
    }

    /// Makes everything logged so far durable.
    ///
    /// # Errors
    /// Fails on an I/O error, after which every append fails too.
    pub fn sync(&self) -> Result<()> {
        self.shared.state.lock().sync()
    }
}

impl WriterState {
    fn sync(&mut self) -> Result<()> {
        // Sync even if nothing is pending, since the background thread may not have finished its sync yet.
        self.needs_sync = false;
        self.file.sync()().inspect_err(|error| self.file.poison(error))
    }
}

impl Shared {
    fn sync_each_second(&self) {
        let mut state = self.state.lock();
        while !state.is_closing {
            if !state.needs_sync {
                self.changed.wait(&mut state);
                continue;
            }

            self.changed.wait_for(&mut state, Duration::from_secs(1));
            state.needs_sync = false;
            let sync = state.file.sync();
            // Release the lock so that other threads can append during the sync.
            drop(state);
            let synced = sync();
            state = self.state.lock();
            if let Err(error) = synced {
                // Poison the file so that the next append or sync reports the error.
                state.file.poison(&error);
            }
        }
    }
}

impl Drop for AofWriter {
    fn drop(&mut self) {
        self.shared.state.lock().is_closing = true;
        self.shared.changed.notify_all();
        if let Some(sync_thread) = self.sync_thread.take() {
            sync_thread.join();
        }
        if let Err(error) = self.sync() {
            logging::error!(%error, "the last commands logged may be lost");
        }
    }
}

/// Reads a log's commands as argument lists. An incomplete command or transaction at the end is skipped.
///
/// # Errors
/// [`Persistence`](aidb_engine::ErrorKind::Persistence) with the offset if the log is corrupt or an argument is not valid
/// UTF-8, or an I/O error.
pub fn load_aof(env: &Env, path: impl AsRef<Path>) -> Result<Vec<Vec<String>>> {
    let path = path.as_ref();
    if len(env.disk(), path)?.is_none() {
        return Err(Error::not_found(format_args!("there is no log at {}", path.display())));
    }

    let mut commands = Vec::new();
    let end = for_each_command(env, path, &mut |offset, args| {
        let words = args.iter().map(|arg| std::str::from_utf8(arg).map(str::to_owned)).collect::<Result<Vec<_>, _>>();
        let words = words.map_err(|_| Error::persistence(path, offset, "a command argument is not UTF-8 text"))?;
        commands.push((offset, words));
        Ok(())
    })?;

    if len(env.disk(), path)? != Some(end) {
        let name = path.display();
        logging::warn!(file = %name, offset = %end, "ignoring a truncated final command or transaction");
    }
    Ok(commands.into_iter().filter(|(offset, _)| *offset < end).map(|(_, words)| words).collect())
}

/// Receives each command with its offset.
type Visitor<'v> = &'v mut dyn FnMut(u64, &[&[u8]]) -> Result<()>;

/// Visits each complete command with its offset. Returns the end of the last one, or the start of an incomplete
/// transaction.
fn for_each_command(env: &Env, path: &Path, visit: Visitor<'_>) -> Result<u64> {
    let Some(bytes) = len(env.disk(), path)? else { return Ok(0) };
    if begins_with_snapshot(env.disk(), path, bytes)? {
        return Err(Error::persistence(
            path,
            0,
            "the log begins with a snapshot (RDB), which only the server can load",
        ));
    }

    let mut reader = Reader::open(env.disk(), path, 0)?;
    let mut txn_start = None;
    while reader.step()? == Step::Command {
        let offset = reader.offset();
        let args = reader.args().collect::<Vec<_>>();
        if args[0].eq_ignore_ascii_case(b"multi") {
            txn_start = Some(offset);
        } else if args[0].eq_ignore_ascii_case(b"exec") {
            txn_start = None;
        }
        visit(offset, &args)?;
    }
    Ok(txn_start.unwrap_or(reader.offset()))
}
