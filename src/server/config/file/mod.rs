//! The settings file, in one of two formats: TOML, or a `redis.conf` as Redis accepts it. It is read at start, and
//! `CONFIG REWRITE` writes the settings back.
//!
//! First, `plain` converts the bytes to lines of UTF-8. The first line that is neither empty nor a comment then decides
//! the format: `[section]` or `key = value` is TOML. Without such a line, a file named `*.toml` is.
//!
//! **Invariant:** a rewritten file parses back to the current settings, or else the old file is left unchanged. A crash
//! leaves either the old file or the new one. Users defined in included files are the exception: they are never
//! rewritten, and a rewrite reports any that have changed. **Checked by**
//! `a_rewrite_leaves_a_file_that_the_next_start_reads` and `a_rewrite_leaves_included_users_to_their_file`.

pub(crate) mod plain;
mod redis;
pub(crate) mod source;
mod toml;

use std::path::{Path, PathBuf};

use super::Config;
use super::parameters::PARAMETERS;
use super::password_sources::SavedHistory;
use crate::error::{ReplyError, ServerError, failure};
use crate::table::CommandTable;
use crate::user::DEFAULT;
use crate::user::set::{default_alone, remove_plain_default, with_default};
use aidb_env::{Env, read_file, write_file_atomic_as};

pub(crate) use redis::include;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Toml,
    Redis,
}

/// The file that the settings were loaded from.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// The absolute path of the file.
    pub(crate) path: PathBuf,
    format: Format,
    /// Whether the file contained no settings at startup, which may indicate a failed copy.
    pub(super) was_empty: bool,
}

impl Format {
    fn of(path: &Path, bytes: &[u8]) -> Format {
        let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let Some(first) = lines.find(|line| !line.is_empty() && !line.starts_with(b"#")) else {
            let is_toml = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
            return if is_toml { Format::Toml } else { Format::Redis };
        };
        let after_name = first.iter().position(|byte| b" \t=\"'".contains(byte)).map_or(&b""[..], |at| &first[at..]);
        let is_toml = first.starts_with(b"[") || after_name.trim_ascii_start().starts_with(b"=");
        if is_toml { Format::Toml } else { Format::Redis }
    }

    fn settings(
        self,
        env: &Env,
        commands: &'static CommandTable,
        bytes: &[u8],
        name: &str,
    ) -> Result<Config, ServerError> {
        if self == Format::Redis {
            return redis::settings(env, commands, bytes, name);
        }
        let mut config = Config::default();
        config.read_toml(commands, text(bytes, name)?, name)?;
        Ok(config)
    }

    fn rewritten(
        self,
        env: &Env,
        commands: &'static CommandTable,
        old: &[u8],
        name: &str,
        config: &Config,
    ) -> Result<Vec<u8>, ServerError> {
        match self {
            Format::Redis => redis::rewritten(env, commands, old, name, config),
            Format::Toml => toml::rewritten(commands, text(old, name)?, name, config).map(String::into_bytes),
        }
    }
}

fn text<'b>(bytes: &'b [u8], name: &str) -> Result<&'b str, ServerError> {
    std::str::from_utf8(bytes).map_err(|error| {
        let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
        failure!("{name}: line {line} is not UTF-8 text: save the file as UTF-8")
    })
}

/// Reads the settings from the file or stream at `name`. Settings read from a stream cannot be rewritten.
///
/// # Errors
/// Fails if the file is unreadable or a setting is invalid. The message gives the location and suggests a fix.
pub(crate) fn read(env: &Env, commands: &'static CommandTable, name: &str) -> Result<Config, ServerError> {
    let path = Path::new(name);
    let is_stream = source::is_stream(name);
    let bytes = if is_stream { source::read_stream(name) } else { read_file(env.disk(), path) };
    let bytes = bytes.map_err(|error| failure!("--config: cannot read {name}: {error}"))?;
    let bytes = plain::lines(&bytes).map_err(|why| failure!("{name}: {why}"))?;
    let format = Format::of(path, &bytes);
    let mut config = format.settings(env, commands, &bytes, name)?;
    let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start);
    let was_empty = lines.all(|line| line.is_empty() || line.starts_with(b"#"));
    if is_stream && was_empty {
        return Err(failure!("--config: no settings were read from {name}; check the program that writes them"));
    }
    config.sources.saved_history = bytes.split_inclusive(|byte| *byte == b'\n').find_map(SavedHistory::of_line);
    config.sources.origin = (!is_stream).then(|| Origin { path: env.disk().absolute(path), format, was_empty });
    Ok(config)
}

/// Atomically replaces the file at `path`, preserving its owner and permissions.
pub(crate) fn replace_file(env: &Env, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    // Resolve symlinks, so that the target is replaced instead of the link.
    let path = path.canonicalize().unwrap_or_else(|_| env.disk().absolute(path));
    let copy_permissions = |new: &Path| {
        use rustix::fs::{Gid, Mode, Uid, chmod, chown, stat};
        let Ok(before) = stat(&path) else { return Ok(()) };
        chmod(new, Mode::from_raw_mode(before.st_mode & 0o7777))?;
        // Ignore the result: only root can change the owner, so any other user ends up owning the file.
        let _ = chown(new, Some(Uid::from_raw(before.st_uid)), Some(Gid::from_raw(before.st_gid)));
        Ok(())
    };
    write_file_atomic_as(env.disk(), &path, bytes, copy_permissions)
}

/// Writes `config` back to the file it was loaded from. Performs blocking I/O.
///
/// # Errors
/// Returns an error reply if the file is missing, invalid or unwritable, or if a user defined in an included file has
/// changed.
pub(crate) fn rewrite(env: &Env, commands: &'static CommandTable, config: &Config) -> Result<(), ReplyError> {
    let Some(origin) = &config.sources.origin else {
        return Err("ERR The server is running without a config file".into());
    };
    let failed = |why: ServerError| ReplyError::because(why.about("Rewriting config file"));
    let path = &origin.path;
    let name = path.display().to_string();
    let old = read_file(env.disk(), path).map_err(|error| failed(failure!("{name}: {error}")))?;
    let bom = if old.starts_with(plain::BYTE_ORDER_MARK) { plain::BYTE_ORDER_MARK } else { b"" };
    let old_text = plain::lines(&old).map_err(|why| failed(failure!("{name}: {why}")))?;
    let before = origin.format.settings(env, commands, &old_text, &name).map_err(failed)?;
    let (config, unwritten) = without_included(config, &before);
    let config = &config.without_external(&before).map_err(failed)?;
    let lines = old_text.split_inclusive(|byte| *byte == b'\n').filter(|line| SavedHistory::of_line(line).is_none());
    let kept = Vec::from_iter(lines.flatten().copied());
    let mut new = origin.format.rewritten(env, commands, &kept, &name, config).map_err(failed)?;
    if let Some(history) = &config.sources.saved_history
        && config.sources.users.contains_key(DEFAULT)
    {
        new.extend((!new.ends_with(b"\n")).then_some(b'\n'));
        new.extend(history.line());
    }
    if let Some((_, found)) = plain::first_ambiguous_line_end(&new) {
        return Err(failed(failure!("cannot write {found} to {name}: remove it from the settings and users")));
    }

    let reparsed = origin.format.settings(env, commands, &new, &name).map_err(failed)?;
    if let Some(lost) = PARAMETERS.iter().find(|parameter| reparsed.get(parameter) != config.get(parameter)) {
        return Err(failed(failure!("cannot update {name} with {}: edit the file by hand", lost.name)));
    }
    if reparsed.own_users() != config.sources.users {
        return Err(failed(failure!("cannot update {name} with the users: edit the file by hand")));
    }
    if *new != *old_text {
        replace_file(env, path, &[bom, &new].concat()).map_err(|error| failed(failure!("{name}: {error}")))?;
    }

    if unwritten.is_empty() {
        return Ok(());
    }
    let users = unwritten.join(", ");
    Err(failed(failure!("{name} was rewritten, except for users defined in an included file: change {users} there")))
}

/// Returns `config` without the users defined in included files, and the names of any such users that were changed or
/// deleted. `file` is the configuration currently on disk.
fn without_included(config: &Config, file: &Config) -> (Config, Vec<String>) {
    let current = with_default(config.sources.users.clone(), config.requirepass.reveal());
    let default_only = default_alone(config.requirepass.reveal());
    let is_written = |name: &Vec<u8>| {
        current.get(name) == file.sources.included_users.get(name).or(config.sources.included_users.get(name))
    };
    let changed = config.sources.included_users.keys().filter(|name| !is_written(name));
    let changed = changed.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    let mut users = config.own_users();
    users.retain(|name, _| !file.sources.included_users.contains_key(name));

    if users == default_only || config.omits_plain_default() {
        remove_plain_default(&mut users, config.requirepass.reveal());
    }

    let mut filtered = config.clone();
    filtered.sources.users = users;
    (filtered, changed)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real files")]
mod tests;
