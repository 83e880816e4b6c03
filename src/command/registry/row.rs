//! A command table row, defined as a constant next to the command's handler.
//!
//! [`Command::new`] takes everything needed for dispatch. The builder methods add `COMMAND` documentation and any
//! properties that cannot be derived from the syntax, flags and group.

use super::flags::{Categories, Flags, GENERIC, Group, MOVABLEKEYS, READONLY, WRITE, acl, categories_of, flag_names};
use super::keys::{KeySpec, KeyUse, Keys};
use super::syntax::{self, Argument};

/// A command and its function, whose type depends on the caller.
#[derive(Clone, Copy, Debug)]
pub struct Command<F: 'static> {
    pub(super) run: F,
    pub(super) spec: Spec,
    pub(super) subcommands: &'static [Command<F>],
}

/// The specification of a command: everything except its function.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// Lower-case name; for a subcommand with its container: `client|list`.
    pub name: &'static str,
    /// Its number among the commands and subcommands of its registry.
    pub id: u16,
    /// Its properties.
    pub flags: Flags,
    /// The exact number of arguments, including the name. A negative number is a minimum.
    pub arity: i32,
    /// The positions of its keys.
    pub keys: Keys,
    /// Its arguments, in the notation of [`syntax`].
    pub syntax: &'static str,
    /// Its group in the documentation.
    pub group: Group,
    /// The first version of Redis with this command.
    pub since: &'static str,
    /// Its time complexity.
    pub complexity: &'static str,
    /// A summary in one line.
    pub summary: &'static str,
    /// Hints for clients and proxies.
    pub tips: &'static [&'static str],
    /// The version that deprecated it and what replaces it, or empty.
    pub deprecated: (&'static str, &'static str),
    categories: Option<Categories>,
    key_uses: &'static [&'static str],
    key_use: Option<KeyUse>,
    key_specs: &'static [KeySpec],
}

impl<F: Copy> Command<F> {
    /// Creates a command from its lower-case name, its function, its arguments in the notation of [`syntax`], the
    /// positions of its keys, and its flags.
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
    /// `subcommands` is empty. In a constant, this does not compile.
    pub const fn container(name: &'static str, subcommands: &'static [Command<F>]) -> Command<F> {
        // This function is never called: every request names a subcommand, or fails.
        let run = subcommands[0].run;
        Command::new(name, run, "", Keys::None, 0).arity(-2).categories(0).subcommands(subcommands)
    }

    /// Adds documentation for `COMMAND DOCS`: group, first version of Redis, complexity and summary.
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

    /// Sets a function that returns how a request uses its keys, if that depends on options.
    #[must_use]
    pub const fn key_flags_by(mut self, key_use: KeyUse) -> Command<F> {
        self.spec.key_use = Some(key_use);
        self
    }

    /// Describes the positions of [`Keys::Found`] for clients, as far as possible.
    #[must_use]
    pub const fn key_specs(mut self, specs: &'static [KeySpec]) -> Command<F> {
        self.spec.key_specs = specs;
        self
    }

    /// Replaces the ACL category of the group. The categories that follow from flags stay.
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

    /// Adds subcommands. The command's own function then handles requests without one.
    #[must_use]
    pub const fn subcommands(mut self, subcommands: &'static [Command<F>]) -> Command<F> {
        self.subcommands = subcommands;
        self
    }
}

impl Spec {
    /// Returns true if every flag of `wanted` is set.
    #[inline]
    pub const fn has(&self, wanted: Flags) -> bool {
        self.flags & wanted == wanted
    }

    /// Returns true if `args` is a valid number of arguments, including the name.
    #[inline]
    pub const fn accepts(&self, args: usize) -> bool {
        if self.arity < 0 { args >= self.arity.unsigned_abs() as usize } else { args == self.arity as usize }
    }

    /// Returns the error for a request that [`accepts`](Self::accepts) refuses.
    pub fn arity_error(&self) -> String {
        format!("ERR wrong number of arguments for '{}' command", self.name)
    }

    /// Calls `found` with the position of each key. All of them lie within the request.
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
        let decided = self.key_use.map(|decide| decide(args));
        let uses = self.uses();
        self.keys.with_specs(args, uses.len(), &mut |at, index| found(at, decided.unwrap_or(uses[index])));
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

    /// Lists the names of the flags.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> + use<> {
        flag_names(self.flags)
    }

    /// Returns its ACL categories.
    pub fn categories(&self) -> Categories {
        let own = self.categories.unwrap_or(self.group.category);
        let implied = categories_of(self.flags);
        // The commands that a script calls have their own categories, so drop the implied `read`.
        own | if own & acl::SCRIPTING == 0 { implied } else { implied & !acl::READ }
    }

    /// Returns its arguments for `COMMAND DOCS`.
    pub fn arguments(&self) -> Vec<Argument> {
        syntax::parse(self.syntax).expect("the registry has parsed it before")
    }

    /// Computes the arity from the syntax, unless the row sets it.
    ///
    /// # Panics
    /// The syntax is malformed.
    pub(super) fn counted(mut self) -> Spec {
        let names = 1 + i32::from(self.name.contains('|'));
        let counted = syntax::arity(self.syntax, names).unwrap_or_else(|why| panic!("{}: {why}", self.name));
        if self.arity == 0 {
            self.arity = counted;
        }
        self
    }
}
