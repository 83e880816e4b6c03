//! Access control: the users of a running server, and the checks of their requests.
//!
//! ```text
//! redis.conf, TOML, aclfile --file--> Users --generation--> Principal of each session --check--> commands
//! ACL SETUSER --rules--> User: passwords, selectors           `--Rights--> scripts, SORT, blocked clients
//! ```
//!
//! | module | content |
//! |---|---|
//! | `users` | all users of a running server. Their rules are in `user` |
//! | `principal` | the user of a session, and its checks |
//! | `file` | the ACL file |
//! | `log` | `ACL LOG` |
//!
//! **Invariants**, each with the planted bugs that break it:
//! - A1: once a change of users is confirmed, no command begins with the rights before it. A batch compares the generation when it has its
//!   locks. A blocked client is checked again before it is served (`acl_old_rights`, `acl_waits_on`). In a cluster the reply waits a
//!   second at most for the other nodes.
//! - A2: the commands of `EXEC` and scripts, and the keys that `SORT` reads for `BY` and `GET`, are checked like requests of the client
//!   (`acl_exec_free`, `acl_script_free`, `acl_sort_free`).
//! - A3: a refused `ACL SETUSER` or `ACL LOAD` changes nothing, and no password is in a log (`acl_half_set`).
//!
//! **Checked by** `src/server/auth/tests.rs`.
//!
//! Source: `acl.c` of Redis 7.4.

pub(super) mod file;
pub(crate) mod log;
mod principal;
#[cfg(test)]
mod tests;
pub(crate) mod users;

pub(crate) use principal::{Access, Principal};
pub(crate) use users::Users;
