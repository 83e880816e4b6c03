//! A command table row, defined as a constant next to the command's handler.
//!
//! [`Command::new`] takes everything needed for dispatch. The builder methods add `COMMAND` documentation and any
//! properties that cannot be derived from the syntax, flags and group.

use super::flags::{Categories, Flags, GENERIC, Group, MOVABLEKEYS, READONLY, WRITE, acl, categories_of, flag_names};
use super::keys::{KeySpec, KeyUse, Keys};
use super::syntax::{self, Argument};
use super::tags::Tags;

/// A command definition with a handler of type `F`.
#[derive(Clone, Copy, Debug)]
pub struct Command<F: 'static> {
    pub(super) run: F,
    pub(super) spec: Spec,
    pub(super) subcommands: &'static [Command<F>],
}

/// A command's metadata: everything except its handler.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The lowercase name. A subcommand's name includes its container, as in `client|list`.
    pub name: &'static str,
    /// A sequential id, unique among the registry's commands and subcommands.
    pub id: u16,
    /// The command flags.
    pub flags: Flags,
    /// The exact number of arguments, including the name. A negative number is a minimum.
    pub arity: i32,
    /// Which arguments are keys.
    pub keys: Keys,
    /// The argument syntax, in [`syntax`] notation.
    pub syntax: &'static str,
    /// The documentation group.
    pub group: Group,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// The time complexity.
    pub complexity: &'static str,
    /// A one-line summary.
    pub summary: &'static str,
    /// Hints for clients and proxies.
    pub tips: &'static [&'static str],
    /// The version that deprecated the command, and its replacement. Both are empty if it is not deprecated.
    pub deprecated: (&'static str, &'static str),
    pub(in crate::command) tags: Tags,
    categories: Option<Categories>,
    key_uses: &'static [&'static str],
    key_use: Option<KeyUse>,
    key_specs: &'static [KeySpec],
}

impl<F: Copy> Command<F> {
    /// Defines a command from its lowercase name, handler, argument [`syntax`], key positions and flags.
    pub const fn new(name: &'static str, run: F, syntax: &'static str, keys: Keys, flags: Flags) -> Command<F> {
        let spec = Spec {
            name,
            id: 0,
            flags: if keys.are_movable() { flags | MOVABLEKEYS } else { flags },
            arity: 0,
            keys,
            syntax,
            group: GENERIC,
            since: "",
            complexity: "",
            summary: "",
            tips: &[],
            deprecated: ("", ""),
            tags: 0,
            categories: None,
            key_uses: &[],
            key_use: None,
            key_specs: &[],
        };
        Command { run, spec, subcommands: &[] }
    }

    /// Creates a command that only contains subcommands, named `container|subcommand`.
    ///
    /// # Panics
    /// Panics if `subcommands` is empty, which is a compile error in a constant.
    pub const fn container(name: &'static str, subcommands: &'static [Command<F>]) -> Command<F> {
        // This handler is only a placeholder, because a request without a subcommand is rejected.
        let run = subcommands[0].run;
        Command::new(name, run, "", Keys::None, 0).arity(-2).categories(0).subcommands(subcommands)
    }

    /// Adds the `COMMAND DOCS` fields: group, first Redis version, complexity and summary.
    #[must_use]
    pub const fn docs(
        mut self,
        group: Group,
        since: &'static str,
        complexity: &'static str,
        summary: &'static str,
    ) -> Command<F> {
        self.spec.group = group;
        self.spec.since = since;
        self.spec.complexity = complexity;
        self.spec.summary = summary;
        self
    }

    /// Overrides the key access flags, which default to `RW update` for writes and `RO access` for reads. Each entry
    /// describes one key, except that the last applies to all remaining keys.
    #[must_use]
    pub const fn key_flags(mut self, uses: &'static [&'static str]) -> Command<F> {
        self.spec.key_uses = uses;
        self
    }

    /// Sets a function that computes the key access flags, for commands whose options affect them.
    #[must_use]
    pub const fn key_flags_by(mut self, key_use: KeyUse) -> Command<F> {
        self.spec.key_use = Some(key_use);
        self
    }

    /// Sets the key specs reported to clients for a command that uses [`Keys::Found`].
    #[must_use]
    pub const fn key_specs(mut self, specs: &'static [KeySpec]) -> Command<F> {
        self.spec.key_specs = specs;
        self
    }

    /// Overrides the group's ACL category. Categories implied by the flags are unaffected.
    #[must_use]
    pub const fn categories(mut self, categories: Categories) -> Command<F> {
        self.spec.categories = Some(categories);
        self
    }

    /// Overrides the arity where Redis differs from what the syntax implies.
    #[must_use]
    pub const fn arity(mut self, arity: i32) -> Command<F> {
        self.spec.arity = arity;
        self
    }

    /// Adds hints for clients and proxies, such as `nondeterministic_output`.
    #[must_use]
    pub const fn tips(mut self, tips: &'static [&'static str]) -> Command<F> {
        self.spec.tips = tips;
        self
    }

    /// Marks the command as deprecated since a version, and names its replacement.
    #[must_use]
    pub const fn deprecated(mut self, since: &'static str, replaced_by: &'static str) -> Command<F> {
        self.spec.deprecated = (since, replaced_by);
        self
    }

    /// Adds subcommands. The command's own handler then only runs for requests without a subcommand.
    #[must_use]
    pub const fn subcommands(mut self, subcommands: &'static [Command<F>]) -> Command<F> {
        self.subcommands = subcommands;
        self
    }
}

impl Spec {
    /// Returns true if every flag in `wanted` is set.
    #[inline]
    pub const fn has(&self, wanted: Flags) -> bool {
        self.flags & wanted == wanted
    }

    /// Returns true if `args` is a valid number of arguments, including the name.
    #[inline]
    pub const fn accepts(&self, args: usize) -> bool {
        if self.arity < 0 { args >= self.arity.unsigned_abs() as usize } else { args == self.arity as usize }
    }

    /// Returns the error for a request that [`accepts`](Self::accepts) rejects.
    pub fn arity_error(&self) -> String {
        format!("ERR wrong number of arguments for '{}' command", self.name)
    }

    /// Calls `found` with each key's position, which is always a valid index into `args`.
    #[inline]
    pub fn key_positions(&self, args: &[&[u8]], found: &mut impl FnMut(usize)) {
        match self.keys {
            Keys::Found(find) => find(args, &mut |at, _| found(at)),
            keys => keys.with_specs(args, 1, &mut |at, _| found(at)),
        }
    }

    /// Calls `found` with each key's position and access flags.
    pub fn key_uses(&self, args: &[&[u8]], found: &mut impl FnMut(usize, &'static str)) {
        if let Keys::Found(find) = self.keys {
            return find(args, found);
        }
        let request_flags = self.key_use.map(|flags_for| flags_for(args));
        let uses = self.uses();
        self.keys.with_specs(args, uses.len(), &mut |at, index| found(at, request_flags.unwrap_or(uses[index])));
    }

    fn uses(&self) -> &'static [&'static str] {
        match self.key_uses {
            [] if self.has(WRITE) => &["RW update"],
            [] if self.has(READONLY) => &["RO access"],
            [] => &["RO"],
            uses => uses,
        }
    }

    /// Returns the key specs for the detailed form of `COMMAND INFO`.
    pub fn key_specs(&self) -> Vec<KeySpec> {
        if self.key_specs.is_empty() { self.keys.specs(self.uses()) } else { self.key_specs.to_vec() }
    }

    /// Returns first key, last key and step in the short form of `COMMAND INFO`.
    pub fn key_range(&self) -> (i64, i64, i64) {
        self.keys.legacy(self.key_specs)
    }

    /// Returns the flag names.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> + use<> {
        flag_names(self.flags)
    }

    /// Returns the command's ACL categories.
    pub fn categories(&self) -> Categories {
        let declared = self.categories.unwrap_or(self.group.category);
        let implied = categories_of(self.flags);
        // The commands that a script calls have their own categories, so drop the implied `read`.
        declared | if declared & acl::SCRIPTING == 0 { implied } else { implied & !acl::READ }
    }

    /// Returns the parsed arguments for `COMMAND DOCS`.
    pub fn arguments(&self) -> Vec<Argument> {
        syntax::parse(self.syntax).expect("the registry has parsed it before")
    }

    /// Computes the arity from the syntax, unless the row sets it.
    ///
    /// # Panics
    /// Panics if the syntax is malformed.
    pub(super) fn counted(mut self) -> Spec {
        let names = 1 + i32::from(self.name.contains('|'));
        let counted = syntax::arity(self.syntax, names).unwrap_or_else(|error| panic!("{}: {error}", self.name));
        if self.arity == 0 {
            self.arity = counted;
        }
        self
    }
}
