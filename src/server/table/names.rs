//! [`CommandNames`]: the names by which clients and scripts call commands. `rename-command` in a `redis.conf` changes
//! or removes a name.
//!
//! Once found, a renamed command continues under its original name, which logs and statistics use.

use super::{CommandTable, Registered};
use crate::error::{ServerError, failure};
use aidb_engine::base::sorted_map::SortedMap;

/// Command names as changed by `rename-command`.
#[derive(Debug)]
pub(crate) struct CommandNames {
    pub(crate) table: &'static CommandTable,
    renamed: SortedMap<Vec<u8>, Option<&'static Registered>>,
}

impl CommandNames {
    /// Applies `renamed`, a list of `(old, new)` name pairs. An empty new name disables the command.
    ///
    /// # Errors
    /// Fails if a command is unknown or two commands are given the same name.
    pub(crate) fn new(table: &'static CommandTable, renamed: &[(String, String)]) -> Result<CommandNames, ServerError> {
        let mut names = CommandNames { table, renamed: SortedMap::new() };
        for (old, new) in renamed {
            let invalid = |why: &str| failure!("rename-command {old} {new:?}: {why}");
            let command = names.get(old.as_bytes()).ok_or_else(|| invalid("there is no such command"))?;
            names.renamed.insert(old.to_ascii_lowercase().into_bytes(), None);
            if !new.is_empty() {
                if names.renamed.get(new.to_ascii_lowercase().as_bytes()).is_some_and(Option::is_some) {
                    return Err(invalid("another command has that name"));
                }
                // Only warn, because the configuration may predate the command that the new name hides.
                if let Some(hidden) = names.get(new.as_bytes()) {
                    tracing::warn!(
                        renamed = %old,
                        hidden = %hidden.name.to_uppercase(),
                        "rename-command hides another command: to keep it, rename it first"
                    );
                }
                names.renamed.insert(new.to_ascii_lowercase().into_bytes(), Some(command));
            }
        }
        Ok(names)
    }

    /// Finds a command by the name that clients use.
    #[inline(always)]
    pub(crate) fn get(&self, name: &[u8]) -> Option<&'static Registered> {
        if self.renamed.is_empty() {
            return self.table.get(name);
        }
        self.get_renamed(name)
    }

    #[inline(never)]
    fn get_renamed(&self, name: &[u8]) -> Option<&'static Registered> {
        self.renamed.get(&name.to_ascii_lowercase()).copied().unwrap_or_else(|| self.table.get(name))
    }

    /// Like [`get`](Self::get), but takes a request and restores the command's original name in it.
    #[inline(always)]
    pub(crate) fn find(&self, args: &mut [&[u8]]) -> Option<&'static Registered> {
        let command = self.get(args[0]);
        if let Some(command) = command
            && !self.renamed.is_empty()
        {
            args[0] = command.name.as_bytes();
        }
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;

    #[test]
    fn renaming_removes_the_original_name() {
        let renamed = |pairs: &[(&str, &str)]| {
            let pairs: Vec<_> = pairs.iter().map(|(old, new)| ((*old).to_owned(), (*new).to_owned())).collect();
            CommandNames::new(&COMMANDS, &pairs)
        };
        let names = renamed(&[("FLUSHALL", ""), ("CONFIG", "Guarded"), ("get", "config")]).unwrap();
        let called = |name: &[u8]| names.get(name).map(|command| command.name);
        assert_eq!([called(b"flushall"), called(b"GET"), called(b"set")], [None, None, Some("set")]);
        assert_eq!([called(b"guarded"), called(b"config")], [Some("config"), Some("get")]);
        let mut request: [&[u8]; 2] = [b"GUARDED", b"get"];
        assert!(names.find(&mut request).is_some() && request[0] == b"config");
        assert!(renamed(&[("nothing", "")]).unwrap_err().to_string().contains("no such command"));
        assert_eq!(renamed(&[("bgsave", "BACKUP")]).unwrap().get(b"backup").unwrap().name, "bgsave");
        assert!(
            renamed(&[("get", "x"), ("set", "X")]).unwrap_err().to_string().contains("another command has that name")
        );
    }
}
