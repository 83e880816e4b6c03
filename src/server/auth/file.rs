//! Users in files: an ACL file, `user` lines of a `redis.conf`, or the section `[users]` of a TOML file.
//!
//! An ACL file has a user on each line, as `ACL LIST` shows it: `user reader on #2bb8.. ~app:* +@read`. `ACL LOAD` takes a file as a whole
//! or not at all, and `ACL SAVE` replaces it at once. Unlike in Redis, a file without the user `default` leaves `requirepass` in force.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::users::{UserSet, default_alone};
use crate::env::Env;
use crate::server::Server;
use crate::server::clients::monitors::quote;
use crate::server::config::Config;
use crate::server::config::file::{plain, replace_file, source};
use crate::server::user::{DEFAULT, User};

/// The reply to LOAD and SAVE without an ACL file.
const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL \
                       SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in \
                       order to store users in the Redis configuration.";
const UNCHANGED: &str = "WARNING: ACL errors detected, no change to the previously active ACL rules was performed";

/// Returns true if a name has no blank and no NUL, which separate names in files.
pub(crate) fn is_name(name: &[u8]) -> bool {
    !name.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 11))
}

/// Adds a user from its name and rules.
///
/// # Errors
/// The user is there already, or a rule is refused. The message names the user and the rule, but no password.
pub(crate) fn add(users: &mut UserSet, name: &[u8], rules: &[&[u8]], all_channels: bool) -> Result<(), String> {
    let shown = String::from_utf8_lossy(name);
    if name.is_empty() || !is_name(name) {
        return Err(format!("user {shown:?}: a name has no blanks"));
    }
    if users.contains_key(name) {
        return Err(format!("Duplicate user '{shown}' found: put all its rules on one line"));
    }
    let mut user = User::new(name, all_channels);
    user.apply_all(rules, all_channels).map_err(|refusal| format!("user {shown}: {}", refusal.explain()))?;
    users.insert(name.to_vec(), Arc::new(user));
    Ok(())
}

/// Parses the content of the ACL file `name`.
pub(super) fn parse(text: &[u8], name: &str, config: &Config) -> Result<UserSet, String> {
    let text = &plain::lines(text).map_err(|why| format!("{name}: {why}"))?;
    parse_lines(text, name, config.gives_all_channels()).map(|users| with_default(users, config))
}

/// Parses the users of a cluster. No setting of this node has a part in them.
///
/// # Errors
/// A line is wrong, or the user `default` is missing.
pub(crate) fn parse_shared(text: &[u8]) -> Result<UserSet, String> {
    const NAME: &str = "the users of the cluster";
    let users = parse_lines(text, NAME, false)?;
    if users.contains_key(DEFAULT) { Ok(users) } else { Err(format!("{NAME} lack the user default")) }
}

fn parse_lines(text: &[u8], name: &str, all_channels: bool) -> Result<UserSet, String> {
    let mut users = UserSet::new();
    for (number, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let here = |why: String| format!("{name}: line {}: {why}", number + 1);
        let words: Vec<&[u8]> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
        match &words[..] {
            [] => {}
            [first, ..] if first.starts_with(b"#") => {}
            [first, user, rules @ ..] if first.eq_ignore_ascii_case(b"user") => {
                add(&mut users, user, rules, all_channels).map_err(here)?;
            }
            _ => {
                return Err(here(
                    "a line has the form `user NAME RULES`, for example `user reader on nopass ~* +@read`".to_owned(),
                ));
            }
        }
    }
    Ok(users)
}

/// Adds the user `default` with the password of `requirepass`, unless there are rules for it.
fn with_default(mut users: UserSet, config: &Config) -> UserSet {
    for (name, user) in default_alone(config.requirepass.reveal()) {
        users.entry(name).or_insert(user);
    }
    users
}

/// Returns the path of the ACL file, which lies in `dir` unless its name is absolute.
fn path_of(config: &Config) -> Option<PathBuf> {
    Some(config.text("aclfile")).filter(|name| !name.is_empty()).map(|name| config.data_dir.join(name))
}

fn read<E: Env>(env: &E, path: &Path, config: &Config) -> Result<UserSet, String> {
    let name = path.display().to_string();
    let text = source::read_regular(env, path)
        .map_err(|error| format!("cannot read the aclfile {name}: {error}; it may be empty, but it has to be there"))?;
    parse(&text, &name, config)
}

/// Returns the users with which a server starts.
///
/// # Errors
/// The ACL file cannot be read or is wrong, or the settings have users too.
pub(crate) fn at_start<E: Env>(env: &E, config: &Config) -> Result<UserSet, String> {
    match path_of(config) {
        None => Ok(with_default(config.users.clone(), config)),
        Some(_) if !config.users.is_empty() => {
            Err("aclfile: there are users in the settings too; move them into that file".to_owned())
        }
        Some(path) => read(env, &path, config),
    }
}

/// Returns the rules of a user as words of a settings file. Words with special characters are in quotes.
pub(crate) fn quoted_rules(user: &User) -> String {
    let mut line = String::new();
    for word in user.describe().split(|byte| *byte == b' ') {
        put_word(&mut line, word);
    }
    line.trim_start().to_owned()
}

/// Appends a blank and a word to a line of a settings file.
pub(crate) fn put_word(line: &mut String, word: &[u8]) {
    match std::str::from_utf8(word) {
        Ok(word)
            if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"'\\".contains(&byte)) =>
        {
            line.push(' ');
            line.push_str(word);
        }
        _ => quote(line, word),
    }
}

/// Formats users as the lines of an ACL file.
pub(crate) fn format_lines(users: &UserSet) -> Vec<u8> {
    let line = |user: &Arc<User>| [b"user ", &user.name[..], b" ", &user.describe(), b"\n"].concat();
    users.values().flat_map(line).collect()
}

/// Returns `config` with only the users that its own file has to hold, and the names of included users that have changed or were deleted.
/// `file` has the settings as the files have them now.
pub(crate) fn without_included(config: &Config, file: &Config) -> (Config, Vec<String>) {
    let (current, usual) = (with_default(config.users.clone(), config), default_alone(config.requirepass.reveal()));
    let is_written =
        |name: &Vec<u8>| current.get(name) == file.included_users.get(name).or(config.included_users.get(name));
    let changed = config.included_users.keys().filter(|name| !is_written(name));
    let changed = changed.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
    let mut users = config.own_users();
    users.retain(|name, _| !file.included_users.contains_key(name));
    if users == usual {
        users.clear();
    }
    let mut own = config.clone();
    own.users = users;
    (own, changed)
}

impl Server {
    /// Replaces the users by those of the ACL file. Blocks on the disk.
    pub(crate) fn load_users(&self) -> Result<(), String> {
        let config = self.config();
        let path = path_of(&config).ok_or(NO_FILE)?;
        let read = read(&self.env, &path, &config).map_err(|why| format!("ERR {why}. {UNCHANGED}"))?;
        let changed = self.change_users(&[], |users| {
            users.replace(read.clone());
            Ok(())
        });
        changed.map_err(|why| String::from_utf8_lossy(&why).into_owned())
    }

    /// Writes the users to the ACL file. Blocks on the disk.
    pub(crate) fn save_users(&self) -> Result<(), String> {
        let path = path_of(&self.config()).ok_or(NO_FILE)?;
        let lines = format_lines(&self.users.all());
        replace_file(&self.env, &path, &lines).map_err(|error| {
            tracing::error!("cannot write the aclfile {}: {error}", path.display());
            "ERR There was an error trying to save the ACLs. Please check the server logs for more information"
                .to_owned()
        })
    }

    /// Returns the settings with the users that `CONFIG REWRITE` has to write: none if there is an ACL file, or if `default` alone is there
    /// as `requirepass` makes it.
    pub(crate) fn config_with_users(&self) -> Config {
        let mut config = Config::clone(&self.config());
        let users: UserSet = self.users.all().iter().map(|(name, user)| (name.clone(), user.without_id())).collect();
        let is_usual = users == default_alone(config.requirepass.reveal());
        if path_of(&config).is_none() {
            config.users = if is_usual { UserSet::new() } else { users };
        }
        config
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_taken_whole_or_not_at_all() {
        let config = Config::default();
        let users = parse(b"\n# readers\r\nuser r on >x ~a:* (+get ~b)\r\nuser w off\n", "f", &config).unwrap();
        assert_eq!(users.len(), 3, "and the user default");
        assert_eq!(parse(&format_lines(&users), "f", &config).unwrap(), users);
        for saved in ["user r on\ruser w off\r", "# r and w\ruser r on\ruser w off", "\u{feff}user r on\nuser w off"] {
            assert_eq!(parse(saved.as_bytes(), "f", &config).unwrap().len(), 3, "{saved:?}");
        }
        for (text, expected) in [
            ("user r on\nuser w +foo", "f: line 2: user w: +foo: Unknown command"),
            ("user r on >secret <other", "user r: <...: The password you are trying to remove"),
            ("user r on\nuser r off", "line 2: Duplicate user 'r' found"),
            ("reader on", "line 1: a line has the form"),
            ("user r (+get ~a", "(+get: this selector has no )"),
        ] {
            let why = parse(text.as_bytes(), "f", &config).unwrap_err();
            assert!(why.contains(expected) && !why.contains("secret") && !why.contains("other"), "{why}");
        }
    }

    #[test]
    fn a_file_without_default_leaves_its_password() {
        let mut config = Config::default();
        config.set("requirepass", "secret").unwrap();
        let users = parse(b"user r on nopass", "f", &config).unwrap();
        assert!(!users[DEFAULT].is_open() && users[DEFAULT].accepts(b"secret"));
        let users = parse(b"user default on nopass ~* +@all", "f", &config).unwrap();
        assert!(users[DEFAULT].is_open());
    }
}
