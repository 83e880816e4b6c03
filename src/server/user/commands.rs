//! [`CommandSet`]: the commands that a selector permits, and the rules that it was made of.
//!
//! Requests are checked against a bitmap of commands and subcommands. The rules are also kept, so that `ACL LIST` can
//! show them and a later server version can apply them to its own commands.

use super::rules::RuleError;
use super::unsupported_commands;
use crate::table::{CommandTable, Registered};
use aidb_redis::command::registry::{Categories, Spec, category_names};

/// The commands that a selector permits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandSet {
    /// A bitmap, indexed by [`Spec::id`], of the commands that are exceptions to `default_allow`. Trailing zero words
    /// are trimmed.
    exceptions: Vec<u64>,
    /// Whether every command is permitted, which lets checks skip the bitmap.
    all: bool,
    /// Whether the rules begin with `+@all` instead of `-@all`.
    default_allow: bool,
    /// First arguments for which an otherwise forbidden command is permitted.
    first_args: Vec<(u16, Vec<u8>)>,
    /// The rules after the initial `+@all` or `-@all`, lowercased and including their sign.
    rules: Vec<String>,
}

impl CommandSet {
    /// Returns the approximate memory of the rules.
    pub(super) fn held_bytes(&self) -> usize {
        let lengths = self.rules.iter().map(String::len).chain(self.first_args.iter().map(|(_, arg)| arg.len()));
        size_of_val(&self.exceptions[..]) + lengths.map(|len| len + super::RULE_BYTES).sum::<usize>()
    }

    /// Returns whether every command is permitted.
    pub(super) fn is_all(&self) -> bool {
        self.all
    }

    /// Permits all commands, or none.
    pub(super) fn set_all(&mut self, permit: bool) {
        *self = CommandSet { all: permit, default_allow: permit, ..CommandSet::default() };
    }

    /// Returns true if a request may call `command`.
    #[inline]
    pub(super) fn permits(&self, command: &Spec, args: &[&[u8]]) -> bool {
        let id = command.id;
        let is_exception = || self.exceptions.get(usize::from(id / 64)).is_some_and(|word| word >> (id % 64) & 1 == 1);
        self.all || self.default_allow != is_exception() || {
            let first = args.get(1);
            first.is_some_and(|first| {
                self.first_args
                    .iter()
                    .any(|(command_id, permitted)| *command_id == id && permitted.eq_ignore_ascii_case(first))
            })
        }
    }

    /// Applies a rule such as `get`, `config|get`, `select|0` or `@read`, ignoring ASCII case.
    ///
    /// # Errors
    /// Fails if the command or category is unknown, or the rule is malformed.
    pub(super) fn apply(&mut self, table: &CommandTable, rule: &[u8], permit: bool) -> Result<(), RuleError> {
        let rule = std::str::from_utf8(rule).map_err(|_| RuleError::Unknown)?.to_ascii_lowercase();
        if let Some(category) = rule.strip_prefix('@') {
            if category == "all" {
                self.set_all(permit);
                return Ok(());
            }
            let category = category_of(category).or(unsupported_commands::is_category(category).then_some(0));
            let category = category.ok_or(RuleError::Unknown)?;
            for command in table.all() {
                self.set_category(command, category, permit);
            }
        } else if let Some(command) = table.find(rule.as_bytes()) {
            self.set(command, permit);
        } else if !unsupported_commands::is_command(&rule) {
            self.permit_first_argument(table, &rule, permit)?;
        }
        self.record_rule(&rule, permit);
        Ok(())
    }

    /// Applies a rule such as `select|0`.
    fn permit_first_argument(&mut self, table: &CommandTable, rule: &str, permit: bool) -> Result<(), RuleError> {
        if !permit {
            return Err(RuleError::Unknown);
        }

        let (name, first) = rule.rsplit_once('|').ok_or(RuleError::Unknown)?;
        let command = table.find(name.as_bytes()).ok_or(RuleError::Unknown)?;
        if name.contains('|') {
            return Err(RuleError::FirstArgumentOfSubcommand);
        }
        if first.is_empty() {
            return Err(RuleError::Syntax);
        }
        if !command.subcommands.is_empty() {
            return Err(RuleError::Unknown);
        }

        let first = (command.id, first.as_bytes().to_vec());
        if !self.first_args.contains(&first) {
            self.first_args.push(first);
        }
        Ok(())
    }

    fn set_category(&mut self, command: &Registered, category: Categories, permit: bool) {
        if command.categories() & category != 0 {
            self.set(command, permit);
        }
        for sub in &command.subcommands {
            self.set_category(sub, category, permit);
        }
    }

    /// Permits or forbids a command with its subcommands.
    fn set(&mut self, command: &Registered, permit: bool) {
        self.all &= permit;

        let word = usize::from(command.id / 64);
        let bit = 1 << (command.id % 64);
        self.exceptions.resize(self.exceptions.len().max(word + 1), 0);
        if permit == self.default_allow {
            self.exceptions[word] &= !bit
        } else {
            self.exceptions[word] |= bit
        }

        while self.exceptions.pop_if(|last| *last == 0).is_some() {}
        self.first_args.retain(|(command_id, _)| *command_id != command.id);
        for sub in &command.subcommands {
            self.set(sub, permit);
        }
    }

    /// Appends a rule, replacing earlier rules for the same command and its subcommands.
    fn record_rule(&mut self, rule: &str, permit: bool) {
        let replaces =
            |other: &str| other[1..].strip_prefix(rule).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'));
        self.rules.retain(|other| !replaces(other));
        self.rules.push(format!("{}{rule}", if permit { '+' } else { '-' }));
    }

    /// Returns the rules in the order in which they apply.
    pub(crate) fn describe(&self) -> String {
        let mut text = (if self.default_allow { "+@all" } else { "-@all" }).to_owned();
        for rule in &self.rules {
            text = format!("{text} {rule}");
        }
        text
    }
}

/// Finds a category by its name, without the `@`.
pub(crate) fn category_of(name: &str) -> Option<Categories> {
    let mut all = (0..Categories::BITS).map(|bit| 1 << bit);
    all.find(|category| category_names(*category).next() == Some(name))
}
