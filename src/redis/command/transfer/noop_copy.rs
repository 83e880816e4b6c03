//! [`NoopCopyFilter`]: detects a `COPY` that had no effect on the server that logged it.
//!
//! Releases up to 0.2.0 propagate a `COPY` of a just-expired key as `DEL source`, followed by the `COPY` itself. With
//! `leave-out-types`, replay would take the missing source for a key that was left out, and delete the destination.
//!
//! **Invariant:** replaying a `COPY` that copied nothing leaves its destination alone. **Checked by**
//! `a_noop_copy_from_an_older_release_keeps_its_destination`.

/// Detects no-op `COPY` commands in an AOF or a replication stream.
#[derive(Default)]
pub(super) struct NoopCopyFilter {
    /// Whether the previous command was a `DEL` of `deleted_key`.
    follows_delete: bool,
    deleted_key: Vec<u8>,
}

impl NoopCopyFilter {
    /// Returns whether `args` copies the key that the previous command deleted.
    ///
    /// Must be called for every command, even for skipped types, because those may recreate the key.
    pub(super) fn skips(&mut self, args: &[&[u8]]) -> bool {
        let follows_delete = std::mem::take(&mut self.follows_delete);
        match args {
            [name, key] if name.eq_ignore_ascii_case(b"del") => {
                self.follows_delete = true;
                (*key).clone_into(&mut self.deleted_key);
                false
            }
            [name, source, _, ..] => {
                follows_delete && name.eq_ignore_ascii_case(b"copy") && self.deleted_key == *source
            }
            _ => false,
        }
    }
}
