//! Encodes a write's commands for the replication stream.
//!
//! `SELECT` is emitted whenever the database changes. Commands from the same transaction, script or request are wrapped
//! in `MULTI` and `EXEC`, so that replicas apply them atomically.

use crate::persistence::append_only::format::put_command;

/// A command to append to the replication stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamCommand<'a> {
    /// Consecutive commands in the same group are applied atomically.
    pub group: u32,
    /// The database that the command targets.
    pub database: u32,
    /// The RESP-encoded command.
    pub bytes: &'a [u8],
}

/// Appends `commands` to `out`. `selected` tracks the stream's current database, and is `None` if that is unknown.
pub fn put_commands<'a>(
    out: &mut Vec<u8>,
    selected: &mut Option<u32>,
    commands: impl Iterator<Item = StreamCommand<'a>>,
) {
    let mut commands = commands.peekable();
    let mut open_group = None;
    while let Some(command) = commands.next() {
        if *selected != Some(command.database) {
            put_command(out, &["SELECT", &command.database.to_string()]);
            *selected = Some(command.database);
        }

        let group_continues = commands.peek().is_some_and(|next| next.group == command.group);
        if group_continues && open_group.is_none() {
            out.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n");
            open_group = Some(command.group);
        }

        out.extend_from_slice(command.bytes);
        if !group_continues && open_group.take().is_some() {
            out.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wraps_each_multi_command_group_in_a_transaction() {
        let commands = [(1, 0, "a"), (2, 0, "b"), (2, 0, "c"), (2, 3, "d"), (3, 3, "e"), (4, 0, "f"), (4, 0, "g")];
        let commands = commands.map(|(group, database, text)| {
            let mut bytes = Vec::new();
            put_command(&mut bytes, &[text]);
            (group, database, bytes)
        });
        let commands =
            commands.iter().map(|(group, database, bytes)| StreamCommand { group: *group, database: *database, bytes });
        let mut out = Vec::new();
        let mut selected = Some(0);
        put_commands(&mut out, &mut selected, commands);
        let text = String::from_utf8(out).unwrap();
        let words = text.split("\r\n").filter(|word| !word.starts_with(['*', '$']));
        let words: Vec<&str> = words.collect();
        assert_eq!(words.join(" ").trim(), "a MULTI b c SELECT 3 d EXEC e SELECT 0 MULTI f g EXEC");
        assert_eq!(selected, Some(0));
    }
}
