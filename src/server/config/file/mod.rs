//! The settings file, in one of two formats: TOML, or a `redis.conf` as Redis accepts it. It is read at start, and `CONFIG REWRITE` writes
//! the settings back.
//!
//! First, `plain` converts the bytes to lines of UTF-8. The first line that is neither empty nor a comment then decides the format:
//! `[section]` or `key = value` is TOML.
//!
//! **Invariant:** a rewritten file gives the current settings when it is read again. Otherwise the old file stays unchanged. After a crash
//! either the old or the new file is in place. Users of included files are the exception: they stay as they are written there, and a rewrite
//! reports those that have changed.

pub(crate) mod plain;
mod redis;
pub(crate) mod source;
mod toml;
pub(crate) mod words;

use std::path::{Path, PathBuf};

use super::Config;
use super::parameters::PARAMETERS;
use crate::env::{Disk, Env, read_file, write_file_atomic_as};

pub(crate) use redis::include;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Toml,
    Redis,
}

/// The source of the settings.
#[derive(Clone, Debug)]
pub(crate) struct Origin {
    /// The absolute path of the file.
    pub(crate) path: PathBuf,
    format: Format,
    /// Whether it had no settings at start, such as after a failed copy.
    pub(super) was_empty: bool,
}

impl Format {
    fn of(bytes: &[u8]) -> Format {
        let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with(b"#")).unwrap_or_default();
        let behind_name = first.iter().position(|byte| b" \t=\"'".contains(byte)).map_or(&b""[..], |at| &first[at..]);
        let is_toml = first.starts_with(b"[") || behind_name.trim_ascii_start().starts_with(b"=");
        if is_toml { Format::Toml } else { Format::Redis }
    }

    fn settings<E: Env>(self, env: &E, bytes: &[u8], name: &str) -> Result<Config, String> {
        if self == Format::Redis {
            return redis::settings(env, bytes, name);
        }
        let mut config = Config::default();
        config.apply_toml(text(bytes, name)?, name)?;
        Ok(config)
    }

    fn rewritten<E: Env>(self, env: &E, old: &[u8], name: &str, config: &Config) -> Result<Vec<u8>, String> {
        match self {
            Format::Redis => redis::rewritten(env, old, name, config),
            Format::Toml => toml::rewritten(text(old, name)?, name, config).map(String::into_bytes),
        }
    }
}

fn text<'b>(bytes: &'b [u8], name: &str) -> Result<&'b str, String> {
    std::str::from_utf8(bytes).map_err(|error| {
        let line = 1 + bytes[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
        format!("{name}: line {line} is not UTF-8 text: save the file as UTF-8")
    })
}

/// Reads the settings from the file or the stream `name`. Only a file can be rewritten.
///
/// # Errors
/// The file cannot be read, or a setting is wrong. The message names the place and the solution.
pub(crate) fn read<E: Env>(env: &E, name: &str) -> Result<Config, String> {
    let (path, is_stream) = (Path::new(name), source::is_stream(name));
    let bytes = if is_stream { source::read_stream(name) } else { read_file(env.disk(), path) };
    let bytes = bytes.map_err(|error| format!("--config: cannot read {name}: {error}"))?;
    let bytes = plain::lines(&bytes).map_err(|why| format!("{name}: {why}"))?;
    let format = Format::of(&bytes);
    let mut config = format.settings(env, &bytes, name)?;
    let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start);
    let was_empty = lines.all(|line| line.is_empty() || line.starts_with(b"#"));
    if is_stream && was_empty {
        return Err(format!("--config: no settings have come from {name}; check the program that writes them"));
    }
    config.origin = (!is_stream).then(|| Origin { path: env.disk().absolute(path), format, was_empty });
    Ok(config)
}

/// Replaces the file at `path` at once. The new file has the owner and the permissions of the old one.
pub(crate) fn replace_file<E: Env>(env: &E, path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    // Follow a symbolic link, and replace the file that it names.
    let path = path.canonicalize().unwrap_or_else(|_| env.disk().absolute(path));
    let like_before = |new: &Path| {
        use rustix::fs::{Gid, Mode, Uid, chmod, chown, stat};
        let Ok(before) = stat(&path) else { return Ok(()) };
        chmod(new, Mode::from_raw_mode(before.st_mode & 0o7777))?;
        // Ignore the result: only root can change the owner. For another user, the file belongs to that user from now on.
        let _ = chown(new, Some(Uid::from_raw(before.st_uid)), Some(Gid::from_raw(before.st_gid)));
        Ok(())
    };
    write_file_atomic_as(env.disk(), &path, bytes, like_before)
}

/// Writes the settings of `config` to the file they were read from. Blocks on the disk.
///
/// # Errors
/// There is no such file, it is no longer valid, or it cannot be written; or an included user has changed. The error is the text of the reply.
pub(crate) fn rewrite<E: Env>(env: &E, config: &Config) -> Result<(), String> {
    let Some(origin) = &config.origin else { return Err("ERR The server is running without a config file".to_owned()) };
    let failed = |why: String| format!("ERR Rewriting config file: {why}");
    let path = &origin.path;
    let name = path.display().to_string();
    let old = read_file(env.disk(), path).map_err(|error| failed(format!("{name}: {error}")))?;
    let mark = if old.starts_with(plain::BYTE_ORDER_MARK) { plain::BYTE_ORDER_MARK } else { b"" };
    let old_text = plain::lines(&old).map_err(|why| failed(format!("{name}: {why}")))?;
    let before = origin.format.settings(env, &old_text, &name).map_err(failed)?;
    let (config, unwritten) = &crate::server::auth::file::without_included(config, &before);
    let new = origin.format.rewritten(env, &old_text, &name, config).map_err(failed)?;
    let again = origin.format.settings(env, &new, &name).map_err(failed)?;
    if let Some(lost) = PARAMETERS.iter().find(|parameter| again.get(parameter) != config.get(parameter)) {
        return Err(failed(format!("{name} has no place for {}: write it there by hand", lost.name)));
    }
    if again.own_users() != config.users {
        return Err(failed(format!("{name} has no place for the users: write them there by hand")));
    }
    if *new != *old_text {
        replace_file(env, path, &[mark, &new].concat()).map_err(|error| failed(format!("{name}: {error}")))?;
    }
    if unwritten.is_empty() {
        return Ok(());
    }
    let users = unwritten.join(", ");
    Err(failed(format!(
        "{name} is written, without the changes of users that an included file has: change {users} there"
    )))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests of real files")]
mod tests;
