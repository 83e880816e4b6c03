//! Stores a server's password history with the users in its backups, so that a restored server can tell whether
//! `requirepass` has changed since the backup.
//!
//! The history is a comment before the first user: `# password-history ` and its bytes in hexadecimal. Releases up to
//! 0.4.0 skip it like any other comment. The server puts the same comment in settings files.

pub mod format;

/// The file in a server's data directory that holds its password history.
pub const PASSWORD_HISTORY_FILE: &str = "password-history";
const PREFIX: &str = "# password-history ";

/// Returns what a backup stores for `history` and the ACL file `users`.
pub fn join_history(history: &[u8], users: &[u8]) -> Vec<u8> {
    let digits = hex::encode(history);
    [PREFIX.as_bytes(), digits.as_bytes(), b"\n", users].concat()
}

/// Splits a backup's users into the history, if there is one, and the ACL file.
pub fn split_history(stored: &[u8]) -> (Option<Vec<u8>>, &[u8]) {
    let split = || {
        let rest = stored.strip_prefix(PREFIX.as_bytes())?;
        let end = rest.iter().position(|byte| *byte == b'\n')?;
        let history = hex::decode(&rest[..end]).ok()?;
        Some((Some(history), &rest[end + 1..]))
    };
    split().unwrap_or((None, stored))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_is_a_comment_before_the_users() {
        let users = &b"user default on\n"[..];
        let stored = join_history(&[0, 0xab], users);
        assert_eq!(stored, b"# password-history 00ab\nuser default on\n");
        assert_eq!(split_history(&stored), (Some(vec![0, 0xab]), users));
        assert_eq!(split_history(users), (None, users));
    }
}
