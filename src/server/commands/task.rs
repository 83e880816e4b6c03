//! [`Task`]: deferred work for commands that block on I/O, such as `SAVE` and `SHUTDOWN`.

use std::time::Duration;

use super::change_users::change_users;
use super::{COMMANDS, Flow, SessionState};
use crate::env::Env;
use crate::server::clients::pause::{PauseCause, PauseScope};
use crate::server::config::value::Setting;
use crate::server::config::{self, EngineKind};
use crate::server::error::ReplyError;
use crate::server::{Server, auth};

/// Maximum time that writers are paused for the shutdown snapshot.
const WRITERS_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// The polling interval while a pause or kill waits for running requests.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// Work that waits for a device. The session that requests it replies when it is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Task {
    /// Writes a snapshot.
    Save,
    /// Writes a backup. `is_anew` accepts a target that has lost its earlier backups.
    Backup { is_anew: bool },
    /// Writes a snapshot if `saves` is set, then loads the file in place.
    Reload { saves: bool },
    /// Stops the server, after a snapshot if there is to be one. If that fails, the server stops only with `force`.
    /// With `waits`, replicas get all data first.
    Shutdown { force: bool, waits: bool },
    /// Saves after a flush, so that a restart cannot restore the deleted keys. The reply is already written.
    Emptied,
    /// Writes the settings to their configuration file.
    Rewrite,
    /// Replaces the users by those of the ACL file.
    LoadUsers,
    /// Writes the users to the ACL file.
    SaveUsers,
    /// Waits for the requests that began before `CLIENT PAUSE`, at most until the pause ends.
    Drain,
    /// Waits for the running requests of killed clients. The reply is written already. With `ends_itself` the session
    /// then ends.
    Killed { ends_itself: bool },
}

/// Begins a task. Within a transaction the reply must keep its place among the others, so the task is not deferred
/// there.
pub(super) fn begin(server: &Server, state: &mut SessionState, task: Task) -> Flow {
    if state.messages.is_none() {
        return Flow::Run(task);
    }
    state.reply(carry_out(server, task))
}

/// Carries out a task for a session. Blocks.
///
/// # Errors
/// The task failed. The error is the text of the reply.
pub(crate) fn carry_out(server: &Server, task: Task) -> Result<(), ReplyError> {
    match task {
        Task::Save => server.saves.save(),
        Task::Backup { is_anew } => server.backups.request_and_wait(is_anew),
        Task::Reload { saves } => server.saves.reload(saves),
        Task::Rewrite => config::file::rewrite(
            &server.env,
            &COMMANDS,
            &auth::file::with_users(&server.config(), &server.users.all()),
        ),
        Task::LoadUsers => {
            let read = auth::file::load(&COMMANDS, &server.config())?;
            change_users(server, &[], &[], |users| {
                users.replace(read.clone());
                Ok(())
            })
        }
        Task::SaveUsers => auth::file::save(&server.config(), &server.users.all()),
        Task::Drain => {
            server.env.reached("server.pause_draining");
            while server.pause.blocks_writes(&server.env) && !server.pause.is_drained(&server.clients) {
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
            // Ignore the result: the log has the error, and writes are refused after it.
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

/// Writes the last snapshot while writers wait, then starts the shutdown. No client therefore gets a reply to a write
/// that the snapshot lacks.
fn save_and_stop(server: &Server, force: bool) -> Result<(), ReplyError> {
    server.pause.begin(PauseCause::Shutdown, PauseScope::Writers, server.env.now().after(WRITERS_WAIT_MAX));
    let saved = server.saves.save_last();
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

/// Starts the shutdown according to the named `setting` for signals: `default`, or any of `save`, `nosave`, `now` and
/// `force`.
///
/// # Errors
/// The data cannot be saved, and the server continues.
pub(crate) fn end_as(server: &Server, setting: Setting<String>) -> Result<(), ReplyError> {
    let words = server.config().value(setting).to_ascii_lowercase();
    let given = |word: &str| words.split_ascii_whitespace().any(|given| given == word);
    if given("save") || given("nosave") {
        server.saves.save_at_end(given("save"));
    }
    carry_out(server, Task::Shutdown { force: given("force"), waits: !given("now") })
}
