//! SCRIPT and FUNCTION: manage scripts and functions, and kill long-running ones.
//!
//! Source: `script.c` and `functions.c` of Redis 7.4, for replies and error texts.

use std::sync::Arc;

use super::{Command, Flow, SessionState};
use crate::Server;
use crate::clients::state_charge::TOO_MANY_DEFINITIONS;
use crate::script::body::Body;
use crate::script::library::Library;
use crate::script::library_set::Edit;
use aidb_env::Env;
use aidb_redis::command::glob;
use aidb_redis::command::registry::tags::{BEFORE_JOIN, RESTARTABLE, UNREPEATABLE, tagged};
use aidb_redis::command::registry::{ALLOW_BUSY, DENYOOM, Keys, LOADING, NOSCRIPT, SCRIPTING, STALE, WRITE, help};
use aidb_redis::persistence::rdb;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::container("script", SCRIPT).docs(SCRIPTING, "2.6.0", "", "Manages cached Lua scripts."),
    Command::container("function", FUNCTION).docs(SCRIPTING, "7.0.0", "", "Manages libraries of Lua functions."),
];

#[rustfmt::skip]
const SCRIPT: &[Command] = &[
    tagged(RESTARTABLE, Command::new("script|exists", exists, "(sha1)+", Keys::NONE, NOSCRIPT))
        .docs(SCRIPTING, "2.6.0", "O(digests)", "Checks which SHA-1 digests belong to cached scripts.")
        .tips(&["request_policy:all_shards", "response_policy:agg_logical_and"]),
    tagged(UNREPEATABLE, Command::new("script|flush", flush_scripts, "[ASYNC|SYNC]", Keys::NONE, NOSCRIPT))
        .docs(SCRIPTING, "2.6.0", "O(scripts)", "Empties the script cache.").arity(-2)
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    Command::new("script|help", help_scripts, "", Keys::NONE, LOADING | STALE)
        .docs(SCRIPTING, "5.0.0", "O(1)", "Lists the subcommands."),
    tagged(UNREPEATABLE, Command::new("script|kill", kill_script, "", Keys::NONE, NOSCRIPT | ALLOW_BUSY))
        .docs(SCRIPTING, "2.6.0", "O(1)", "Stops a long-running script and discards its writes.")
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"]),
    tagged(RESTARTABLE, Command::new("script|load", load_script, "script", Keys::NONE, NOSCRIPT | STALE))
        .docs(SCRIPTING, "2.6.0", "O(bytes)", "Caches a script and returns its SHA-1 digest.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

#[rustfmt::skip]
const FUNCTION: &[Command] = &[
    Command::new("function|delete", delete, "library-name", Keys::NONE, WRITE | NOSCRIPT)
        .docs(SCRIPTING, "7.0.0", "O(1)", "Removes a function library.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    tagged(BEFORE_JOIN, Command::new("function|dump", dump, "", Keys::NONE, NOSCRIPT))
        .docs(SCRIPTING, "7.0.0", "O(bytes)", "Serializes all libraries for FUNCTION RESTORE."),
    Command::new("function|flush", flush_functions, "[ASYNC|SYNC]", Keys::NONE, WRITE | NOSCRIPT)
        .docs(SCRIPTING, "7.0.0", "O(libraries)", "Removes all function libraries.").arity(-2)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    Command::new("function|help", help_functions, "", Keys::NONE, LOADING | STALE)
        .docs(SCRIPTING, "7.0.0", "O(1)", "Lists the subcommands."),
    tagged(UNREPEATABLE, Command::new("function|kill", kill_function, "", Keys::NONE, NOSCRIPT | ALLOW_BUSY))
        .docs(SCRIPTING, "7.0.0", "O(1)", "Stops a long-running function and discards its writes.")
        .tips(&["request_policy:all_shards", "response_policy:one_succeeded"]),
    tagged(BEFORE_JOIN,
        Command::new("function|list", list, "[LIBRARYNAME library-name-pattern] [WITHCODE]", Keys::NONE, NOSCRIPT))
        .docs(SCRIPTING, "7.0.0", "O(functions)", "Lists the libraries and their functions.").arity(-2)
        .tips(&["nondeterministic_output_order"]),
    Command::new("function|load", load_library, "[REPLACE] function-code", Keys::NONE, WRITE | DENYOOM | NOSCRIPT)
        .docs(SCRIPTING, "7.0.0", "O(bytes)", "Loads a function library from its source code.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    tagged(BEFORE_JOIN, Command::new("function|restore", restore, "serialized-value [FLUSH|APPEND|REPLACE]", Keys::NONE,
        WRITE | DENYOOM | NOSCRIPT))
        .docs(SCRIPTING, "7.0.0", "O(bytes)", "Loads libraries from the output of FUNCTION DUMP.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    Command::new("function|stats", stats, "", Keys::NONE, NOSCRIPT | ALLOW_BUSY)
        .docs(SCRIPTING, "7.0.0", "O(1)", "Reports a long-running function, and counts libraries and functions.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
];

fn exists(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    state.out.array(args.len() - 2);
    let mut bodies = server.scripts.bodies.lock();
    for digest in &args[2..] {
        state.out.integer(bodies.get(digest).is_some().into());
    }
    Flow::Continue
}

/// Checks the options of a flush. SYNC and ASYNC have the same effect: the flush is complete before the reply.
fn has_valid_flush_options(args: &[&[u8]]) -> bool {
    match args {
        [_, _] => true,
        [_, _, mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => false,
    }
}

fn flush_scripts(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if !has_valid_flush_options(args) {
        return state.refuse("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
    server.scripts.flush();
    if let Some(snapshot) = state.pinned_scripts() {
        snapshot.flush();
    }
    state.ok()
}

fn help_scripts(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SCRIPT);
    Flow::Continue
}

fn kill(server: &Server, state: &mut SessionState, functions: bool) -> Flow {
    match server.scripts.kill(functions) {
        Ok(()) => state.ok(),
        Err(why) => state.refuse(why),
    }
}

fn kill_script(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    kill(server, state, false)
}

fn load_script(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let body = match Body::parse(args[2]) {
        Ok(body) => Arc::new(body),
        Err(text) => return state.refuse(text),
    };
    if server.backend.process_limit().is_some_and(|limit| !server.scripts.bodies.lock().has_room_for(&body, limit / 2))
    {
        return state.refuse(
            "OOM cached scripts take half of the server's memory: run SCRIPT FLUSH, and pass varying data as arguments",
        );
    }

    let compiled = server.scripts.vm().map_err(|error| error.to_string()).and_then(|mut vm| {
        let compiled = server.scripts.compile(&mut vm, &body).map(drop);
        server.scripts.keep(vm);
        compiled
    });
    if let Err(why) = compiled {
        return state.refuse(format!("ERR Error compiling script (new function): {why}"));
    }

    if !server.scripts.cache(&body, true) {
        return state.refuse(TOO_MANY_DEFINITIONS);
    }
    if let Some(snapshot) = state.pinned_scripts() {
        snapshot.add(&body);
    }
    state.out.bulk(body.digest.as_bytes());
    Flow::Continue
}

/// Applies `edit` to the function libraries. On failure, writes the error reply.
fn change(server: &Server, state: &mut SessionState, edit: &Edit<'_>) -> Result<(), Flow> {
    let client = state.client.clone();
    let change: &Edit<'_> = &|libraries| {
        let before = libraries.held_bytes();
        edit(libraries)?;
        let fits = client.may_add_state(before, libraries.held_bytes().saturating_sub(before));
        if fits { Ok(()) } else { Err(TOO_MANY_DEFINITIONS.into()) }
    };

    if let Some(cluster) = &server.cluster
        && server.is_sharded()
    {
        return cluster
            .share_libraries(&|| Ok(server.scripts.shared_change(change)?))
            .map_err(|error| state.fail(&error));
    }
    let changed = server.scripts.change(server.backend.databases(), change, state.is_in_exec());
    changed.map_err(|text| state.refuse(text))?;
    if let Some(snapshot) = state.pinned_scripts() {
        snapshot.edit(&server.scripts, edit);
    }
    state.wrote = true;
    Ok(())
}

fn read_library(server: &Server, text: &[u8]) -> Result<Arc<Library>, Vec<u8>> {
    server.scripts.read_library(text, server.scripts.library_charge.process_room())
}

fn load_library(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let (code, options) = args[2..].split_last().expect("the command's arity was checked");
    if let Some(unknown) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
        return state.refuse([b"ERR Unknown option given: ", *unknown].concat());
    }

    let library = match read_library(server, code) {
        Ok(library) => library,
        Err(text) => return state.refuse(text),
    };
    match change(server, state, &|libraries| libraries.add(&library, !options.is_empty())) {
        Ok(()) => state.out.bulk(&library.name),
        Err(flow) => return flow,
    }
    Flow::Continue
}

fn delete(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let removed = change(server, state, &|libraries| libraries.delete(args[2]));
    removed.map_or_else(|flow| flow, |()| state.ok())
}

fn flush_functions(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if !has_valid_flush_options(args) {
        return state.refuse("ERR FUNCTION FLUSH only supports SYNC|ASYNC option");
    }
    let flushed = change(server, state, &|libraries| {
        libraries.clear();
        Ok(())
    });
    flushed.map_or_else(|flow| flow, |()| state.ok())
}

fn help_functions(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, FUNCTION);
    Flow::Continue
}

fn kill_function(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    kill(server, state, true)
}

fn dump(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let mut payload = Vec::new();
    let libraries = server.scripts.libraries();
    state.syncs |= server.backend.databases().has_unsynced();
    for library in libraries.all() {
        let needed = 2 * (payload.len() + library.text.len());
        if !state.reserve_reply(needed) {
            return state.retry_reply(state.out.len(), needed);
        }
        rdb::put_library(&mut payload, &library.text);
    }
    rdb::end_payload(&mut payload);
    state.out.bulk(&payload);
    Flow::Continue
}

fn restore(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let is = |word: &[u8]| args.get(3).is_some_and(|policy| policy.eq_ignore_ascii_case(word));
    let flush = is(b"flush");
    let replace = is(b"replace");
    if args.len() > 4 || args.len() == 4 && !(flush || replace || is(b"append")) {
        return state.refuse("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.");
    }
    if !rdb::is_whole(args[2]) {
        return state.refuse("ERR DUMP payload version or checksum are wrong");
    }
    let Ok(texts) = rdb::read_libraries(args[2]) else { return state.refuse("ERR given type is not a function") };
    let read: Result<Vec<Arc<Library>>, Vec<u8>> = texts.iter().map(|text| read_library(server, text)).collect();
    let added = match read {
        Err(text) => return state.refuse(text),
        Ok(added) => added,
    };
    let restored = change(server, state, &|libraries| {
        if flush {
            libraries.clear();
        }
        for library in &added {
            if !replace && libraries.has_name_conflict(library) {
                return Err([b"ERR Library ", &library.name[..], b" already exists"].concat());
            }
            libraries.add(library, replace)?;
        }
        Ok(())
    });
    restored.map_or_else(|flow| flow, |()| state.ok())
}

fn list(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let mut pattern = None;
    let mut with_code = false;
    let mut rest = &args[2..];
    while let [option, tail @ ..] = rest {
        rest = tail;
        if !with_code && option.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
            let [given, tail @ ..] = tail else { return state.refuse("ERR library name argument was not given") };
            pattern = Some(given.to_ascii_lowercase());
            rest = tail;
        } else {
            return state.refuse([b"ERR Unknown argument ", *option].concat());
        }
    }

    let libraries = server.scripts.libraries();
    state.syncs |= server.backend.databases().has_unsynced();
    let wanted = |library: &&Arc<Library>| {
        let name = library.name.to_ascii_lowercase();
        pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, &name))
    };
    let shown: Vec<&Arc<Library>> = libraries.all().filter(wanted).collect();
    let needed =
        shown.iter().map(|library| library.listing_bytes + if with_code { library.text.len() } else { 0 }).sum();
    if !state.reserve_reply(needed) {
        return state.retry_reply(state.out.len(), needed);
    }
    state.out.buffer().reserve(needed);
    state.out.array(shown.len());
    for library in &shown {
        describe(state, library, with_code);
    }
    Flow::Continue
}

fn describe(state: &mut SessionState, library: &Library, with_code: bool) {
    let out = &mut state.out;
    out.map(if with_code { 4 } else { 3 });
    for (key, value) in [(&b"library_name"[..], &library.name[..]), (b"engine", b"LUA")] {
        out.bulk(key);
        out.bulk(value);
    }

    out.bulk(b"functions");
    out.array(library.functions.len());
    for function in &library.functions {
        out.map(3);
        out.bulk(b"name");
        out.bulk(&function.name);
        out.bulk(b"description");
        match &function.description {
            Some(text) => out.bulk(text),
            None => out.null(),
        }

        out.bulk(b"flags");
        out.set(function.flags.len());
        for flag in &function.flags {
            out.simple(flag);
        }
    }

    if with_code {
        out.bulk(b"library_code");
        out.bulk(&library.text);
    }
}

fn stats(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let out = &mut state.out;
    out.map(2);
    out.bulk(b"running_script");
    match server.scripts.running.lock().first() {
        None => out.null(),
        Some(run) => {
            out.map(3);
            out.bulk(b"name");
            out.bulk(run.name.as_bytes());
            out.bulk(b"command");
            out.array(run.request.len());
            for arg in &run.request {
                out.bulk(arg);
            }
            out.bulk(b"duration_ms");
            out.integer(Env::current().now().since(run.since).as_millis() as i64);
        }
    }

    let libraries = server.scripts.libraries();
    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.integer(libraries.all().count() as i64);
    out.bulk(b"functions_count");
    out.integer(libraries.all().map(|library| library.functions.len()).sum::<usize>() as i64);
    Flow::Continue
}
