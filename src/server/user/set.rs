//! [`UserSet`]: all users by name, and their lines in an ACL file or a `redis.conf`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::rules::RuleContext;
use super::{DEFAULT, User};
use crate::error::{ServerError, failure};
use crate::table::CommandTable;
use crate::words::quote;

/// All users, keyed by name. The `default` user is always present.
pub(crate) type UserSet = BTreeMap<Vec<u8>, Arc<User>>;

/// Returns a set containing only the `default` user, with full permissions and the `requirepass` password.
pub(crate) fn default_alone(password: &str) -> UserSet {
    UserSet::from([(DEFAULT.to_vec(), Arc::new(User::default_with(password)))])
}

/// Returns the password hashes of users who may run `CLUSTER MEET`, or of all enabled users if nobody may. Returns
/// `None` if any of those users needs no password.
#[cfg(target_os = "linux")]
pub(crate) fn admin_hashes(commands: &CommandTable, users: &UserSet) -> Option<Vec<super::Hash>> {
    let request: [&[u8]; 4] = [b"cluster", b"meet", b"host", b"1"];
    let meet = commands.get(request[0]).and_then(|cluster| cluster.called(&request).ok());
    let is_admin = |user: &&Arc<User>| meet.is_some_and(|meet| user.check(meet, &request).is_ok());
    let (admins, others): (Vec<_>, Vec<_>) = users.values().filter(|user| user.is_on).partition(is_admin);
    let users = if admins.is_empty() { others } else { admins };
    let all_need_passwords = users.iter().all(|user| !user.needs_no_password);
    all_need_passwords.then(|| users.iter().flat_map(|user| user.passwords.clone()).collect())
}

/// Returns whether `name` is free of whitespace and NUL, which act as separators in files.
pub(crate) fn is_name(name: &[u8]) -> bool {
    !super::has_separator(name)
}

/// Adds a user from its name and rules.
///
/// # Errors
/// Fails if the user already exists or a rule is invalid. The message identifies the user and rule, with passwords
/// redacted.
pub(crate) fn add(users: &mut UserSet, name: &[u8], rules: &[&[u8]], context: RuleContext) -> Result<(), ServerError> {
    let display_name = String::from_utf8_lossy(name);
    if name.is_empty() || !is_name(name) {
        return Err(failure!("user {display_name:?}: names cannot contain spaces"));
    }
    if users.contains_key(name) {
        return Err(failure!("Duplicate user '{display_name}' found: put all its rules on one line"));
    }
    let mut user = User::new(name, context.all_channels);
    user.apply_all(rules, context).map_err(|refusal| failure!("user {display_name}: {}", refusal.explain()))?;
    users.insert(name.to_vec(), Arc::new(user));
    Ok(())
}

/// Parses the cluster's users, independently of this node's settings.
///
/// # Errors
/// Fails if a line is invalid or the `default` user is missing.
pub(crate) fn parse_shared(commands: &'static CommandTable, text: &[u8]) -> Result<UserSet, ServerError> {
    const NAME: &str = "the users of the cluster";
    let users = parse_lines(text, NAME, RuleContext { commands, all_channels: false })?;
    if users.contains_key(DEFAULT) { Ok(users) } else { Err(failure!("{NAME} lack the default user")) }
}

pub(crate) fn parse_lines(text: &[u8], name: &str, context: RuleContext) -> Result<UserSet, ServerError> {
    let mut users = UserSet::new();
    for (number, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let with_location = |why: ServerError| why.about(format_args!("{name}: line {}", number + 1));
        let words: Vec<&[u8]> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).collect();
        match &words[..] {
            [] => {}
            [first, ..] if first.starts_with(b"#") => {}
            [first, user, rules @ ..] if first.eq_ignore_ascii_case(b"user") => {
                add(&mut users, user, rules, context).map_err(with_location)?;
            }
            _ => {
                return Err(with_location(
                    "a line has the form `user NAME RULES`, for example `user reader on nopass ~* +@read`".into(),
                ));
            }
        }
    }
    Ok(users)
}

/// Adds the `default` user with `password`, unless it is already defined.
pub(crate) fn with_default(mut users: UserSet, password: &str) -> UserSet {
    for (name, user) in default_alone(password) {
        users.entry(name).or_insert(user);
    }
    users
}

/// Removes the `default` user if [`with_default`] would recreate it unchanged.
pub(crate) fn remove_plain_default(users: &mut UserSet, password: &str) {
    users.retain(|name, user| name != DEFAULT || *user.without_id() != User::default_with(password));
}

/// Formats a user's rules for a configuration file, quoting words that contain special characters.
pub(crate) fn quoted_rules(user: &User) -> String {
    let mut line = String::new();
    for word in user.describe().split(|byte| *byte == b' ') {
        put_word(&mut line, word);
    }
    line.trim_start().to_owned()
}

/// Appends a space and `word` to a configuration line, quoting the word if necessary.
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
