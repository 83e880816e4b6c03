//! Loads and saves users in an ACL file, the `user` lines of a `redis.conf`, or the `[users]` section of a TOML file.
//!
//! An ACL file has one user per line, in `ACL LIST` format: `user reader on #2bb8.. ~app:* +@read`. Both `ACL LOAD` and
//! `ACL SAVE` are atomic. Unlike in Redis, `requirepass` still applies if the file has no `default` user.

use std::path::{Path, PathBuf};

use crate::config::external::keys;
use crate::config::file::{plain, replace_file, source};
use crate::config::{Config, setting};
use crate::error::{ReplyError, ServerError, failure};
use crate::table::CommandTable;
use crate::user::DEFAULT;
use crate::user::set::{UserSet, default_alone, format_lines, parse_lines, remove_plain_default, with_default};
use aidb_engine::log::sealed::format::unseal;
use aidb_env::Env;
use aidb_redis::repository::key_rotation::is_sealed;

/// The reply to `ACL LOAD` and `ACL SAVE` when no ACL file is configured.
const NO_ACL_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL \
                       SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in \
                       order to store users in the Redis configuration.";
const UNCHANGED: &str = "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";

/// Parses an ACL file. `name` is used in error messages.
pub(crate) fn parse(
    commands: &'static CommandTable,
    text: &[u8],
    name: &str,
    config: &Config,
) -> Result<UserSet, ServerError> {
    Ok(with_default(parse_listed(commands, text, name, config)?, config.requirepass.reveal()))
}

/// Like [`parse`], but does not add a missing `default` user.
pub(crate) fn parse_listed(
    commands: &'static CommandTable,
    text: &[u8],
    name: &str,
    config: &Config,
) -> Result<UserSet, ServerError> {
    let text = &plain::lines(text).map_err(|why| failure!("{name}: {why}"))?;
    parse_lines(text, name, config.rule_context(commands))
}

/// Serializes `users` as an ACL file. `name` is used in error messages.
///
/// # Errors
/// Fails if [`parse`] would reject a user's line, which can happen because the format has no escapes.
pub(crate) fn format(users: &UserSet, name: &str) -> Result<Vec<u8>, ServerError> {
    let text = format_lines(users);
    let Some((index, found)) = plain::first_ambiguous_line_end(&text) else { return Ok(text) };
    let user = users.keys().nth(index).map(|user| String::from_utf8_lossy(user)).unwrap_or_default();
    Err(failure!("cannot write {found} to {name}: remove it from user {user:?}"))
}

/// Returns the ACL file's path. A relative name is resolved against `dir`.
pub(crate) fn path_of(config: &Config) -> Option<PathBuf> {
    Some(config.value(setting::ACLFILE)).filter(|name| !name.is_empty()).map(|name| config.data_dir.join(name))
}

/// Returns whether there is an ACL file with a line for the `default` user.
pub(crate) fn lists_default(commands: &'static CommandTable, config: &Config) -> Result<bool, ServerError> {
    let Some(path) = path_of(config) else { return Ok(false) };
    Ok(read_listed(commands, &path, config)?.contains_key(DEFAULT))
}

fn read_listed(commands: &'static CommandTable, path: &Path, config: &Config) -> Result<UserSet, ServerError> {
    let name = path.display().to_string();
    let text = source::read_regular(&Env::current(), path)
        .map_err(|error| failure!("cannot read the aclfile {name}: {error}; the file must exist, but may be empty"))?;
    parse_listed(commands, &decrypted(config, path, &text)?, &name, config)
}

/// Returns the text of a file with users. The one that a restore leaves may be encrypted.
pub(crate) fn decrypted(config: &Config, path: &Path, bytes: &[u8]) -> Result<Vec<u8>, ServerError> {
    if !is_sealed(bytes) {
        return Ok(bytes.to_vec());
    }
    let text = unseal(keys(&Env::current(), &config.key_file)?.as_ref(), path, bytes);
    text.map_err(|error| failure!("cannot read the users: {error}; set key-file to the encryption key file"))
}

/// Loads the users that the settings or the ACL file define, which need not include `default`.
///
/// # Errors
/// Fails if the ACL file is unreadable or invalid, or if the configuration also defines users.
pub(crate) fn at_start(commands: &'static CommandTable, config: &Config) -> Result<UserSet, ServerError> {
    match path_of(config) {
        None => Ok(config.sources.users.clone()),
        Some(_) if !config.sources.users.is_empty() => {
            Err("aclfile: users are also defined in the settings; move them into that file".into())
        }
        Some(path) => read_listed(commands, &path, config),
    }
}

/// Reads the ACL file for `ACL LOAD`. If the `default` user `is_protected`, only an explicit rule can open it.
/// Performs blocking I/O.
pub(crate) fn load(
    commands: &'static CommandTable,
    config: &Config,
    is_protected: bool,
) -> Result<UserSet, ReplyError> {
    let path = path_of(config).ok_or(NO_ACL_FILE)?;
    let unchanged = |why: ServerError| ReplyError::because(format_args!("{why}. {UNCHANGED}"));
    let listed = read_listed(commands, &path, config).map_err(unchanged)?;
    if is_protected && !listed.contains_key(DEFAULT) && config.requirepass.is_empty() {
        let path = path.display();
        return Err(unchanged(failure!("{path} has no default user, so anyone would get full access: add that user")));
    }
    Ok(with_default(listed, config.requirepass.reveal()))
}

/// Writes `users` to the ACL file. Performs blocking I/O.
pub(crate) fn save(config: &Config, users: &UserSet) -> Result<(), ReplyError> {
    let path = path_of(config).ok_or(NO_ACL_FILE)?;
    let mut users = users.clone();
    config.check_unchanged(setting::REQUIREPASS.parameter).map_err(ReplyError::because)?;
    if config.omits_plain_default() {
        remove_plain_default(&mut users, config.requirepass.reveal());
    }
    let text = format(&users, &path.display().to_string()).map_err(ReplyError::because)?;
    replace_file(&Env::current(), &path, &text).map_err(|error| {
        tracing::error!(path = %path.display(), %error, "cannot write the aclfile");
        "ERR There was an error trying to save the ACLs. Please check the server logs for more information".into()
    })
}

/// Returns the configuration with the users that `CONFIG REWRITE` must write. There are none if an ACL file is in use,
/// or if the only user is `default` as defined by `requirepass`.
pub(crate) fn with_users(config: &Config, users: &UserSet) -> Config {
    let mut config = config.clone();
    let users: UserSet = users.iter().map(|(name, user)| (name.clone(), user.without_id())).collect();
    let is_default_only = users == default_alone(config.requirepass.reveal());
    if path_of(&config).is_none() {
        config.sources.users = if is_default_only { UserSet::new() } else { users };
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;

    #[test]
    fn an_acl_file_loads_atomically() {
        let config = Config::default();
        let users =
            parse(&COMMANDS, b"\n# readers\r\nuser r on >x ~a:* (+get ~b)\r\nuser w off\n", "f", &config).unwrap();
        assert_eq!(users.len(), 3, "the default user should be added");
        assert_eq!(parse(&COMMANDS, &format_lines(&users), "f", &config).unwrap(), users);
        for saved in ["user r on\ruser w off\r", "# r and w\ruser r on\ruser w off", "\u{feff}user r on\nuser w off"] {
            assert_eq!(parse(&COMMANDS, saved.as_bytes(), "f", &config).unwrap().len(), 3, "{saved:?}");
        }

        for (text, expected) in [
            ("user r on\nuser w +foo", "f: line 2: user w: +foo: Unknown command"),
            ("user r on >secret <other", "user r: <...: The password you are trying to remove"),
            ("user r on\nuser r off", "line 2: Duplicate user 'r' found"),
            ("reader on", "line 1: a line has the form"),
            ("user r (+get ~a", "(+get: this selector has no closing parenthesis"),
        ] {
            let why = parse(&COMMANDS, text.as_bytes(), "f", &config).unwrap_err().to_string();
            assert!(why.contains(expected) && !why.contains("secret") && !why.contains("other"), "{why}");
        }
    }

    #[test]
    fn requirepass_applies_if_the_file_has_no_default_user() {
        let mut config = Config::default();
        config.set("requirepass", "secret").unwrap();
        let users = parse(&COMMANDS, b"user r on nopass", "f", &config).unwrap();
        assert!(!users[DEFAULT].is_open() && users[DEFAULT].accepts(b"secret"));
        let users = parse(&COMMANDS, b"user default on nopass ~* +@all", "f", &config).unwrap();
        assert!(users[DEFAULT].is_open());
    }
}
