//! `CONFIG GET`, `SET`, `RESETSTAT` and `REWRITE`.

use std::fmt::Display;

use super::change_users::change_users;
use super::task::{self, Task};
use super::{Command, Flow, SYNTAX, SessionState};
use crate::auth::users::Users;
use crate::config::parameters::{OLD_NAMES, PARAMETERS, Parameter};
use crate::config::{Config, setting};
use crate::error::ReplyError;
use crate::{Server, tls};
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_redis::command::glob;
use aidb_redis::command::registry::tags::{BEFORE_JOIN, REPEATABLE, tagged};
use aidb_redis::command::registry::{ADMIN, Flags, Keys, LOADING, NOSCRIPT, SERVER, STALE, help};

const FLAGS: Flags = ADMIN | NOSCRIPT | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("config", SUBCOMMANDS)
        .docs(SERVER, "2.0.0", "", "Reads and changes settings."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    tagged(BEFORE_JOIN | REPEATABLE, Command::new("config|get", get, "(parameter)+", Keys::NONE, FLAGS))
        .docs(SERVER, "2.0.0", "O(settings)", "Returns the settings whose names match glob patterns."),
    Command::new("config|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "5.0.0", "O(1)", "Lists the subcommands."),
    Command::new("config|resetstat", reset_stat, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.0.0", "O(1)", "Resets the counters of INFO."),
    Command::new("config|rewrite", rewrite, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.0", "O(1)", "Saves the current settings to the configuration file."),
    Command::new("config|set", set, "(parameter value)+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.0.0", "O(settings given)", "Changes settings atomically.")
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
    server.clients.reset_counts();
    state.ok()
}

fn rewrite(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    task::begin(server, state, Task::Rewrite)
}

fn get(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let patterns: Vec<Vec<u8>> = args[2..].iter().map(|pattern| pattern.to_ascii_lowercase()).collect();
    let config = server.config();
    let matches = |name: &str| patterns.iter().any(|pattern| glob::matches(pattern, name.as_bytes()));
    let old_names = OLD_NAMES.iter().filter_map(|(old, name)| Some((*old, Parameter::find(name)?)));
    let names = PARAMETERS.iter().map(|parameter| (parameter.name, parameter)).chain(old_names);
    let matching: Vec<(&str, &Parameter)> = names.filter(|(name, _)| matches(name)).collect();
    state.out.map(matching.len());
    for (name, parameter) in matching {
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
    let changes: Vec<(&str, &str)> = changes.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let config = server.config();
    let is_local = state.client.is_local();
    match changes.iter().find(|(name, _)| config.protects(name, is_local)) {
        Some((name, _)) => state.refuse(set_error(name, "can't set protected config")),
        None => state.reply(change(server, &changes)),
    }
}

fn set_error(name: &str, why: impl Display) -> ReplyError {
    ReplyError::because(format_args!("CONFIG SET failed (possibly related to argument '{name}') - {why}"))
}

/// Like [`Config::changed`], but converts the error into a reply.
fn changed(config: &Config, changes: &[(&str, &str)]) -> Result<Config, ReplyError> {
    config.changed(changes).map_err(|(name, why)| match why {
        Some(why) => set_error(&name, why),
        None => format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'").into(),
    })
}

/// Applies `changes` atomically.
fn change(server: &Server, changes: &[(&str, &str)]) -> Result<(), ReplyError> {
    let find_setting = |predicate: &dyn Fn(&str) -> bool| {
        changes.iter().map(|(name, _)| *name).find(|name| predicate(&name.to_ascii_lowercase()))
    };
    let tls_setting = find_setting(&|name| name.starts_with("tls-"));
    let network_setting =
        find_setting(&|name| ["port", "bind", "tls-port", "http-port", "http-bind"].contains(&name)).or(tls_setting);
    let _network_guard = network_setting.map(|_| run_blocking(|| server.network_writer.lock()));
    let before = server.config();
    let next = changed(&before, changes)?;
    let tls = tls_setting.map(|name| tls::Context::load(&next).map_err(|why| set_error(name, why))).transpose()?;

    // Socket changes can be rolled back but a cluster change cannot, so it comes last.
    if let Some(name) = network_setting {
        server.endpoints.change(&before, &next).map_err(|why| set_error(name, why))?;
    }

    let common = server.cluster.as_ref().map(|cluster| cluster.common_among(changes, &next)).unwrap_or_default();
    let password = find_setting(&|name| name == setting::REQUIREPASS.name()).map(|_| next.requirepass.reveal());
    let has_shared_password = share(server, &common, password).map_err(|error| {
        if let Some(Err(why)) = network_setting.map(|_| server.endpoints.change(&next, &before)) {
            tracing::error!(error = %why, "cannot listen on the previous addresses again");
        }
        match error {
            ReplyError::UnknownOutcome => error,
            _ => set_error(common.first().map_or(setting::REQUIREPASS.name(), |(name, _)| name), error.reason()),
        }
    })?;

    // Skip shared settings: they are applied from the metadata, which may already have newer values.
    let is_node_local = |(name, _): &(&str, &str)| common.iter().all(|(common, _)| !common.eq_ignore_ascii_case(name));
    let local_changes: Vec<(&str, &str)> = changes.iter().copied().filter(is_node_local).collect();
    server.settings.try_update(|before| {
        let next = changed(before, &local_changes)?;
        if next.requirepass != before.requirepass && !has_shared_password {
            server.users.set_default_password(next.requirepass.reveal());
        }
        Ok::<_, ReplyError>(next)
    })?;

    if password.is_some() {
        run_blocking(|| server.note_protection());
    }
    if let Some(tls) = tls {
        server.tls.adopt(tls);
    }
    Ok(())
}

/// Atomically replicates the `common` settings to all nodes, along with a new `password` if the nodes share their
/// users. Returns whether the password was included.
fn share(server: &Server, common: &[(&str, String)], password: Option<&str>) -> Result<bool, ReplyError> {
    let Some(cluster) = &server.cluster else { return Ok(false) };
    let password = match password {
        Some(password) if cluster.has_shared_users() => password,
        _ => {
            cluster.share_settings(common)?;
            return Ok(false);
        }
    };
    let set_password = |users: &Users| {
        users.set_default_password(password);
        Ok(())
    };
    change_users(server, common, &[], set_password).map(|()| true)
}
