//! Command-line parsing for `aikv`, with Redis-style flags generated from the settings table.
//!
//! Every setting is a flag: `--name value`, `--name=value`, or `'--name value'` as one argument. A value extends to the
//! next `--`, so it can have several words (`--bind 127.0.0.1 -::1`, `--save 900 1`). The configuration [`file`] is
//! given by `--config FILE` or, as with `redis-server`, by a first argument without dashes; `-` means standard input.
//! It is read first, regardless of position, whereas `--include FILE` reads a `redis.conf` in flag order. From highest
//! to lowest, the precedence is flags, `AIKV_NAME` variables, the file, and `AIKV_DEFAULT_NAME` variables.
//!
//! Container command lines may put a program name before the flags. If it is `redis-server`, Redis defaults apply.

use std::ffi::OsString;
use std::fmt::Write as _;

use crate::commands::COMMANDS;
use crate::config::file::source;
use crate::config::parameters::{Effect, PARAMETERS, Parameter, nearest, unknown};
use crate::config::{Config, file, setting};
use crate::error::{AikvError, ServerError, failure};
use crate::os::version;
use crate::user::set::add;
use crate::words;
use aidb_env::{Env, read_file};

/// Flags that do not correspond to a setting.
const DIRECTIVES: [&str; 4] = ["config", "include", "rename-command", "user"];

/// The `-h` output, which fits an 80x24 terminal.
const SHORT_HELP: &str = "\
aikv: a Redis-compatible server on AiDb

Usage:   aikv [--config FILE] [--NAME VALUE]...
Example: aikv --port 6380 --dir /var/lib/aikv --maxmemory 2gb

  --config FILE         settings in TOML, or a redis.conf; flags override it
  --port PORT           TCP port [6379]
  --bind ADDRESS...     addresses to listen on [127.0.0.1]
  --requirepass TEXT    password of the default user
  --dir DIR             data directory [data]
  --engine NAME         storage engine: aidb (on disk) or memory [aidb]
  --appendfsync WHEN    when to sync writes: always, everysec or no [always]
  --maxmemory SIZE      memory budget or dataset limit, such as 2gb
  --http-port PORT      port for metrics, health checks and a status page
  --cluster-nodes LIST  initial cluster members, as HOST:PORT,...

--help lists every setting. --version prints the version.
";

impl Config {
    /// Reads the settings as the `aikv` binary does: from these flags, the file that they name, and the `AIKV_*`
    /// environment variables.
    ///
    /// # Errors
    /// A setting is unknown or invalid, or the file cannot be read. `--help` and `--version` return their text here.
    pub fn from_args(arguments: impl IntoIterator<Item = impl Into<String>>) -> Result<Config, AikvError> {
        match parse(&Env::current(), &Vec::from_iter(arguments.into_iter().map(Into::into)), &[]) {
            Ok(Invocation::Run(config)) => Ok(*config),
            Ok(Invocation::Print(text)) | Err(text) => Err(AikvError::Config(text)),
        }
    }
}

/// The action that the command line requests.
#[derive(Debug)]
pub enum Invocation {
    /// Run the server with these settings.
    Run(Box<Config>),
    /// Print this text and exit with status 0.
    Print(String),
}

/// Parses the command line, excluding the program name, and applies the configuration file and the `variables`.
///
/// # Errors
/// Fails if a flag, value or configuration line is invalid. The message identifies it and suggests a fix.
pub fn parse(env: &Env, arguments: &[String], variables: &[(OsString, OsString)]) -> Result<Invocation, String> {
    let (is_like_redis, arguments) = strip_program_name(env, arguments);
    let mut flags: Vec<(&str, Vec<String>)> = Vec::new();
    let (reads_stdin, arguments) = strip_stdin(arguments);
    let (mut file, arguments) = match arguments {
        [first, rest @ ..] if !first.starts_with('-') => (Some(first.clone()), rest),
        _ => (None, arguments),
    };
    let mut rest = arguments.iter().map(String::as_str).peekable();

    while let Some(argument) = rest.next() {
        match argument {
            "-h" => return Ok(Invocation::Print(SHORT_HELP.to_owned())),
            "--help" => return Ok(Invocation::Print(help())),
            "-v" | "-V" | "--version" => return Ok(Invocation::Print(format!("aikv {}\n", version::full()))),
            _ => {}
        }

        let Some((name, attached)) = split_flag(argument) else {
            return Err(format!("unexpected argument \"{argument}\": settings are given as --name value; see --help"));
        };
        if !is_known(name) {
            return Err(unknown_flag_error(name));
        }

        let mut values = attached_values(attached).map_err(|why| format!("--{name}: {why}"))?;
        if values.is_empty() {
            // A password may begin with dashes.
            values.extend(
                rest.next_if(|word| !word.starts_with("--") || is_secret(name) && !is_flag(word)).map(str::to_owned),
            );
        }

        if !attached.starts_with('=') {
            values.extend(std::iter::from_fn(|| rest.next_if(|word| !word.starts_with("--"))).map(str::to_owned));
        }
        match name {
            "cluster-recover" if values.is_empty() => flags.push((name, vec!["yes".to_owned()])),
            _ if values.is_empty() && name != "save" => {
                return Err(format!("--{name} needs a value, as in --{name} VALUE; see --help"));
            }
            "config" => file = Some(values.join(" ")),
            _ => flags.push((name, values)),
        }
    }

    if reads_stdin && let Some(other) = file.replace(source::STDIN.to_owned()) {
        return Err(format!("cannot read settings from both {other} and stdin (\"-\"): put them in one of the two"));
    }

    let is_like_redis = is_like_redis || flags.iter().any(|(name, _)| *name == "include");
    let is_streamed = file.as_deref().is_some_and(source::is_stream);
    let mut config = match file {
        Some(file) => file::read(env, &COMMANDS, &file)?,
        None if is_like_redis => Config::like_redis(),
        None => Config::default(),
    };
    let flagged = || flags.iter().filter_map(|(name, _)| Parameter::find(name));
    config.read_variables(variables, |parameter| flagged().any(|flag| flag.name == parameter.name))?;
    apply(env, &mut config, &flags)?;
    config.check_emptied_file()?;
    config.read_defaults(variables)?;
    config.sources.parsed_engine = Some(config.engine);
    config.validate()?;
    if is_streamed && crate::os::daemon::starts_in_background(&config) {
        return Err("daemonize: the background process cannot read settings from a pipe; write the settings to a file"
            .to_owned());
    }
    Ok(Invocation::Run(Box::new(config)))
}

/// Strips a leading or trailing `-`, unless it is a flag's only value. Returns whether there was one.
fn strip_stdin(arguments: &[String]) -> (bool, &[String]) {
    let needs_value = |argument: &str| argument.strip_prefix("--").is_some_and(is_known);
    match arguments {
        [first, rest @ ..] if first == source::STDIN => (true, rest),
        [.., before, last] if last == source::STDIN && !needs_value(before) => {
            (true, &arguments[..arguments.len() - 1])
        }
        _ => (false, arguments),
    }
}

/// Strips a leading program name. Returns whether it was Redis or Valkey, along with the remaining arguments.
fn strip_program_name<'a>(env: &Env, arguments: &'a [String]) -> (bool, &'a [String]) {
    let Some((first, rest)) = arguments.split_first() else { return (false, arguments) };
    let is_redis =
        !first.starts_with('-') && matches!(first.rsplit('/').next(), Some("redis-server" | "valkey-server"));
    // The argument could also be a configuration file that happens to have this name.
    let is_text = || read_file(env.disk(), first.as_ref()).is_ok_and(|bytes| !bytes.contains(&0));
    if (is_redis || first == "aikv") && !is_text() { (is_redis, rest) } else { (false, arguments) }
}

/// Returns the arguments with secrets redacted, so that other local users cannot see them.
pub fn without_secrets(arguments: &[String]) -> Vec<String> {
    let mut redacting = false;
    let shown = |argument: &String| match split_flag(argument).filter(|(name, _)| is_known(name)) {
        Some((name, _)) => {
            redacting = is_secret(name);
            Some(if redacting { format!("--{name}") } else { argument.clone() })
        }
        None => (!redacting).then(|| argument.clone()),
    };
    arguments.iter().filter_map(shown).collect()
}

/// Splits a flag into its name and the rest, which begins with `=` or a space.
fn split_flag(argument: &str) -> Option<(&str, &str)> {
    let flag = argument.strip_prefix("--").filter(|flag| !flag.is_empty())?;
    Some(flag.split_at(flag.find(['=', ' ', '\t']).unwrap_or(flag.len())))
}

/// Parses any values that share an argument with their flag, as in `--port=1`.
fn attached_values(rest: &str) -> Result<Vec<String>, &'static str> {
    if let Some(value) = rest.strip_prefix('=') {
        return Ok(vec![value.to_owned()]);
    }
    let text = |word| String::from_utf8(word).map_err(|_| "this is not UTF-8 text");
    words::split(rest.as_bytes())?.into_iter().map(text).collect()
}

fn is_known(name: &str) -> bool {
    DIRECTIVES.contains(&name) || Parameter::find(name).is_some()
}

fn is_flag(argument: &str) -> bool {
    split_flag(argument).is_some_and(|(name, _)| is_known(name))
}

/// Returns whether a flag's value is sensitive. ACL rules contain passwords, and a renamed command's name acts as one.
fn is_secret(name: &str) -> bool {
    ["user", "rename-command"].contains(&name) || Parameter::find(name).is_some_and(Parameter::is_secret)
}

/// Returns the error message for an unknown flag.
fn unknown_flag_error(name: &str) -> String {
    let mut names: Vec<&str> = PARAMETERS.iter().map(|parameter| parameter.name).collect();
    names.extend(DIRECTIVES.iter().chain(&["help", "version"]));
    match nearest(name, &names) {
        _ if name == "loadmodule" => {
            "--loadmodule: Redis modules are not supported (JSON and Bloom filters are built in); remove the flag"
                .to_owned()
        }
        Some(suggestion) => format!("unknown flag --{name}; did you mean --{suggestion}? See --help"),
        None => format!("unknown flag --{name}: {}", unknown(name)),
    }
}

/// Applies the flags in command-line order.
fn apply(env: &Env, config: &mut Config, flags: &[(&str, Vec<String>)]) -> Result<(), ServerError> {
    let mut has_saves = false;
    for (name, values) in flags {
        let value = values.join(" ");
        let applied = match *name {
            "include" => file::include(env, &COMMANDS, config, &value),
            "user" => Ok(()),
            "rename-command" => {
                let (old, new) =
                    value.split_once(' ').ok_or("--rename-command takes a command and its new name, or \"\"")?;
                config.sources.renamed.push((old.to_owned(), new.to_owned()));
                Ok(())
            }
            // Repeated save points are combined, as in Redis.
            "save" if std::mem::replace(&mut has_saves, true) && !value.is_empty() => {
                config.set(name, &format!("{} {value}", config.get(setting::SAVE.parameter))).map_err(ServerError::from)
            }
            _ => config.set(name, &value).map_err(ServerError::from),
        };
        applied.map_err(|why| failure!("--{name}: {why}"))?;
        if let Some(parameter) = Parameter::find(name) {
            config.note_password(parameter, &value, format_args!("--{name}"));
        }
    }

    // Users come last, because they depend on other settings.
    let users = flags.iter().filter(|(name, _)| *name == "user");
    for (_, values) in users {
        set_user(config, values).map_err(|why| why.about("--user"))?;
    }
    Ok(())
}

/// Defines a user, overriding any with that name in the configuration file.
fn set_user(config: &mut Config, values: &[String]) -> Result<(), ServerError> {
    let words: Vec<&[u8]> = match values {
        [line] => line.split_whitespace().map(str::as_bytes).collect(),
        _ => values.iter().map(String::as_bytes).collect(),
    };
    let (name, rules) = words.split_first().ok_or("a name is missing")?;
    let context = config.rule_context(&COMMANDS);
    config.override_user(name);
    add(&mut config.sources.users, name, rules, context)
}

fn help() -> String {
    let mut text =
        "aikv: a Redis-compatible server on AiDb\n\nUsage: aikv [--config FILE] [--NAME VALUE]...\n\n".to_owned();
    text +=
        "  --config FILE               settings in TOML, or a redis.conf; - is the standard input; flags override it\n";
    text += "  --include FILE              an additional redis.conf, which overrides the flags before it\n";
    text += "  --user NAME RULES           a user, with the rules of ACL SETUSER\n";
    text += "  --rename-command OLD NEW    renames a command, or disables it with \"\"\n";
    text += "  -h, --help, --version       prints the common flags, all flags, or the version\n";
    text += "\nEach setting has an environment variable that overrides the file: AIKV_HTTP_PORT for --http-port.\n";
    let documented = PARAMETERS.iter().filter(|parameter| !parameter.help.is_empty());
    for section in ["server", "storage", "cluster", "compat"] {
        let _ = writeln!(text, "\n[{section}] in the file, or as flags:");
        for parameter in documented.clone().filter(|parameter| parameter.section == section) {
            let _ = writeln!(text, "  --{:<25} {}", parameter.name, parameter.help);
        }
    }

    let others = PARAMETERS.iter().filter(|parameter| matches!(parameter.effect, Effect::Kept | Effect::Fixed));
    let others: Vec<&str> = others.filter(|other| other.help.is_empty()).map(|other| other.name).collect();
    text += "\n[compat], accepted for compatibility with Redis, without effect:\n ";
    let mut column = 1;
    for name in others {
        if column + name.len() > 110 {
            text += "\n ";
            column = 1;
        }
        let _ = write!(text, " {name}");
        column += name.len() + 1;
    }
    text += "\n";
    text
}

impl Config {
    /// Applies a TOML document. `origin` identifies it in error messages.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown section or key, or an invalid value. The message identifies the problem.
    pub fn apply_toml(&mut self, text: &str, origin: &str) -> Result<(), String> {
        Ok(self.read_toml(&COMMANDS, text, origin)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &[&str]) -> Result<Config, String> {
        let arguments: Vec<String> = line.iter().map(|&word| word.to_owned()).collect();
        match parse(&Env::current(), &arguments, &[])? {
            Invocation::Run(config) => Ok(*config),
            Invocation::Print(text) => Err(text),
        }
    }

    #[test]
    fn parses_equals_syntax_and_multi_word_values() {
        let config =
            parsed(&["--port", "7000", "--maxclients=9", "--bind", "127.0.0.1", "-::1", "--save", ""]).unwrap();
        assert_eq!((config.port, config.maxclients), (7000, 9));
        assert_eq!(config.bind, ["127.0.0.1", "-::1"]);
        let save = |line: &[&str]| parsed(line).unwrap().get(Parameter::find("save").unwrap());
        assert_eq!(save(&["--save", "900", "1", "--save", "60 100"]), "900 1 60 100");
        assert_eq!(save(&["--save", "900", "1", "--save", ""]), "");
        let renamed = parsed(&["--rename-command", "FLUSHALL", "", "--rename-command", "CONFIG", "guarded"])
            .unwrap()
            .sources
            .renamed;
        assert_eq!(renamed, [("FLUSHALL".into(), "".into()), ("CONFIG".into(), "guarded".into())]);
    }

    #[test]
    fn settings_on_stdin_are_never_ignored() {
        for line in [
            &["a.conf", "--dbfilename", "a.rdb", "-"][..],
            &["a.conf", "--dbfilename a.rdb", "-"],
            &["--config", "a.conf", "-"],
            &["-", "--config", "a.conf"],
        ] {
            assert!(parsed(line).unwrap_err().contains("both a.conf and stdin"), "{line:?}");
        }
        assert_eq!(parsed(&["--requirepass", "-"]).unwrap().requirepass.reveal(), "-");
    }

    #[test]
    fn accepts_redis_server_command_lines() {
        let config =
            parsed(&["--maxclients 9", "--requirepass 'a =b'", "--save 60", "1", "--masterauth", "--x"]).unwrap();
        assert_eq!((config.maxclients, config.requirepass.reveal()), (9, "a =b"));
        assert_eq!(["save", "masterauth"].map(|name| config.get(Parameter::find(name).unwrap())), ["60 1", "--x"]);
        for line in [&["--save", "1 1", "--save", "--port", "1"][..], &["--save 1 1", "--save \"\""]] {
            assert!(parsed(line).unwrap().save_points.is_empty(), "{line:?}");
        }
        let users = parsed(&["--user", "a", "on", "-@all", "--user b on", "--user", "c on"]).unwrap().sources.users;
        assert_eq!(users.len(), 3);
    }

    #[test]
    fn accepts_a_leading_program_name() {
        for (program, engine) in [("redis-server", "memory"), ("/absent/valkey-server", "memory"), ("aikv", "aidb")] {
            assert_eq!(parsed(&[program, "--appendonly", "yes"]).unwrap().engine_name(), engine);
        }
    }

    #[test]
    fn image_defaults_have_the_lowest_precedence() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("redis.conf").display().to_string();
        aidb_env::write_file_atomic(Env::current().disk(), path.as_ref(), b"maxclients 1\n").unwrap();
        let defaults = ["MAXCLIENTS", "PORT", "TIMEOUT", "DATABASES"]
            .map(|name| (format!("AIKV_DEFAULT_{name}").into(), "9".into()));
        let variables = [&defaults[..], &[("AIKV_TIMEOUT".into(), "3".into())]].concat();

        for flag in ["--config", "--include"] {
            let arguments = [flag, &path, "--port", "2"].map(str::to_owned);
            let Ok(Invocation::Run(config)) = parse(&Env::current(), &arguments, &variables) else { panic!("{flag}") };
            assert_eq!((config.maxclients, config.port, config.timeout_seconds, config.databases), (1, 2, 3, 9));
            assert!(config.warnings().is_empty());
        }
    }

    #[test]
    fn includes_apply_in_flag_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shared.conf");
        aidb_env::write_file_atomic(Env::current().disk(), &path, b"maxclients 5\ntimeout 6\nuser app on\n").unwrap();
        let config = parsed(&["--maxclients", "1", "--include", path.to_str().unwrap(), "--timeout", "2"]).unwrap();
        assert_eq!((config.maxclients, config.timeout_seconds, config.engine_name()), (5, 2, "memory"));
        assert!(
            config.sources.included_users.contains_key(&b"app"[..])
                && config.sources.users == config.sources.included_users
        );
    }

    #[test]
    fn redacts_secrets_in_every_flag_syntax() {
        let line = "f --requirepass a --port 1 --masterauth=b --user u >c --dir d --TLS-KEY-FILE-PASS --e";
        let mut line: Vec<String> = line.split(' ').map(str::to_owned).collect();
        line.push("--requirepass g".to_owned());
        let shown = "f --requirepass --port 1 --masterauth --user --dir d --TLS-KEY-FILE-PASS --requirepass";
        assert_eq!(without_secrets(&line).join(" "), shown);
    }

    #[test]
    fn errors_identify_the_invalid_flag() {
        let parse_error = |line: &[&str]| parsed(line).unwrap_err();
        assert_eq!(parse_error(&["--prot", "1"]), "unknown flag --prot; did you mean --port? See --help");
        assert!(parse_error(&["--port"]).contains("--port needs a value"));
        assert!(parse_error(&["--port", "seven"]).contains("--port: argument couldn't be parsed into an integer"));
        assert!(parse_error(&["--port", "1", "2", "--x"]).contains("--x"));
        assert!(parse_error(&["--config", "/nonexistent.toml"]).contains("/nonexistent.toml"));
        assert!(parse_error(&["-p", "1"]).contains("unexpected argument \"-p\""));
    }

    #[test]
    fn short_help_fits_a_screen_and_has_the_real_defaults() {
        let text = parsed(&["-h"]).unwrap_err();
        assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
        for line in text.lines().filter_map(|line| line.strip_prefix("  --")) {
            let (name, rest) = line.split_once(' ').unwrap();
            assert!(is_known(name), "{name}");
            if let Some((_, shown)) = rest.split_once('[') {
                assert_eq!(shown.trim_end_matches(']'), Parameter::find(name).unwrap().default, "{name}");
            }
        }
    }

    #[test]
    fn help_names_every_flag() {
        let text = parsed(&["--help"]).unwrap_err();
        for parameter in PARAMETERS {
            assert!(text.contains(parameter.name), "{}", parameter.name);
        }
        assert!(parsed(&["--version"]).unwrap_err().starts_with("aikv "));
    }
}
