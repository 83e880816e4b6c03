//! Parses and evaluates ACL rules without a running server.

use crate::auth::file;
use crate::commands::COMMANDS;
use crate::config::Config;
use crate::user::User;
use crate::user::rules::RuleContext;

/// Applies `ACL SETUSER` rules to a new user and returns the rules as `ACL LIST` would show them.
///
/// # Errors
/// Returns the error reply if a rule is invalid.
pub fn describe(rules: &[&[u8]]) -> Result<Vec<u8>, Vec<u8>> {
    user_with(rules).map(|user| user.describe())
}

/// Returns whether a new user with these rules may send `request`. Returns false for an unknown command.
///
/// # Errors
/// Same as [`describe`].
pub fn dry_run(rules: &[&[u8]], request: &[&[u8]]) -> Result<bool, Vec<u8>> {
    let user = user_with(rules)?;
    let command = request.first().and_then(|name| COMMANDS.get(name));
    Ok(command
        .and_then(|command| command.called(request).ok())
        .is_some_and(|command| user.check(command, request).is_ok()))
}

/// Reads `text` as an ACL file, and returns what `ACL SAVE` would write for its users.
///
/// # Errors
/// Fails if the file is invalid or `ACL SAVE` would fail. The message names the offending line or user.
pub fn rewrite_file(text: &[u8]) -> Result<Vec<u8>, String> {
    let name = "users.acl";
    file::parse(&COMMANDS, text, name, &Config::default())
        .and_then(|users| file::format(&users, name))
        .map_err(String::from)
}

fn user_with(rules: &[&[u8]]) -> Result<User, Vec<u8>> {
    let mut user = User::new(b"new", false);
    user.apply_all(rules, RuleContext { commands: &COMMANDS, all_channels: false })
        .map_err(|refusal| refusal.reply())?;
    Ok(user)
}
