//! Properties that every data command must satisfy, derived from its registry entry rather than its handler.
//!
//! The reference, which computes the expected replies, runs the production handlers and so shares their bugs. These
//! laws catch such bugs in any command, including newly added ones.
//!
//! | law | derived from |
//! |---|---|
//! | a failed command changes nothing | its reply |
//! | a command changes only keys that it names, and none flagged `RO`; so a read changes nothing | its key flags |
//! | it creates a key only with `insert` or `update`, and removes one only with `delete` or `update` | the same |
//! | a key keeps its type and its expiry, and a new key has no expiry; with `OW` the key is a new one | the same, and [`SETS_EXPIRY`] |
//! | no empty collection remains | |
//!
//! Two more laws require a second execution and live in `reference.rs`: an expired key behaves like a missing one, and
//! a round trip through `DUMP` and `RESTORE` changes neither the value nor any later reply.
//!
//! **Tripped by** `cmd_json_edit_drops_expiry`.

use super::content::{Content, DbKey, KeyValue, hash, is_modified};
use super::views;
use aidb_redis::command::registry::{EXCLUSIVE, SETS_EXPIRY, Spec, WRITE};
use aidb_redis::persistence::rdb::payload_kind;
use std::rc::Rc;

/// An executed command, with the data before and after it ran.
pub(super) struct Effect<'a> {
    pub(super) spec: &'a Spec,
    pub(super) args: &'a [Vec<u8>],
    pub(super) now_ms: u64,
    pub(super) has_failed: bool,
    /// The keys that the command may access.
    pub(super) keys: &'a [DbKey],
    pub(super) before: &'a Content,
    pub(super) after: &'a Content,
    /// The keys that the command reported as modified.
    pub(super) reported: &'a [DbKey],
}

impl Effect<'_> {
    /// Returns the first law that the command violated, if any.
    pub(super) fn broken_law(&self) -> Option<String> {
        let violation = |key: &DbKey, law| format!("{law}: database {}, key {}", key.0, key.1.escape_ascii());
        // Flushes and swaps take no key arguments.
        if self.spec.has(EXCLUSIVE) && !self.has_failed {
            return None;
        }

        if let Some(key) = self.reported.iter().find(|key| !self.keys.contains(key)) {
            return Some(violation(key, "it changes a key that it does not name"));
        }
        self.keys.iter().find_map(|key| Some(violation(key, self.check_key(key).err()?)))
    }

    /// Returns the key-spec flags for every position at which key `name` appears in the request.
    fn key_flags(&self, name: &[u8]) -> Vec<&'static str> {
        let mut words = Vec::new();
        self.spec.key_uses(&views(self.args), &mut |at, uses| {
            if self.args[at] == name {
                words.extend(uses.split(' '));
            }
        });
        words
    }

    /// Returns the key's value, unless it has fully expired.
    fn live_value<'c>(&self, content: &'c Content, key: &DbKey) -> Option<&'c Rc<KeyValue>> {
        content.get(key).filter(|value| hash(key, Some(value), self.now_ms) != 0)
    }

    fn check_key(&self, key: &DbKey) -> Result<(), &'static str> {
        let require = |holds: bool, law| if holds { Ok(()) } else { Err(law) };
        let is_empty = self.after.get(key).is_some_and(|value| !value.is_due(0) && hash(key, Some(value), 0) == 0);
        require(!is_empty, "it leaves an empty collection")?;

        let before = self.live_value(self.before, key);
        let after = self.live_value(self.after, key);
        if hash(key, before, self.now_ms) == hash(key, after, self.now_ms) {
            return Ok(());
        }
        require(!self.has_failed, "it fails but changes a key")?;

        let uses = self.key_flags(&key.1);
        let has_any = |words: &[&str]| words.iter().any(|word| uses.contains(word));
        // As in Redis, consumer group reads are flagged `RO` even though they update the group.
        let changes_only_groups = self.spec.has(WRITE) && !uses.is_empty() && !is_modified(before, after);
        require(has_any(&["RW", "OW", "RM"]) || changes_only_groups, "it changes a key that it may only read")?;

        let Some(after) = after else { return require(has_any(&["delete", "update"]), "it removes a key") };
        require(before.is_some() || has_any(&["insert", "update"]), "it creates a key")?;
        if self.spec.has(SETS_EXPIRY) {
            return Ok(());
        }

        match before {
            Some(before) if !has_any(&["OW"]) => {
                require(payload_kind(&before.payload) == payload_kind(&after.payload), "it changes the type of a key")?;
                require(before.entry.expiry == after.entry.expiry, "it changes the expiry of a key")
            }
            // A hash whose fields have all expired may have been deleted, or may live on with its TTL.
            None if self.before.get(key).is_some_and(|value| !value.is_due(self.now_ms)) => Ok(()),
            _ => require(after.entry.expiry.is_none(), "it gives a new value an expiry"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_redis::command::find_command;

    /// The value and expiry time of key `k`.
    type State = Option<(&'static str, Option<u64>)>;

    fn violation(request: &str, before: State, after: State, has_failed: bool, reported: &[DbKey]) -> Option<String> {
        let args: Vec<Vec<u8>> = request.split(' ').map(|word| word.into()).collect();
        let (_, spec) = find_command(&views(&args)).expect("a command");
        let keys = &[(0, b"k".to_vec())];
        let content = |state: State| -> Content {
            let value = state.map(|(text, expiry)| KeyValue::opaque(text.into(), expiry));
            value.map(|value| (keys[0].clone(), value)).into_iter().collect()
        };

        let before = &content(before);
        let after = &content(after);
        let law = Effect { spec, args: &args, now_ms: 10, has_failed, keys, before, after, reported }.broken_law()?;
        law.split(':').next().map(str::to_owned)
    }

    #[test]
    fn each_law_detects_its_violation() {
        let persistent = Some(("a", None));
        let expiring = Some(("a", Some(99)));
        let other = Some(("b", None));
        let cases = [
            ("get k", persistent, other, "it changes a key that it may only read"),
            ("append k b", expiring, other, "it changes the expiry of a key"),
            ("append k b", Some(("a", Some(5))), Some(("b", Some(99))), "it gives a new value an expiry"),
            ("mset k b", expiring, Some(("b", Some(99))), "it gives a new value an expiry"),
            ("append k b", persistent, None, "it removes a key"),
            ("srem k b", None, other, "it creates a key"),
        ];
        for (request, before, after, law) in cases {
            assert_eq!(violation(request, before, after, false, &[]).as_deref(), Some(law), "{request}");
        }

        assert_eq!(violation("incr k", persistent, other, true, &[]).as_deref(), Some("it fails but changes a key"));
        let unnamed = violation("incr k", persistent, other, false, &[(1, b"k".to_vec())]);
        assert_eq!(unnamed.as_deref(), Some("it changes a key that it does not name"));
    }

    #[test]
    fn registry_entries_allow_their_commands_effects() {
        let expiring = Some(("a", Some(99)));
        let allowed = [
            ("append k b", expiring, Some(("ab", Some(99)))),
            ("mset k b", expiring, Some(("b", None))),
            ("persist k", expiring, Some(("a", None))),
            ("del k", expiring, None),
            ("get k", Some(("a", Some(5))), None),
        ];
        for (request, before, after) in allowed {
            assert_eq!(violation(request, before, after, false, &[]), None, "{request}");
        }
    }
}
