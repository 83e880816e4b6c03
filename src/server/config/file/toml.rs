//! Reads and rewrites TOML settings files, which group the settings into sections.
//!
//! **Rewriting** replaces only the bytes of changed values, and adds missing keys after the last key of their section.
//! Comments and order are preserved.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::plain;
use crate::config::parameters::{PARAMETERS, Parameter, SettingKind, nearest};
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::table::CommandTable;
use crate::user::User;
use crate::user::set::{add, quoted_rules};
use crate::words;
use aidb_engine::base::sort::SharedSort;

/// The section that defines ACL users.
const USERS: &str = "users";

impl Config {
    /// Applies a TOML document. `origin` identifies it in error messages.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown section or key, or an invalid value. The message identifies the problem.
    pub(crate) fn read_toml(
        &mut self,
        commands: &'static CommandTable,
        text: &str,
        origin: &str,
    ) -> Result<(), ServerError> {
        let document: toml::Table = text.parse().map_err(|error| {
            let settings = text.lines().filter(|line| !line.trim_start().starts_with('#'));
            let cause = { settings }.map(str::as_bytes).find_map(plain::lookalike);
            format!("{origin}: {error}{}", cause.unwrap_or_default())
        })?;
        for (section, value) in document.iter().filter(|(section, _)| *section != USERS) {
            let in_section = PARAMETERS.iter().filter(|parameter| parameter.section == section);
            let known: Vec<&str> = in_section.map(|parameter| parameter.toml_key()).collect();
            let toml::Value::Table(table) = value else {
                return Err(failure!(
                    "{origin}: \"{section}\" is outside a section; put it under [server] or [storage]"
                ));
            };
            if known.is_empty() {
                return Err(failure!(
                    "{origin}: unknown section [{section}]; expected [server], [storage], [cluster], [compat] or \
                     [users]"
                ));
            }

            for (key, value) in table {
                let parameter = parameter_of(section, key).ok_or_else(|| {
                    let hint =
                        nearest(key, &known).map(|name| format!("; did you mean \"{name}\"?")).unwrap_or_default();
                    format!("{origin}: unknown key \"{key}\" in [{section}]{hint} Valid keys: {}", known.join(", "))
                })?;
                let value = octal_text(parameter, value, text, [section, key]).or_else(|| toml_text(value));
                let value = value.ok_or(format!("{origin}: [{section}] {key}: a plain value is expected"))?;
                self.set(parameter.name, &value).map_err(|why| failure!("{origin}: [{section}] {key}: {why}"))?;
                self.note_password(parameter, &value, format_args!("{key} in {origin}"));
            }
        }
        self.apply_users(commands, &document).map_err(|why| failure!("{origin}: [users] {why}"))
    }

    /// Applies the `[users]` section, which maps names to rules. It comes last because it depends on other settings.
    fn apply_users(&mut self, commands: &'static CommandTable, document: &toml::Table) -> Result<(), ServerError> {
        let context = self.rule_context(commands);
        let users = match document.get(USERS) {
            None => return Ok(()),
            Some(toml::Value::Table(users)) => users,
            Some(_) => return Err("must be a section with one line per user".into()),
        };
        for (name, rules) in users {
            let rules = toml_text(rules)
                .ok_or_else(|| failure!("{name}: rules must be a string, such as \"on nopass ~* +@read\""))?;
            let rules = words::split(rules.as_bytes()).map_err(|why| failure!("{name}: {why}"))?;
            let rules: Vec<&[u8]> = rules.iter().map(Vec::as_slice).collect();
            add(&mut self.sources.users, name.as_bytes(), &rules, context)?;
        }
        Ok(())
    }
}

/// Returns the octal digits for a file mode written with a radix prefix, such as `0o077`, at `path` in `document`.
/// Formatting the parsed value in decimal would change the mode.
fn octal_text(parameter: &Parameter, value: &toml::Value, document: &str, path: [&str; 2]) -> Option<String> {
    let is_octal = [setting::DATA_UMASK, setting::UNIXSOCKETPERM].iter().any(|mode| mode.name() == parameter.name);
    if !is_octal {
        return None;
    }
    let [section, key] = path;
    let document = DeTable::parse(document).ok()?;
    let literal = document.get_ref().get(section)?.get_ref().as_table()?.get(key)?.get_ref().as_integer()?;
    let number = value.as_integer()?;
    (literal.radix() != 10).then(|| format!("{number:o}"))
}

fn toml_text(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(value) => Some((if *value { "yes" } else { "no" }).to_owned()),
        toml::Value::Array(items) => {
            items.iter().map(toml_text).collect::<Option<Vec<_>>>().map(|items| items.join(" "))
        }
        toml::Value::Float(_) | toml::Value::Datetime(_) | toml::Value::Table(_) => None,
    }
}

/// Looks up `key` in `section`, treating `_` and `-` as equivalent.
fn parameter_of(section: &str, key: &str) -> Option<&'static Parameter> {
    let key = key.replace('_', "-");
    let named = PARAMETERS.iter().find(|parameter| parameter.toml_key().replace('_', "-") == key);
    named
        .or_else(|| Parameter::find(&key).filter(|parameter| parameter.toml_key() == parameter.name))
        .filter(|parameter| parameter.section == section)
}

/// Returns the file contents `old`, updated to match `config`.
///
/// # Errors
/// Fails if the file has become invalid since it was loaded.
pub(super) fn rewritten(
    commands: &'static CommandTable,
    old: &str,
    name: &str,
    config: &Config,
) -> Result<String, ServerError> {
    let mut before = Config::default();
    before.read_toml(commands, old, name)?;
    let document = DeTable::parse(old).map_err(|error| failure!("{name}: {error}"))?;
    let mut edits: Vec<(Range<usize>, String)> = Vec::new();
    let mut ends: Vec<(&str, usize)> = Vec::new();
    let mut written = Vec::new();

    for (section, value) in document.get_ref() {
        let DeValue::Table(table) = value.get_ref() else { continue };
        if section.get_ref() == USERS && before.sources.users != config.sources.users {
            for (name, rules) in table {
                ends.push((USERS, rules.span().end));
                edits.extend(edit_user(old, config, name.get_ref(), name.span(), rules.span()));
            }
        }

        for (key, value) in table {
            let Some(parameter) = parameter_of(section.get_ref(), key.get_ref()) else { continue };
            written.push(parameter.name);
            ends.push((parameter.section, value.span().end));
            if before.get(parameter) != config.get(parameter) {
                edits.push((value.span(), literal(parameter, &config.get(parameter))));
            }
        }
    }

    let differs = |parameter: &&Parameter| config.differs(&before, parameter);
    let missing = PARAMETERS.iter().filter(|parameter| !written.contains(&parameter.name)).filter(differs);
    let mut new_sections = String::new();
    for section in ["server", "storage", "cluster", "compat", USERS] {
        let missing_in_section = missing.clone().filter(|parameter| parameter.section == section);
        let line = |parameter: &Parameter| {
            let key = parameter.toml_key().replace('-', "_");
            format!("{key} = {}\n", literal(parameter, &config.get(parameter)))
        };
        let lines: String = match section {
            USERS => new_users(&before, config),
            _ => missing_in_section.map(line).collect(),
        };
        let last = ends.iter().filter(|(name, _)| *name == section).map(|(_, end)| *end).max();

        match last.or_else(|| header_end(old, section)) {
            _ if lines.is_empty() => {}
            Some(end) => {
                let at = old[end..].find('\n').map_or(old.len(), |line_end| end + line_end + 1);
                let newline = if old[..at].ends_with('\n') { "" } else { "\n" };
                edits.push((at..at, format!("{newline}{lines}")));
            }
            None => new_sections += &format!("\n[{section}]\n{lines}"),
        }
    }

    // Apply edits from the end, so that earlier offsets stay valid.
    edits.order_by_key(|(span, _)| span.start);
    let mut new = old.to_owned();
    for (span, text) in edits.iter().rev() {
        new.replace_range(span.clone(), text);
    }

    if !new_sections.is_empty() && !new.is_empty() && !new.ends_with('\n') {
        new.push('\n');
    }
    Ok(new + &new_sections)
}

/// Returns the edit that updates a user's rules, or removes the line if the user was deleted.
fn edit_user(
    old: &str,
    config: &Config,
    name: &str,
    key: Range<usize>,
    rules: Range<usize>,
) -> Option<(Range<usize>, String)> {
    match config.sources.users.get(name.as_bytes()) {
        Some(user) => Some((rules, rules_literal(user))),
        None => {
            let end = old[rules.end..].find('\n').map_or(old.len(), |line_end| rules.end + line_end + 1);
            Some((key.start..end, String::new()))
        }
    }
}

/// Formats the users that are not in the file yet.
fn new_users(before: &Config, config: &Config) -> String {
    let new = config.sources.users.values().filter(|user| !before.sources.users.contains_key(&user.name));
    let name = |user: &User| toml::Value::String(String::from_utf8_lossy(&user.name).into_owned());
    new.map(|user| format!("{} = {}\n", name(user), rules_literal(user))).collect()
}

fn rules_literal(user: &User) -> String {
    toml::Value::String(quoted_rules(user)).to_string()
}

/// Returns the offset just past an empty section's header.
fn header_end(text: &str, section: &str) -> Option<usize> {
    let header = format!("[{section}]");
    let mut at = 0;
    text.split_inclusive('\n').find_map(|line| {
        at += line.len();
        line.trim_start().starts_with(&header).then_some(at - usize::from(line.ends_with('\n')))
    })
}

/// Formats a value as a TOML literal.
fn literal(parameter: &Parameter, value: &str) -> String {
    match parameter.kind {
        SettingKind::Flag => (value.eq_ignore_ascii_case("yes")).to_string(),
        SettingKind::Number { .. } | SettingKind::Bytes { .. } => value.to_owned(),
        SettingKind::Word(_) | SettingKind::Text => toml::Value::String(value.to_owned()).to_string(),
    }
}
