//! Applies user changes to this server or to its whole cluster.
//!
//! In a cluster, the change is applied to a copy of the shared users, which is then serialized back into the metadata.
//!
//! Cluster clients send `ACL SETUSER` to every node, and running it twice could fail, for example when removing a
//! password. To make it idempotent, the serialized users start with a comment holding the SHA-256 of the last request,
//! and a repeat of that request is ignored.

use super::COMMANDS;
use crate::Server;
use crate::auth::users::Users;
use crate::error::ReplyError;
use crate::user::hash;
use crate::user::set::{UserSet, format_lines, parse_shared};
use aidb_consensus::runtime::tasks::run_blocking;

/// Returns the comment line holding a request's hash, or nothing for an empty request.
fn request_comment(request: &[&[u8]]) -> Vec<u8> {
    if request.is_empty() {
        return Vec::new();
    }
    let hashes: Vec<u8> = request.iter().flat_map(|word| hash(word)).collect();
    format!("# {}\n", hex::encode(hash(&hashes))).into_bytes()
}

/// Serializes users, and fails unless the text parses back to the same users.
fn round_trip_lines(users: &UserSet) -> Result<Vec<u8>, Vec<u8>> {
    let lines = format_lines(users);
    match parse_shared(&COMMANDS, &lines) {
        Ok(parsed) if format_lines(&parsed) == lines => Ok(lines),
        _ => {
            Err(b"ERR a cluster keeps its users as lines of an ACL file: names and patterns must be one word each"
                .into())
        }
    }
}

/// Changes the users and makes sessions recheck their permissions. In a cluster, also changes the shared `settings`
/// atomically and blocks until no node uses the old values.
///
/// If the change must not be applied twice in a row, pass its arguments as `request`. Otherwise, pass an empty slice.
/// `change` may be called more than once.
///
/// # Errors
/// Fails if `change` fails or the cluster cannot commit the result.
pub(super) fn change_users(
    server: &Server,
    settings: &[(&str, String)],
    request: &[&[u8]],
    mut change: impl FnMut(&Users) -> Result<(), ReplyError>,
) -> Result<(), ReplyError> {
    let Some(cluster) = &server.cluster else {
        change(&server.users)?;
        server.clients.recheck_permissions();
        run_blocking(|| server.note_protection());
        return Ok(());
    };
    let comment = request_comment(request);
    cluster.share_users(settings, |shared| {
        let users = match shared {
            Some(lines) if !comment.is_empty() && lines.starts_with(&comment) => return Ok(lines.to_vec()),
            Some(lines) => {
                parse_shared(&COMMANDS, lines).map_err(|why| format!("ERR {why}; send the command to a newer aikv"))?
            }
            None => UserSet::clone(&server.users.all()),
        };
        let copy = Users::new(&COMMANDS, users);
        copy.configure(server.users.has_all_channels(), 0);
        change(&copy)?;
        Ok([comment.clone(), round_trip_lines(&copy.all())?].concat())
    })
}
