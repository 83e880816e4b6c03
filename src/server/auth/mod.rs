//! Access control: the server's users and their permission checks.
//!
//! ```text
//! redis.conf, TOML, aclfile --file--> Users --generation--> Principal of each session --check--> commands
//! ACL SETUSER --rules--> User: passwords, selectors           `--Rights--> scripts, SORT, blocked clients
//! ```
//!
//! | module | content |
//! |---|---|
//! | `users` | the user registry; ACL rules are in `user` |
//! | `principal` | a session's authenticated user and its permission checks |
//! | `file` | the ACL file |
//! | `password_history` | the file that tells which password the operator has just changed |
//! | `history_location` | which of those files is this server's, if servers share a directory |
//! | `log` | `ACL LOG` |
//!
//! **Invariants**, each with the planted bugs that break it:
//! - A1: once a user change is acknowledged, no command starts with the old permissions. A batch checks the generation
//!   (a counter of user changes) after acquiring its locks, and a blocked client is rechecked before it is served
//!   (`acl_old_rights`, `acl_waits_on`). In a cluster, the reply waits at most one second for the other nodes.
//! - A2: the commands of `EXEC` and scripts, and the keys that `SORT` reads for `BY` and `GET`, are checked like
//!   requests of the client (`acl_exec_free`, `acl_script_free`, `acl_sort_free`).
//! - A3: a failed `ACL SETUSER` or `ACL LOAD` changes nothing, and passwords are never logged (`acl_half_set`).
//! - A4: a transaction or script that has started is not affected by another client's change (`acl_revoked_in_exec`,
//!   `acl_revoked_in_script`).
//!
//! **Checked by** `src/server/auth/tests.rs`.
//!
//! Source: `acl.c` of Redis 7.4.

pub(super) mod file;
mod history_location;
pub(crate) mod log;
pub(crate) mod password_history;
mod principal;
#[cfg(test)]
mod tests;
pub(crate) mod users;

pub(crate) use principal::{Access, BlockedRights, Principal};
pub(crate) use users::Users;
