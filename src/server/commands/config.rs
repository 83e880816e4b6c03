//! `CONFIG GET`, `SET`, `RESETSTAT` and `REWRITE`.

use super::{Command, Flow, SYNTAX, SessionState};
use crate::command::glob;
use crate::command::registry::{ADMIN, Flags, Keys, LOADING, NOSCRIPT, SERVER, STALE, help};
use crate::server::Server;
use crate::server::config::parameters::{OLD_NAMES, PARAMETERS, Parameter};
use crate::server::storage::save::Task;

const FLAGS: Flags = ADMIN | NOSCRIPT | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("config", SUBCOMMANDS)
        .docs(SERVER, "2.0.0", "", "Reads and changes settings."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("config|get", get, "(parameter)+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.0.0", "O(settings)", "Tells the settings that glob patterns match."),
    Command::new("config|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "5.0.0", "O(1)", "Lists these."),
    Command::new("config|resetstat", reset_stat, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.0.0", "O(1)", "Sets the counters of INFO back to zero."),
    Command::new("config|rewrite", rewrite, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.0", "O(1)", "Writes the settings to the file they came from."),
    Command::new("config|set", set, "(parameter value)+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.0.0", "O(settings given)", "Changes settings, all of those given or none.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn reset_stat(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    server.stats.reset();
    server.backend.stats().reset();
    server.users.log.reset_counts();
    state.ok()
}

fn rewrite(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    if state.messages.is_none() {
        return Flow::Run(Task::Rewrite);
    }
    // Within a transaction the reply must keep its place among the others, so do not defer the task.
    match server.carry_out(Task::Rewrite) {
        Ok(()) => state.ok(),
        Err(text) => state.refuse(text),
    }
}

fn get(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let patterns: Vec<Vec<u8>> = args[2..].iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let config = server.config();
    let matches = |name: &str| patterns.iter().any(|pattern| glob::matches(pattern, name.as_bytes()));
    let old_names = OLD_NAMES.iter().filter_map(|(old, name)| Some((*old, Parameter::find(name)?)));
    let names = PARAMETERS.iter().map(|parameter| (parameter.name, parameter)).chain(old_names);
    let chosen: Vec<(&str, &Parameter)> = names.filter(|(name, _)| matches(name)).collect();
    state.out.map(chosen.len());
    for (name, parameter) in chosen {
        state.out.bulk(name.as_bytes());
        state.out.bulk(config.get(parameter).as_bytes());
    }
    Flow::Continue
}

fn set(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if !args.len().is_multiple_of(2) {
        return state.refuse(SYNTAX);
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let changes: Vec<(String, String)> = args[2..].chunks(2).map(|pair| (text(pair[0]), text(pair[1]))).collect();
    let (config, is_local) = (server.config(), state.client.is_local());
    if let Some((name, _)) = changes.iter().find(|(name, _)| config.protects(name, is_local)) {
        let why = "can't set protected config";
        return state.refuse(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"));
    }
    let changes: Vec<(&str, &str)> = changes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    match server.change_config(&changes) {
        Ok(()) => state.ok(),
        Err((name, None)) => {
            state.refuse(format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'"))
        }
        Err((name, Some(why))) => {
            state.refuse(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
        }
    }
}
