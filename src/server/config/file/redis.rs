//! The `redis.conf` format: one directive per line, with whitespace-separated words. Comments take a whole line, and
//! `include` pulls in other files.
//!
//! Missing settings have the defaults of Redis ([`Config::like_redis`]). `save` and `client-output-buffer-limit` may
//! occur several times and are combined. For every other directive, the last occurrence applies.
//!
//! **Rewriting** keeps each line whose value is current, and replaces the others in place. Missing settings are
//! appended at the end. Included files are not changed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{plain, source};
use crate::config::Config;
use crate::config::parameters::{PARAMETERS, Parameter, unknown};
use crate::error::{ServerError, failure};
use crate::table::CommandTable;
use crate::user::set::{add, put_word, quoted_rules};
use crate::words;
use crate::words::quote;
use aidb_env::Env;
use aidb_redis::command::glob;

/// Maximum include depth. Deeper nesting is treated as a cycle.
const DEPTH_MAX: usize = 16;
/// Directives whose value consists of all words after the name.
const MULTI_WORD_SETTINGS: [&str; 9] = [
    "bind",
    "client-output-buffer-limit",
    "latency-tracking-info-percentiles",
    "maxmemory-clients",
    "oom-score-adj-values",
    "replicaof",
    "save",
    "shutdown-on-sigint",
    "shutdown-on-sigterm",
];
/// The comment written above any directives that a rewrite appends.
const REWRITE_HEADER: &[u8] = b"# Written by CONFIG REWRITE\n";

/// Parses a `redis.conf`. `name` is used in error messages.
///
/// # Errors
/// Fails on an invalid line. The message identifies the line and suggests a fix.
pub(super) fn settings(
    env: &Env,
    commands: &'static CommandTable,
    bytes: &[u8],
    name: &str,
) -> Result<Config, ServerError> {
    let mut reader = Reader { env, commands, config: Config::like_redis(), has_saves: false, users: Vec::new() };
    reader.read(bytes, name, 0)?;
    reader.finish()
}

/// Applies the settings from all files matching `pattern`.
///
/// # Errors
/// Fails if a file is unreadable, or in the same cases as [`settings`].
pub(crate) fn include(
    env: &Env,
    commands: &'static CommandTable,
    config: &mut Config,
    pattern: &str,
) -> Result<(), ServerError> {
    let mut reader = Reader { env, commands, config: config.clone(), has_saves: false, users: Vec::new() };
    reader.include(&[pattern.to_owned()], 0, &|why| why)?;
    *config = reader.finish()?;
    Ok(())
}

struct Reader<'e> {
    env: &'e Env,
    commands: &'static CommandTable,
    config: Config,
    /// Whether a `save` line has been seen. The first one replaces the default save points.
    has_saves: bool,
    /// Each `user` line's location, whether it came from an included file, and its words. They are applied last because
    /// they depend on other settings.
    users: Vec<(String, bool, Vec<String>)>,
}

impl Reader<'_> {
    fn read(&mut self, bytes: &[u8], name: &str, depth: usize) -> Result<(), ServerError> {
        for (number, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
            let with_location = |why: ServerError| why.about(format_args!("{name}: line {}", number + 1));
            let words = directive(line).map_err(with_location)?;
            let Some((directive, values)) = words.split_first() else { continue };
            if directive.eq_ignore_ascii_case("user") {
                self.users.push((format!("{name}: line {}", number + 1), depth > 0, values.to_vec()));
                continue;
            }
            if !directive.eq_ignore_ascii_case("include") {
                self.apply(&directive.to_ascii_lowercase(), values).map_err(with_location)?;
                if let Some(parameter) = Parameter::find(&directive.to_ascii_lowercase()) {
                    let value = self.config.get(parameter);
                    self.config.note_password(parameter, &value, format_args!("{directive} in {name}:{}", number + 1));
                }
                continue;
            }
            self.include(values, depth, &with_location)?;
        }
        Ok(())
    }

    /// Processes an `include` directive. `with_location` adds the directive's location to an error.
    fn include(
        &mut self,
        values: &[String],
        depth: usize,
        with_location: &dyn Fn(ServerError) -> ServerError,
    ) -> Result<(), ServerError> {
        for path in self.resolve_include(values, depth).map_err(with_location)? {
            let file = path.display().to_string();
            let bytes = source::read_regular(self.env, &path)
                .map_err(|error| with_location(failure!("include {file}: {error}")))?;
            let bytes = plain::lines(&bytes).map_err(|why| failure!("{file}: {why}"))?;
            self.read(&bytes, &file, depth + 1)?;
        }
        Ok(())
    }

    /// Applies the deferred `user` lines and returns the configuration.
    fn finish(self) -> Result<Config, ServerError> {
        let Reader { commands, mut config, users, .. } = self;
        let context = config.rule_context(commands);
        for (location, is_included, words) in users {
            let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
            let (user, rules) = words.split_first().ok_or_else(|| failure!("{location}: user: a name is missing"))?;
            add(&mut config.sources.users, user, rules, context).map_err(|why| failure!("{location}: {why}"))?;
            if is_included {
                config.sources.included_users.insert(user.to_vec(), config.sources.users[*user].clone());
            }
        }
        Ok(config)
    }

    fn apply(&mut self, name: &str, values: &[String]) -> Result<(), ServerError> {
        match name {
            "loadmodule" => {
                return Err(
                    "loadmodule: Redis modules are not supported (JSON and Bloom filters are built in); remove \
                     the line"
                        .into(),
                );
            }
            "rename-command" => {
                let [old, new] = values else {
                    return Err("rename-command takes a command and its new name".into());
                };
                self.config.sources.renamed.push((old.clone(), new.clone()));
                return Ok(());
            }
            _ => {}
        }

        let parameter = Parameter::find(name).ok_or_else(|| unknown(name))?;
        let mut value = match values {
            [] => return Err(failure!("{name}: a value is missing; write \"\" for an empty value")),
            [value] => value.clone(),
            values if MULTI_WORD_SETTINGS.contains(&parameter.name) => values.join(" "),
            _ => {
                return Err(failure!(
                    "{name} takes one value: quote a value that contains spaces, and put comments on their own line"
                ));
            }
        };
        if parameter.name == "save" && std::mem::replace(&mut self.has_saves, true) && !value.is_empty() {
            value = format!("{} {value}", self.config.get(parameter)).trim_start().to_owned();
        }
        self.config.set(parameter.name, &value).map_err(|why| failure!("{name}: {why}"))
    }

    /// Expands an `include` path, whose last component may contain `*`, `?` and `[..]`.
    fn resolve_include(&self, values: &[String], depth: usize) -> Result<Vec<PathBuf>, ServerError> {
        let [pattern] = values else { return Err("include takes the name of one file".into()) };
        if depth == DEPTH_MAX {
            return Err(failure!("include {pattern}: circular include"));
        }

        let path = Path::new(pattern);
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if !name.contains(['*', '?', '[']) {
            return Ok(vec![path.to_path_buf()]);
        }

        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let entries = self.env.disk().list(dir).map_err(|error| failure!("include {pattern}: {error}"))?;
        let matching = entries.iter().filter(|entry| {
            let entry_name = entry.name.to_string_lossy();
            !entry.is_dir && glob::matches(name.as_bytes(), entry_name.as_bytes())
        });
        Ok(matching.map(|entry| dir.join(&entry.name)).collect())
    }
}

/// Splits a line into words. An empty line or a comment has none.
fn directive(line: &[u8]) -> Result<Vec<String>, ServerError> {
    if line.trim_ascii_start().starts_with(b"#") {
        return Ok(Vec::new());
    }
    if let Some(why) = plain::lookalike(line) {
        return Err(why.into());
    }
    let text = |word| String::from_utf8(word).map_err(|_| "this is not UTF-8 text".into());
    words::split(line)?.into_iter().map(text).collect()
}

/// Returns the file contents `old`, updated to match `config`.
///
/// # Errors
/// Fails like [`settings`] if the file has become invalid since it was loaded.
pub(super) fn rewritten(
    env: &Env,
    commands: &'static CommandTable,
    old: &[u8],
    name: &str,
    config: &Config,
) -> Result<Vec<u8>, ServerError> {
    let before = settings(env, commands, old, name)?;
    let mut new = Vec::with_capacity(old.len());
    let mut written = BTreeSet::new();
    let mut has_includes = false;
    let users_changed = before.own_users() != config.sources.users;
    for line in old.split_inclusive(|byte| *byte == b'\n') {
        let words = directive(line).unwrap_or_default();
        has_includes |= words.first().is_some_and(|name| name.eq_ignore_ascii_case("include"));
        if users_changed && words.first().is_some_and(|name| name.eq_ignore_ascii_case("user")) {
            if written.insert("user") {
                put_users(&mut new, config);
            }
            continue;
        }

        match words
            .first()
            .and_then(|name| Parameter::find(name))
            .filter(|parameter| config.differs(&before, parameter))
        {
            None => new.extend_from_slice(line),
            // Drop `replicaof` on a master, because old Redis releases reject `replicaof no one`.
            Some(parameter) if parameter.name == "replicaof" && config.get(parameter).is_empty() => {}
            Some(parameter) if written.insert(parameter.name) => {
                put_setting(&mut new, parameter, &config.get(parameter))
            }
            // The first occurrence already has the new value, so drop this line.
            Some(_) => {}
        }
    }

    let after = settings(env, commands, &new, name)?;
    let mut missing = PARAMETERS.iter().filter(|parameter| config.differs(&after, parameter)).peekable();
    let lacks_users = users_changed && !written.contains("user");
    if missing.peek().is_some() || lacks_users {
        if !new.is_empty() && !new.ends_with(b"\n") {
            new.push(b'\n');
        }
        if !old.windows(REWRITE_HEADER.len()).any(|window| window == REWRITE_HEADER) {
            new.extend_from_slice(REWRITE_HEADER);
        }
    }

    for parameter in missing {
        let value = config.get(parameter);
        if parameter.name == "save" && has_includes && !value.is_empty() {
            // Clear the save points first, or they would be added to those from included files.
            put_setting(&mut new, parameter, "");
        }
        put_setting(&mut new, parameter, &value);
    }

    if lacks_users {
        put_users(&mut new, config);
    }
    Ok(new)
}

/// Appends a line for each user.
fn put_users(file: &mut Vec<u8>, config: &Config) {
    for user in config.sources.users.values() {
        let mut line = "user".to_owned();
        put_word(&mut line, &user.name);
        file.extend_from_slice(format!("{line} {}\n", quoted_rules(user)).as_bytes());
    }
}

/// Appends the lines for one setting.
fn put_setting(file: &mut Vec<u8>, parameter: &Parameter, value: &str) {
    let words: Vec<&str> = value.split_whitespace().collect();
    let lines = match parameter.name {
        "replicaof" if words.is_empty() => vec![vec!["no", "one"]],
        _ if words.is_empty() => vec![vec![value]],
        "save" => words.chunks(2).map(<[&str]>::to_vec).collect(),
        "client-output-buffer-limit" => words.chunks(4).map(<[&str]>::to_vec).collect(),
        name if MULTI_WORD_SETTINGS.contains(&name) => vec![words],
        _ => vec![vec![value]],
    };

    for words in lines {
        let mut line = parameter.name.to_owned();
        for word in words {
            if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"'\\#".contains(&byte)) {
                line.push(' ');
                line += word;
            } else {
                quote(&mut line, word.as_bytes());
            }
        }
        line.push('\n');
        file.extend_from_slice(line.as_bytes());
    }
}
