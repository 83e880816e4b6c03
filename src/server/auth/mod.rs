//! Access control: users, the commands, keys and channels that each may use, and `ACL`.
//!
//! ```text
//! redis.conf, TOML, aclfile --file--> Users --generation--> Principal of each session --check--> commands
//! ACL SETUSER --rules--> User: passwords, selectors           `--Rights--> scripts, SORT, blocked clients
//! ```
//!
//! | module | content |
//! |---|---|
//! | `rules` | the grammar of `ACL SETUSER` |
//! | `user`, `selector` | a user; permitted commands, keys and channels |
//! | `commands`, `pattern` | sets of commands; patterns of names |
//! | `absent` | names of other servers that rules may have |
//! | `users`, `change` | all users; their changes, also for all nodes of a cluster |
//! | `principal` | the user of a session, and its checks |
//! | `file` | users in ACL files and settings |
//! | `log` | `ACL LOG` |
//! | `command` | the commands |
//!
//! **Invariants**, each with the planted bugs that break it:
//! - A1: once a change of users is confirmed, no command begins with the rights before it. A batch compares the generation when it has its
//!   locks. A blocked client is checked again before it is served (`acl_old_rights`, `acl_waits_on`). In a cluster the reply waits a
//!   second at most for the other nodes.
//! - A2: the commands of `EXEC` and scripts, and the keys that `SORT` reads for `BY` and `GET`, are checked like requests of the client
//!   (`acl_exec_free`, `acl_script_free`, `acl_sort_free`).
//! - A3: a refused `ACL SETUSER` or `ACL LOAD` changes nothing, and no password is in a log (`acl_half_set`).
//!
//! Source: `acl.c` of Redis 7.4.

pub(super) mod file;
pub(crate) mod log;
mod principal;
#[cfg(test)]
mod tests;
pub(crate) mod users;

use crate::server::commands::COMMANDS;
use crate::server::user::User;

/// Applies rules of `ACL SETUSER` to a new user, and returns those that `ACL LIST` shows for it.
///
/// # Errors
/// A rule is refused: the text of the reply.
pub fn describe(rules: &[&[u8]]) -> Result<Vec<u8>, Vec<u8>> {
    user_with(rules).map(|user| user.describe())
}

/// Tells whether a new user with these rules may send a request; false if there is no such command.
///
/// # Errors
/// As [`describe`].
pub fn dry_run(rules: &[&[u8]], request: &[&[u8]]) -> Result<bool, Vec<u8>> {
    let (user, command) = (user_with(rules)?, request.first().and_then(|name| COMMANDS.get(name)));
    Ok(command
        .and_then(|command| command.called(request).ok())
        .is_some_and(|command| user.check(command, request).is_ok()))
}

/// Reads `text` as an ACL file, and returns what `ACL SAVE` would write for its users.
///
/// # Errors
/// The file is refused: the message names the line.
#[doc(hidden)]
pub fn rewrite_file(text: &[u8]) -> Result<Vec<u8>, String> {
    file::parse(text, "users.acl", &Default::default()).map(|users| file::format_lines(&users))
}

fn user_with(rules: &[&[u8]]) -> Result<User, Vec<u8>> {
    let mut user = User::new(b"new", false);
    user.apply_all(rules, false).map_err(|refusal| refusal.reply())?;
    Ok(user)
}

pub(crate) use principal::{Access, Principal};
#[cfg(target_os = "linux")]
pub(crate) use users::admin_hashes;
pub(crate) use users::{UserSet, Users};
