//! `BACKUP`, `SAVE`, `BGSAVE`, `LASTSAVE`, `BGREWRITEAOF` and `COMPACT`.

use super::task::Task;
use super::{Command, Flow, SYNTAX, SessionState, Wait};
use crate::Server;
use crate::error::ReplyError;
use crate::storage::encryption;
use aidb_redis::command::registry::tags::{REPAIRS_LOG, tagged};
use aidb_redis::command::registry::{
    ADMIN, FAST, Keys, LOADING, NO_ASYNC_LOADING, NO_MULTI, NOSCRIPT, SERVER, STALE, acl,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("backup", backup, "[ASYNC|ANEW]", Keys::NONE, ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(bytes)", "Adds a backup of the server or its cluster to backup-target."),
    tagged(REPAIRS_LOG, Command::new("bgrewriteaof", rewrite, "", Keys::NONE, ADMIN | NOSCRIPT | NO_ASYNC_LOADING))
        .docs(SERVER, "1.0.0", "O(1)", "Rewrites the append-only file in the background."),
    Command::new("bgsave", bgsave, "[SCHEDULE|CANCEL]", Keys::NONE, ADMIN | NOSCRIPT | NO_ASYNC_LOADING)
        .docs(SERVER, "1.0.0", "O(1)", "Writes all databases to the RDB file in the background, or cancels a save."),
    Command::new("compact", compact, "[CANCEL]", Keys::NONE, ADMIN | NOSCRIPT | NO_ASYNC_LOADING | STALE)
        .docs(SERVER, "1.0.0", "O(1)", "Starts or cancels a background compaction, which frees the disk space of deleted values."),
    Command::new("lastsave", lastsave, "", Keys::NONE, LOADING | STALE | FAST)
        .docs(SERVER, "1.0.0", "O(1)", "Returns the Unix time of the last RDB save, or else of startup.")
        .categories(acl::ADMIN | acl::DANGEROUS).tips(&["nondeterministic_output"]),
    Command::new("save", save, "", Keys::NONE, ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI)
        .docs(SERVER, "1.0.0", "O(keys)", "Writes all databases to the RDB file."),
];

fn backup(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match args {
        [_] => Flow::Wait(Wait::Task(Task::Backup { is_anew: false })),
        [_, option] if option.eq_ignore_ascii_case(b"anew") => Flow::Wait(Wait::Task(Task::Backup { is_anew: true })),
        [_, option] if option.eq_ignore_ascii_case(b"async") => state.reply(server.backups.request()),
        _ => state.refuse(SYNTAX),
    }
}

fn rewrite(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if let Err(why) = server.config().check_plaintext_file("an append-only file") {
        return state.refuse(ReplyError::because(why));
    }
    if !server.backend.appending().rewrite() {
        return state.refuse("ERR Background append only file rewriting already in progress");
    }
    state.out.simple("Background append only file rewriting started");
    Flow::Continue
}

fn compact(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.backend.engine().is_none() {
        return state
            .refuse("ERR COMPACT is for data on disk; for data in memory, BGREWRITEAOF shortens the append-only file");
    }
    match args {
        [_] => {}
        [_, option] if option.eq_ignore_ascii_case(b"cancel") => {
            let was_running = server.backend.compaction.cancel();
            return if was_running { state.ok() } else { state.refuse("ERR no COMPACT is in progress") };
        }
        _ => return state.refuse(SYNTAX),
    }

    match encryption::compact(&server.backend, server.config(), server.stopping.clone()) {
        true => state.ok(),
        false => state.refuse("ERR compact in progress"),
    }
}

fn save(_: &Server, _: &mut SessionState, _: &[&[u8]]) -> Flow {
    Flow::Wait(Wait::Task(Task::Save))
}

fn bgsave(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match args {
        [_] => {}
        [_, option] if option.eq_ignore_ascii_case(b"schedule") => {}
        [_, option] if option.eq_ignore_ascii_case(b"cancel") => return cancel_bgsave(server, state),
        _ => return state.refuse(SYNTAX),
    }
    match server.saves.save_in_background(state.messages.is_some()) {
        Ok(()) => state.out.simple("Background saving started"),
        Err(text) => state.out.error(text),
    }
    Flow::Continue
}

fn cancel_bgsave(server: &Server, state: &mut SessionState) -> Flow {
    if !server.saves.cancel() {
        return state.refuse("ERR Background saving is currently not in progress or scheduled");
    }
    state.out.simple("Background saving cancelled");
    Flow::Continue
}

fn lastsave(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(server.saves.progress().last_seconds as i64);
    Flow::Continue
}
