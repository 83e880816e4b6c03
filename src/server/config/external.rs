//! External settings: the `AIKV_NAME` and `AIKV_DEFAULT_NAME` environment variables, password files and the
//! key file.
//!
//! **Invariants:** `CONFIG REWRITE` copies no such value into the settings file. An empty variable or file never
//! removes a password. **Checked by** `environment_variables_rank_between_file_and_flags_and_are_not_saved`.

use std::ffi::OsString;
use std::path::Path;

use super::file::{plain, source};
use super::parameters::{PARAMETERS, Parameter, nearest};
use super::value::Setting;
use super::{Config, setting};
use crate::error::{ServerError, failure};
use aidb_engine::log::KeyRing;
use aidb_env::{Env, read_file};

const PREFIX: &str = "AIKV_";
const DEFAULT_PREFIX: &str = "AIKV_DEFAULT_";
/// The environment variable that marks the background process.
pub(crate) const DAEMON_ENV_VAR: &str = "AIKV_IN_BACKGROUND";
/// Pairs each password setting with its password file setting.
const PASSWORD_FILES: [(&Parameter, Setting<String>); 2] = [
    (setting::REQUIREPASS.parameter, setting::REQUIREPASS_FILE),
    (setting::MASTERAUTH.parameter, setting::MASTERAUTH_FILE),
];

impl Config {
    /// Applies `AIKV_` variables to settings that no flag overrides.
    ///
    /// # Errors
    /// Fails if a variable matches no setting, is empty or has an invalid value.
    pub(crate) fn read_variables(
        &mut self,
        variables: &[(OsString, OsString)],
        has_flag: impl Fn(&Parameter) -> bool,
    ) -> Result<(), ServerError> {
        let is_default = |variable: &OsString| variable.to_string_lossy().starts_with(DEFAULT_PREFIX);
        let variables = variables.iter().filter(|(variable, _)| !is_default(variable) && variable != DAEMON_ENV_VAR);
        let configured_dir = self.has(setting::DIR.parameter).then(|| self.data_dir.clone());
        self.read_prefixed(PREFIX, variables, |_, parameter| has_flag(parameter))?;
        if let Some(dir) = configured_dir.filter(|dir| *dir != self.data_dir) {
            let used = self.data_dir.display();
            let dir = dir.display();
            self.sources.warnings.push(format!(
                "an environment variable sets dir to {used}, overriding {dir} from the configuration file"
            ));
        }
        Ok(())
    }

    /// Applies default-value variables, such as those in a container image, to settings that are still unset.
    ///
    /// # Errors
    /// Fails if a variable has an invalid value.
    pub(crate) fn read_defaults(&mut self, variables: &[(OsString, OsString)]) -> Result<(), ServerError> {
        self.read_prefixed(DEFAULT_PREFIX, variables.iter(), Config::has)
    }

    fn read_prefixed<'v>(
        &mut self,
        prefix: &str,
        variables: impl Iterator<Item = &'v (OsString, OsString)>,
        is_overridden: impl Fn(&Config, &Parameter) -> bool,
    ) -> Result<(), ServerError> {
        for (variable, value) in variables {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix(prefix) else { continue };
            if is_service_link(name, &value.to_string_lossy()) {
                continue;
            }

            let parameter = parameter_for_variable(prefix, name).map_err(|why| why.about(&variable))?;
            if is_overridden(self, parameter) {
                // A default is meant to be overridden.
                if prefix != DEFAULT_PREFIX {
                    self.note_password(parameter, &value.to_string_lossy(), &variable);
                }
                continue;
            }

            let text = value.to_str().ok_or_else(|| failure!("{variable}: this is not UTF-8 text"))?;
            if text.is_empty() && parameter.name != setting::SAVE.name() {
                return Err(failure!("{variable}: the variable is empty; give it a value, or unset it"));
            }
            self.set_external(parameter, text).map_err(|why| why.about(&variable))?;
            self.note_password(parameter, text, &variable);
        }
        Ok(())
    }

    /// Reads the password files. Later calls do nothing.
    ///
    /// # Errors
    /// Fails if a file is unreadable or does not contain exactly one line, or if the password is also set directly.
    pub(crate) fn read_passwords(&mut self, env: &Env) -> Result<(), ServerError> {
        if std::mem::replace(&mut self.sources.has_read_passwords, true) {
            return Ok(());
        }
        for (password, file) in PASSWORD_FILES {
            let path = self.value(file);
            if path.is_empty() {
                continue;
            }
            if !self.get(password).is_empty() {
                return Err(failure!("{} and {file} are both set: remove one", password.name));
            }

            let line = read_single_line(env, Path::new(&path)).map_err(|why| failure!("{file} {path}: {why}"))?;
            if line.trim() != line {
                self.sources.warnings.push(format!(
                    "{file} {path}: the spaces at the start or end of its line are part of the password"
                ));
            }
            self.set_external(password, &line)?;
            self.note_password(password, &line, format_args!("{file} {path}"));
        }
        Ok(())
    }

    fn set_external(&mut self, parameter: &Parameter, text: &str) -> Result<(), ServerError> {
        self.set(parameter.name, text)?;
        self.sources.external.0.insert(parameter.name, self.get(parameter));
        Ok(())
    }

    /// Returns whether a setting came from an environment variable or a password file.
    pub(crate) fn is_external(&self, parameter: &Parameter) -> bool {
        self.sources.external.0.contains_key(parameter.name)
    }

    /// Returns whether saved users should leave out a `default` user that `requirepass` alone defines. A saved rule
    /// overrides that setting, so it would keep a rotated password valid, or the server open once it has a password.
    pub(crate) fn omits_plain_default(&self) -> bool {
        self.requirepass.is_empty() || self.is_external(setting::REQUIREPASS.parameter)
    }

    /// Fails if an external setting was changed at runtime, since a restart would revert it.
    pub(crate) fn check_unchanged(&self, parameter: &Parameter) -> Result<(), ServerError> {
        if self.sources.external.0.get(parameter.name).is_none_or(|value| *value == self.get(parameter)) {
            return Ok(());
        }
        Err(failure!(
            "{} is set by an environment variable or a password file: change it there and restart",
            parameter.name
        ))
    }

    /// Returns a copy in which externally supplied values are replaced with those from `file`.
    ///
    /// # Errors
    /// Fails if an external password was changed at runtime, because a restart would revert it.
    pub(super) fn without_external(&self, file: &Config) -> Result<Config, ServerError> {
        let mut config = self.clone();
        for parameter in PARAMETERS {
            match self.sources.external.0.get(parameter.name) {
                Some(value) if *value == self.get(parameter) => {
                    config.set(parameter.name, &file.get(parameter))?;
                    // Saving the default would pin a setting that adapts while it is unset.
                    if !file.has(parameter) {
                        config.sources.given.0.remove(parameter.name);
                    }
                }
                _ if parameter.is_secret() => self.check_unchanged(parameter)?,
                _ => {}
            }
        }
        Ok(config)
    }
}

/// Reads the encryption keys, if a key file is configured.
pub(crate) fn keys(env: &Env, file: &Path) -> Result<Option<KeyRing>, ServerError> {
    if file.as_os_str().is_empty() {
        return Ok(None);
    }
    let name = file.display();
    let text = read_file(env.disk(), file).map_err(|error| failure!("cannot read key-file {name}: {error}"))?;
    let text = String::from_utf8(text).map_err(|_| failure!("key-file {name} is not text"))?;
    KeyRing::parse(&text).map(Some).map_err(|error| failure!("key-file {name}: {error}"))
}

/// Returns whether this is a variable that Kubernetes or Docker has set for a service whose name starts with `aikv`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let is_number = |word: &str| word.parse::<u16>().is_ok();
    let describes_port = words.array_windows().any(|&[word, next]| word == "PORT" && is_number(next));
    let describes_service =
        words.array_windows().any(|&[word, next]| word == "SERVICE" && ["HOST", "PORT"].contains(&next));
    let describes_container = words.contains(&"ENV") || name == "NAME" && value.starts_with('/');
    describes_port || describes_service || describes_container || name.ends_with("PORT") && value.contains("://")
}

/// Returns the setting that an environment variable controls.
fn parameter_for_variable(prefix: &str, name: &str) -> Result<&'static Parameter, ServerError> {
    let name = name.to_ascii_lowercase().replace('_', "-");
    Parameter::find(if name == "data-dir" { "dir" } else { &name }).ok_or_else(|| {
        let names: Vec<&str> = PARAMETERS.iter().map(|parameter| parameter.name).collect();
        match nearest(&name, &names).map(|near| near.to_ascii_uppercase().replace('-', "_")) {
            Some(near) => failure!("the variable matches no setting; did you mean {prefix}{near}?"),
            None => "the variable matches no setting; unset it, or see --help".into(),
        }
    })
}

fn read_single_line(env: &Env, path: &Path) -> Result<String, ServerError> {
    let bytes = plain::lines(&source::read_regular(env, path)?)?;
    let text = String::from_utf8(bytes).map_err(|_| "this is not UTF-8 text")?;
    match text.lines().filter(|line| !line.trim().is_empty()).collect::<Vec<_>>()[..] {
        [line] => Ok(line.to_owned()),
        _ => Err("expected one line containing the password".into()),
    }
}
