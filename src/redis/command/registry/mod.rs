//! The command registry. Each command is defined by a table row next to its handler, and is looked up by name.
//!
//! Each command family defines its rows as constants, which [`Registry::new`] combines at startup. [`Registry::get`]
//! looks up the command for each request, and `COMMAND` lists [`Registry::all`].
//!
//! Rows are manually formatted, with the definition on one line and the `COMMAND` documentation below it. Each layer
//! defines an alias for its own handler type, `type Command = registry::Command<Run>`:
//!
//! ```text
//! pub(super) const COMMANDS: &[Command] = &[
//!     Command::new("hset", hset, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
//!         .docs(HASH, "2.0.0", "O(1) a field", "Sets fields of a hash."),
//! ];
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`row`] | [`Command`] and its [`Spec`] |
//! | [`syntax`] | the notation of arguments: arity and `COMMAND DOCS` |
//! | [`keys`] | positions of keys, and key specs |
//! | [`flags`] | flags, groups, ACL categories |
//! | `tags` | properties that clients never see |
//!
//! **Invariants:** names are lower case and unique, and a subcommand's name begins with its container's (asserted when
//! the registry is built). A lookup takes one hash and no allocation. No request can make it panic. **Checked by**
//! `a_name_taken_twice_is_refused`, `a_command_is_found_in_any_case` and `fuzz/targets/command_args.rs`.

pub mod flags;
mod help;
pub mod keys;
pub mod row;
pub mod syntax;
pub mod tags;

pub use flags::*;
pub use help::{help, help_lines};
pub use keys::Keys;
pub use row::{Command, Spec};

use std::ops::Deref;

const NAME_BYTES_MAX: usize = 32;
const EMPTY_SLOT: u16 = u16::MAX;

/// All commands, indexed by name. `F` is the handler type.
#[derive(Debug)]
pub struct Registry<F> {
    commands: Vec<Registered<F>>,
    /// A linear-probing hash table of indexes into `commands`, with [`EMPTY_SLOT`] in unused slots. It is at most half
    /// full.
    index: Vec<u16>,
}

/// A registered command. Dereferences to its [`Spec`].
#[derive(Debug)]
pub struct Registered<F> {
    /// The command handler.
    pub run: F,
    spec: Spec,
    /// The [`fingerprint`] of the name.
    fingerprint: u64,
    /// The subcommands, if any.
    pub subcommands: Vec<Registered<F>>,
}

impl<F> Deref for Registered<F> {
    type Target = Spec;

    #[inline]
    fn deref(&self) -> &Spec {
        &self.spec
    }
}

impl<F: Copy> Registry<F> {
    /// Builds a registry from command families.
    ///
    /// # Panics
    /// Panics, naming the command, if it is registered twice or its row is malformed.
    pub fn new(families: &[&'static [Command<F>]]) -> Registry<F> {
        Registry { commands: Vec::new(), index: Vec::new() }.and(families, |run| run)
    }

    /// Adds families with a different handler type, converting each handler with `wrap`. A row named
    /// `container|subcommand` is added to an existing container.
    ///
    /// # Panics
    /// Same as [`new`](Self::new).
    #[must_use]
    pub fn and<G: Copy>(mut self, families: &[&'static [Command<G>]], wrap: impl Fn(G) -> F) -> Registry<F> {
        for row in families.iter().flat_map(|family| family.iter()) {
            let command = Registered::new(row, &wrap);
            let container = command.name.split_once('|').map(|(container, _)| container);
            let container = container.map(|name| self.commands.iter_mut().find(|command| command.name == name));
            match container {
                None => self.commands.push(command),
                Some(container) => container
                    .expect("a container command is registered before its subcommands")
                    .subcommands
                    .push(command),
            }
        }

        let mut id = 0;
        for command in &mut self.commands {
            command.assign_ids(&mut id);
            for subcommand in &mut command.subcommands {
                subcommand.spec.tags |= command.spec.tags;
            }
        }

        self.index = vec![EMPTY_SLOT; (self.commands.len() * 2).next_power_of_two()];
        for (number, command) in self.commands.iter().enumerate() {
            let name = command.name.as_bytes();
            assert!(!name.is_empty() && name.len() <= NAME_BYTES_MAX, "{}: invalid command name", command.name);
            let mut slot = hash(command.fingerprint) & (self.index.len() - 1);
            while self.index[slot] != EMPTY_SLOT {
                assert!(
                    self.commands[self.index[slot] as usize].name != command.name,
                    "{} is registered twice",
                    command.name
                );
                slot = (slot + 1) & (self.index.len() - 1);
            }
            self.index[slot] = u16::try_from(number).expect("the command count fits in the index");
        }
        self
    }
}

impl<F> Registry<F> {
    /// Looks up a command by name, ignoring case.
    #[inline(always)]
    pub fn get(&self, name: &[u8]) -> Option<&Registered<F>> {
        if name.len() > NAME_BYTES_MAX || self.commands.is_empty() {
            return None;
        }
        let wanted = fingerprint(name);
        let mut slot = hash(wanted) & (self.index.len() - 1);
        while self.index[slot] != EMPTY_SLOT {
            let command = &self.commands[self.index[slot] as usize];
            if command.fingerprint == wanted
                && command.name.len() == name.len()
                && (name.len() <= size_of::<u64>() || command.name.as_bytes().eq_ignore_ascii_case(name))
            {
                return Some(command);
            }
            slot = (slot + 1) & (self.index.len() - 1);
        }
        None
    }

    /// Finds a command, or a subcommand by its full name (`client|list`).
    pub fn find(&self, name: &[u8]) -> Option<&Registered<F>> {
        match name.iter().position(|&byte| byte == b'|') {
            Some(bar) => self.get(&name[..bar])?.subcommand(&name[bar + 1..]),
            None => self.get(name),
        }
    }

    /// Lists all commands, grouped by family.
    pub fn all(&self) -> &[Registered<F>] {
        &self.commands
    }
}

impl<F: Copy> Registered<F> {
    fn new<G: Copy>(row: &'static Command<G>, wrap: &impl Fn(G) -> F) -> Registered<F> {
        let spec = row.spec.counted();
        assert!(!spec.name.bytes().any(|byte| byte.is_ascii_uppercase()), "{}: names are lower case", spec.name);
        let mut subcommands = Vec::new();
        for sub in row.subcommands {
            let short_name = sub.spec.name.strip_prefix(spec.name).and_then(|rest| rest.strip_prefix('|'));
            assert!(short_name.is_some(), "{} is not a subcommand of {}", sub.spec.name, spec.name);
            subcommands.push(Registered::new(sub, wrap));
        }
        Registered { run: wrap(row.run), fingerprint: fingerprint(spec.name.as_bytes()), spec, subcommands }
    }
}

impl<F> Registered<F> {
    /// Assigns consecutive ids to the command and its subcommands, starting at `next`.
    fn assign_ids(&mut self, next: &mut u16) {
        self.spec.id = *next;
        *next += 1;
        for sub in &mut self.subcommands {
            sub.assign_ids(next);
        }
    }

    /// Looks up a subcommand by its unqualified name, ignoring case.
    pub fn subcommand(&self, name: &[u8]) -> Option<&Registered<F>> {
        let skip = self.name.len() + 1;
        self.subcommands.iter().find(|sub| sub.name.as_bytes()[skip..].eq_ignore_ascii_case(name))
    }

    /// Resolves a request to this command or to the subcommand given as its first argument.
    ///
    /// # Errors
    /// Returns the error reply if the subcommand is unknown or the argument count is wrong.
    #[inline]
    pub fn called(&self, args: &[&[u8]]) -> Result<&Registered<F>, Vec<u8>> {
        let called = match args.get(1) {
            Some(name) if !self.subcommands.is_empty() => {
                self.subcommand(name).ok_or_else(|| self.unknown_subcommand_error(name))?
            }
            _ => self,
        };
        if called.accepts(args.len()) { Ok(called) } else { Err(called.arity_error().into_bytes()) }
    }

    /// Builds the error reply for an unknown subcommand, truncating `name` if it is long.
    fn unknown_subcommand_error(&self, name: &[u8]) -> Vec<u8> {
        let truncated = name[..name.len().min(128)].split(|&byte| byte == 0).next().unwrap_or_default();
        let help = format!("'. Try {} HELP.", self.name.to_uppercase());
        [b"ERR unknown subcommand '", truncated, help.as_bytes()].concat()
    }
}

/// Packs a name into a word, ignoring case. Together with its length, this identifies a name of up to eight bytes.
#[inline]
fn fingerprint(name: &[u8]) -> u64 {
    name.iter().fold(0, |word: u64, byte| word.rotate_left(8) ^ u64::from(byte.to_ascii_lowercase()))
}

#[inline]
fn hash(fingerprint: u64) -> usize {
    (fingerprint.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize
}

#[cfg(test)]
mod tests;
