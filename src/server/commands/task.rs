//! [`Task`]: deferred work for commands that block on I/O, such as `SAVE` and `SHUTDOWN`.

use std::time::Duration;

use super::change_users::change_users;
use super::{COMMANDS, Flow, SessionState, Wait};
use crate::clients::pause::{PauseCause, PauseScope};
use crate::config::password_sources::SavedHistory;
use crate::config::value::Setting;
use crate::config::{Config, EngineKind};
use crate::error::ReplyError;
use crate::user::set::UserSet;
use crate::{Server, auth, config};
use aidb_env::hooks;
use aidb_env::planted;

/// Maximum time that writers are paused for the shutdown snapshot.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The polling interval while a pause or kill waits for running requests.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// Blocking work requested by a session, which replies once the work completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Writes a snapshot.
    Save,
    /// Writes a backup. `is_anew` accepts a target that has lost its earlier backups.
    Backup { is_anew: bool },
    /// Writes a snapshot if `saves` is set, then loads the file in place.
    Reload { saves: bool },
    /// Stops the server, first saving a snapshot if one is required. A failed save aborts the shutdown unless `force`
    /// is set. If `waits` is set, replicas are given time to catch up first.
    Shutdown { force: bool, waits: bool },
    /// Saves after a flush, so that a restart cannot restore the deleted keys. The reply is already written.
    Emptied,
    /// Rewrites the configuration file.
    Rewrite,
    /// Reloads the users from the ACL file.
    LoadUsers,
    /// Writes the users to the ACL file.
    SaveUsers,
    /// Waits until the requests that started before `CLIENT PAUSE` finish.
    Drain,
    /// Waits for killed clients to finish their in-flight requests, then closes this session if `ends_itself` is set.
    /// The reply is already written.
    Killed { ends_itself: bool },
}

/// Defers `task`, except inside a transaction, where it runs inline to keep the replies in order.
pub(super) fn begin(server: &Server, state: &mut SessionState, task: Task) -> Flow {
    if state.messages.is_none() {
        return Flow::Wait(Wait::Task(task));
    }
    let result = carry_out(server, task);
    if task == Task::LoadUsers && result.is_ok() {
        state.follow_own_change(auth::Principal::renewed);
    }
    state.reply(result)
}

/// Calls `write` with the current settings and users.
///
/// **Invariant:** files are written one at a time. Otherwise a writer could rename another one's unfinished temporary
/// file, or replace newer users with older ones. **Tripped by** `server_files_unlocked`.
fn write_file(
    server: &Server,
    write: impl FnOnce(&Config, &UserSet) -> Result<(), ReplyError>,
) -> Result<(), ReplyError> {
    let _writer = server.file_writer.lock();
    planted!("server_files_unlocked" => drop(_writer));
    let users = server.users.for_export().map_err(ReplyError::because)?;
    let config = server.config();
    server.users.passwords.lock().note(&config, &users);
    write(&config, &users)
}

/// Runs `task`, blocking the calling thread.
///
/// # Errors
/// Returns the error reply if the task fails.
pub(crate) fn carry_out(server: &Server, task: Task) -> Result<(), ReplyError> {
    match task {
        Task::Save => server.saves.save(),
        Task::Backup { is_anew } => server.backups.request_and_wait(is_anew),
        Task::Reload { saves } => server.saves.reload(saves),
        Task::Rewrite => write_file(server, |config, users| {
            let mut config = auth::file::with_users(config, users);
            config.sources.saved_history = Some(SavedHistory(server.users.passwords.lock().copy(&config, users)));
            config::file::rewrite(&server.env, &COMMANDS, &config)
        }),
        Task::LoadUsers => {
            let config = server.config();
            let mut loaded = auth::file::load(&COMMANDS, &config, server.users.default_user().is_protected())?;
            server.users.passwords.lock().history.apply_to_reloaded(&mut loaded);
            change_users(server, &[], &[], |users| {
                users.replace(loaded.clone());
                Ok(())
            })?;
            server.users.passwords.lock().note(&config, &loaded);
            Ok(())
        }
        Task::SaveUsers => write_file(server, auth::file::save),
        Task::Drain => {
            hooks::reached("server.pause_draining");
            // This may outlast the pause, because the reply promises that no earlier request can still write.
            while !server.pause.is_drained(&server.clients) {
                server.env.sleep(DRAIN_INTERVAL);
            }
            Ok(())
        }
        Task::Killed { .. } => {
            while server.clients.any_outlives_kill() {
                server.env.sleep(DRAIN_INTERVAL);
            }
            Ok(())
        }
        Task::Emptied => {
            // Ignore the result: a failed save is logged and causes later writes to be rejected.
            let _ = server.saves.save_last();
            Ok(())
        }
        // A failed or aborted shutdown's options must not carry over to the next shutdown.
        Task::Shutdown { force, waits } => shut_down(server, force, waits).inspect_err(|_| server.saves.reset_at_end()),
    }
}

fn shut_down(server: &Server, force: bool, waits: bool) -> Result<(), ReplyError> {
    if waits {
        server.replication.await_replicas()?;
    }
    if server.saves.saves_at_end() {
        return save_and_stop(server, force);
    }
    server.stop();
    server.pause.end(PauseCause::Shutdown);
    Ok(())
}

/// Writes the final snapshot and starts the shutdown. Writers are paused meanwhile, so the snapshot includes every
/// acknowledged write.
fn save_and_stop(server: &Server, force: bool) -> Result<(), ReplyError> {
    server.pause.begin(PauseCause::Shutdown, PauseScope::Writers, server.env.now().after(WRITE_PAUSE_MAX));
    let saved = server.saves.save_last();
    if saved.is_err() && server.stopping.is_set() {
        // A concurrent shutdown cannot be aborted, and may already have closed the data.
        server.pause.end(PauseCause::Shutdown);
        return Ok(());
    }
    if !force && let Err(why) = &saved {
        server.pause.end(PauseCause::Shutdown);
        let why = why.reason();
        tracing::error!(error = %why, "shutdown aborted: cannot save the data");
        return Err("ERR Errors trying to SHUTDOWN. Check logs.".into());
    }
    server.backend.databases().refuse_writes(saved.is_ok() && server.config().engine == EngineKind::Memory);
    server.stop();
    server.pause.end(PauseCause::Shutdown);
    Ok(())
}

/// Starts a signal-triggered shutdown with the options in `setting`: `default`, or any of `save`, `nosave`, `now` and
/// `force`.
///
/// # Errors
/// Fails if the data cannot be saved, in which case the server keeps running.
pub(crate) fn end_as(server: &Server, setting: Setting<String>) -> Result<(), ReplyError> {
    let words = server.config().value(setting).to_ascii_lowercase();
    let given = |word: &str| words.split_ascii_whitespace().any(|given| given == word);
    if given("save") || given("nosave") {
        server.saves.save_at_end(given("save"));
    }
    carry_out(server, Task::Shutdown { force: given("force"), waits: !given("now") })
}
