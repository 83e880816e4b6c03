//! Changes of users: on this server, or on all nodes of its cluster.
//!
//! In a cluster the change is made on a copy of the shared users, whose lines then replace them in the roster.
//!
//! Cluster clients send `ACL SETUSER` to every node. A second execution could fail, for example at a password that is removed already. So
//! the lines begin with a comment that has the SHA-256 of the last request, and the same request again changes nothing.

use crate::server::Server;
use crate::server::auth::file::{format_lines, parse_shared};
use crate::server::auth::users::{UserSet, Users};
use crate::server::user::{hash, hex};

/// Returns the comment that names a request; nothing for an empty request.
fn mark_of(request: &[&[u8]]) -> Vec<u8> {
    if request.is_empty() {
        return Vec::new();
    }
    let hashes: Vec<u8> = request.iter().flat_map(|word| hash(word)).collect();
    format!("# {}\n", hex(&hash(&hashes))).into_bytes()
}

/// Returns the lines of users that every node reads back as these users.
fn faithful_lines(users: &UserSet) -> Result<Vec<u8>, Vec<u8>> {
    let lines = format_lines(users);
    match parse_shared(&lines) {
        Ok(read) if format_lines(&read) == lines => Ok(lines),
        _ => {
            Err(b"ERR a cluster keeps its users as lines of an ACL file: names and patterns must be one word each"
                .into())
        }
    }
}

impl Server {
    /// Changes the users, and makes sessions check their rights again. In a cluster it blocks until no node acts on the old ones.
    ///
    /// `request` has the arguments of a change that must not be made twice in a row, and is empty otherwise. `change` may be called several
    /// times.
    ///
    /// # Errors
    /// `change` fails, or the cluster takes no change. The error is the text of the reply.
    pub(crate) fn change_users(
        &self,
        request: &[&[u8]],
        change: impl FnMut(&Users) -> Result<(), Vec<u8>>,
    ) -> Result<(), Vec<u8>> {
        self.change_users_with(&[], request, change)
    }

    /// As [`change_users`](Self::change_users), together with common `settings` of a cluster.
    fn change_users_with(
        &self,
        settings: &[(&str, String)],
        request: &[&[u8]],
        mut change: impl FnMut(&Users) -> Result<(), Vec<u8>>,
    ) -> Result<(), Vec<u8>> {
        let Some(cluster) = &self.cluster else {
            return change(&self.users).map(|()| self.rights_changed());
        };
        let mark = mark_of(request);
        cluster.share_users(settings, |shared| {
            let copy = Users::new(match shared {
                Some(lines) if !mark.is_empty() && lines.starts_with(&mark) => return Ok(lines.to_vec()),
                Some(lines) => {
                    parse_shared(lines).map_err(|why| format!("ERR {why}; ask a newer aikv").into_bytes())?
                }
                None => UserSet::clone(&self.users.all()),
            });
            copy.configure(self.users.has_all_channels(), 0);
            change(&copy)?;
            Ok([mark.clone(), faithful_lines(&copy.all())?].concat())
        })
    }

    /// Passes the common `settings` to all nodes of a cluster, and a new `requirepass` too if they share their users: all or none. Returns
    /// whether the password was among them.
    ///
    /// # Errors
    /// The cluster takes no change. The text says why.
    pub(crate) fn share_config(&self, settings: &[(&str, String)], password: Option<&str>) -> Result<bool, String> {
        let Some(cluster) = &self.cluster else { return Ok(false) };
        let Some(password) = password.filter(|_| cluster.has_shared_users()) else {
            return cluster.share_settings(settings).map(|()| false);
        };
        let changed = self.change_users_with(settings, &[], |users| {
            users.set_default_password(password);
            Ok(())
        });
        changed.map(|()| true).map_err(|why| String::from_utf8_lossy(&why).trim_start_matches("ERR ").to_owned())
    }
}
