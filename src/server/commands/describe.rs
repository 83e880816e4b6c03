//! `COMMAND`: the contents of the registry, in the layout of Redis 7.
//!
//! Clients request it when they connect: redis-cli uses `COMMAND DOCS`, cluster clients and proxies use `COMMAND` and
//! `COMMAND GETKEYS`.

use super::{COMMANDS as ALL, Command, Flow, SYNTAX, SessionState};
use crate::Server;
use crate::table::Registered;
use aidb_redis::command::glob;
use aidb_redis::command::registry::keys::{Begin, Find, KeySpec};
use aidb_redis::command::registry::syntax::{Argument, Kind};
use aidb_redis::command::registry::tags::{NO_LEASE, WHILE_IDLE, tagged};
use aidb_redis::command::registry::{
    Flags, Keys, LOADING, NO_MANDATORY_KEYS, SERVER, STALE, SYSCMD, acl, category_names, help,
};
use aidb_redis::resp::Encoder;

const FLAGS: Flags = LOADING | STALE;
const UNORDERED: &[&str] = &["nondeterministic_output_order"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(NO_LEASE | WHILE_IDLE, Command::new("command", every, "", Keys::NONE, FLAGS))
        .docs(SERVER, "2.8.13", "O(commands)", "Describes every command.").categories(acl::CONNECTION)
        .tips(UNORDERED).arity(-1).subcommands(SUBCOMMANDS),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("command|count", count, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(1)", "Counts the server's commands.").categories(acl::CONNECTION),
    Command::new("command|docs", docs, "[command-name]+", Keys::NONE, FLAGS)
        .docs(SERVER, "7.0.0", "O(commands given)", "Returns the summaries and arguments of commands.")
        .categories(acl::CONNECTION).tips(UNORDERED),
    Command::new("command|getkeys", get_keys, "command [arg]+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(arguments)",
            "Returns the keys that a request would access.").categories(acl::CONNECTION),
    Command::new("command|getkeysandflags", get_keys_and_flags, "command [arg]+", Keys::NONE, FLAGS)
        .docs(SERVER, "7.0.0", "O(arguments)", "Returns the keys that a request would access, and how.")
        .categories(acl::CONNECTION),
    Command::new("command|help", subcommands, "", Keys::NONE, FLAGS)
        .docs(SERVER, "5.0.0", "O(1)", "Lists the subcommands.").categories(acl::CONNECTION),
    Command::new("command|info", info, "[command-name]+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(commands given)",
            "Returns the arity, flags and key positions of commands.").categories(acl::CONNECTION)
        .tips(UNORDERED),
    Command::new("command|list", list, "[FILTERBY (MODULE module-name | ACLCAT category | PATTERN pattern)]",
        Keys::NONE, FLAGS)
        .docs(SERVER, "7.0.0", "O(commands)",
            "Lists command names, with an optional filter.").categories(acl::CONNECTION)
        .tips(UNORDERED),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn every(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.array(ALL.all().len());
    for command in ALL.all() {
        describe(&mut state.out, command);
    }
    Flow::Continue
}

fn count(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.integer(ALL.all().len() as i64);
    Flow::Continue
}

fn info(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let names = &args[2..];
    if names.is_empty() {
        return every(server, state, args);
    }
    state.out.array(names.len());
    for name in names {
        match ALL.find(name) {
            Some(command) => describe(&mut state.out, command),
            None => state.out.null(),
        }
    }
    Flow::Continue
}

/// Writes one command's `COMMAND INFO` entry.
fn describe(out: &mut Encoder, command: &Registered) {
    out.array(10);
    out.bulk(command.name.as_bytes());
    out.integer(command.arity.into());
    words(out, command.flag_names());
    let (first, last, step) = command.key_range();
    for position in [first, last, step] {
        out.integer(position);
    }

    let categories: Vec<String> = category_names(command.categories()).map(|name| format!("@{name}")).collect();
    words(out, categories.iter().map(String::as_str));
    out.set(command.tips.len());
    for tip in command.tips {
        out.bulk(tip.as_bytes());
    }

    let key_specs = command.key_specs();
    out.set(key_specs.len());
    for keys in &key_specs {
        describe_keys(out, keys);
    }

    if command.subcommands.is_empty() {
        out.set(0);
    } else {
        out.array(command.subcommands.len());
        for sub in &command.subcommands {
            describe(out, sub);
        }
    }
}

/// Writes a set of strings.
fn words<'w>(out: &mut Encoder, words: impl Iterator<Item = &'w str>) {
    let words: Vec<&str> = words.collect();
    out.set(words.len());
    for word in &words {
        out.simple(word);
    }
}

fn describe_keys(out: &mut Encoder, keys: &KeySpec) {
    out.map(3);
    out.bulk(b"flags");
    words(out, keys.uses.split(' '));
    out.bulk(b"begin_search");
    match keys.begin {
        Begin::Index(index) => write_search_spec(out, "index", &[("index", index as i64)]),
        Begin::Keyword(word, from) => {
            out.map(2);
            write_text_field(out, "type", "keyword");
            out.bulk(b"spec");
            out.map(2);
            write_text_field(out, "keyword", word);
            write_integer_field(out, "startfrom", from as i64);
        }
        Begin::Unknown => write_search_spec(out, "unknown", &[]),
    }

    out.bulk(b"find_keys");
    match keys.find {
        Find::Range { last, step, limit } => {
            write_search_spec(
                out,
                "range",
                &[("lastkey", last as i64), ("keystep", step as i64), ("limit", limit as i64)],
            );
        }
        Find::Counted { count, first, step } => {
            write_search_spec(
                out,
                "keynum",
                &[("keynumidx", count as i64), ("firstkey", first as i64), ("keystep", step as i64)],
            );
        }
        Find::Unknown => write_search_spec(out, "unknown", &[]),
    }
}

/// Writes a key spec's `begin_search` or `find_keys` section.
fn write_search_spec(out: &mut Encoder, kind: &str, numbers: &[(&str, i64)]) {
    out.map(2);
    write_text_field(out, "type", kind);
    out.bulk(b"spec");
    out.map(numbers.len());
    for &(key, value) in numbers {
        write_integer_field(out, key, value);
    }
}

fn docs(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let selected: Vec<&Registered> = match &args[2..] {
        [] => ALL.all().iter().collect(),
        names => names.iter().filter_map(|name| ALL.find(name)).collect(),
    };
    state.out.map(selected.len());
    for command in &selected {
        document(&mut state.out, command);
    }
    Flow::Continue
}

/// Writes one command's `COMMAND DOCS` entry.
fn document(out: &mut Encoder, command: &Registered) {
    let (deprecated_since, replaced_by) = command.deprecated;
    let mut doc_flags = Vec::new();
    if !deprecated_since.is_empty() {
        doc_flags.push("deprecated");
    }
    if command.has(SYSCMD) {
        doc_flags.push("syscmd");
    }

    let texts = [
        ("summary", command.summary),
        ("since", command.since),
        ("group", command.group.name),
        ("complexity", command.complexity),
        ("deprecated_since", deprecated_since),
        ("replaced_by", replaced_by),
    ];
    let texts = texts.iter().filter(|(_, text)| !text.is_empty());
    let arguments = command.arguments();
    let lists = [!doc_flags.is_empty(), !arguments.is_empty(), !command.subcommands.is_empty()];
    out.bulk(command.name.as_bytes());
    out.map(texts.clone().count() + lists.iter().filter(|present| **present).count());
    for (key, text) in texts {
        write_text_field(out, key, text);
    }

    if !doc_flags.is_empty() {
        out.bulk(b"doc_flags");
        words(out, doc_flags.into_iter());
    }
    if !arguments.is_empty() {
        out.bulk(b"arguments");
        document_arguments(out, &arguments, &mut 0, command.key_specs().len());
    }

    if !command.subcommands.is_empty() {
        out.bulk(b"subcommands");
        out.map(command.subcommands.len());
        for sub in &command.subcommands {
            document(out, sub);
        }
    }
}

/// Writes the argument documentation. `keys` counts the key arguments seen so far, because the nth key argument maps to
/// the nth key spec. `key_specs` is the number of specs.
fn document_arguments(out: &mut Encoder, list: &[Argument], keys: &mut usize, key_specs: usize) {
    out.array(list.len());
    for argument in list {
        let flags = [
            (argument.optional, "optional"),
            (argument.multiple, "multiple"),
            (argument.multiple_token, "multiple_token"),
        ];
        let flags: Vec<&str> = flags.iter().filter(|(set, _)| *set).map(|(_, name)| *name).collect();
        let is_key = argument.kind == Kind::Key && key_specs > 0;
        let is_group = !argument.arguments.is_empty();
        let optional = [!is_group, is_key, !argument.token.is_empty(), !flags.is_empty(), is_group];
        out.map(2 + optional.iter().filter(|present| **present).count());
        write_text_field(out, "name", &argument.name);
        write_text_field(out, "type", argument.kind.name());
        if !is_group {
            write_text_field(out, "display_text", &argument.name);
        }

        if is_key {
            write_integer_field(out, "key_spec_index", (*keys).min(key_specs - 1) as i64);
            *keys += 1;
        }
        if !argument.token.is_empty() {
            write_text_field(out, "token", argument.token);
        }
        if !flags.is_empty() {
            out.bulk(b"flags");
            words(out, flags.into_iter());
        }

        if is_group {
            out.bulk(b"arguments");
            document_arguments(out, &argument.arguments, keys, key_specs);
        }
    }
}

fn list(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let every = ALL.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands));
    let selected: Vec<&Registered> = match &args[2..] {
        [] => every.collect(),
        [by, kind, value] if by.eq_ignore_ascii_case(b"filterby") => {
            let value = value.to_ascii_lowercase();
            match kind.to_ascii_lowercase().as_slice() {
                b"module" if value == b"rejson" => every.filter(|command| command.group.name == "json").collect(),
                b"module" if value == b"bf" => every.filter(|command| command.group.name == "bf").collect(),
                b"module" => Vec::new(),
                b"aclcat" => every
                    .filter(|command| category_names(command.categories()).any(|name| name.as_bytes() == value))
                    .collect(),
                b"pattern" => every.filter(|command| glob::matches(&value, command.name.as_bytes())).collect(),
                _ => return state.refuse(SYNTAX),
            }
        }
        _ => return state.refuse(SYNTAX),
    };
    state.out.set(selected.len());
    for command in &selected {
        state.out.bulk(command.name.as_bytes());
    }
    Flow::Continue
}

fn get_keys(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match keys_of(&args[2..]) {
        Ok(keys) => {
            state.out.array(keys.len());
            for (key, _) in &keys {
                state.out.bulk(key);
            }
            Flow::Continue
        }
        Err(text) => state.refuse(text),
    }
}

fn get_keys_and_flags(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    match keys_of(&args[2..]) {
        Ok(keys) => {
            state.out.array(keys.len());
            for (key, uses) in keys {
                state.out.array(2);
                state.out.bulk(key);
                words(&mut state.out, uses.split(' '));
            }
            Flow::Continue
        }
        Err(text) => state.refuse(text),
    }
}

/// Returns a request's keys with their access flags, or the error reply.
fn keys_of<'a>(request: &[&'a [u8]]) -> Result<Vec<(&'a [u8], &'static str)>, &'static str> {
    let command = ALL.get(request[0]).and_then(|command| match request.get(1) {
        Some(name) if !command.subcommands.is_empty() => command.subcommand(name),
        _ => Some(command),
    });
    let command = command.ok_or("ERR Invalid command specified")?;
    if matches!(command.keys, Keys::None) {
        return Err("ERR The command has no key arguments");
    }
    if !command.accepts(request.len()) {
        return Err("ERR Invalid number of arguments specified for command");
    }

    let mut keys = Vec::new();
    command.key_uses(request, &mut |at, uses| keys.push((request[at], uses)));
    if keys.is_empty() && !command.has(NO_MANDATORY_KEYS) {
        return Err("ERR Invalid arguments specified for command");
    }
    Ok(keys)
}

fn write_text_field(out: &mut Encoder, key: &str, value: &str) {
    out.bulk(key.as_bytes());
    out.bulk(value.as_bytes());
}

fn write_integer_field(out: &mut Encoder, key: &str, value: i64) {
    out.bulk(key.as_bytes());
    out.integer(value);
}
