//! An independent model of the user permissions defined by `ACL SETUSER` rules.
//!
//! A user is tracked if its first change starts with `reset`. A single client makes all changes to it, on the node
//! where it logs in.
//!
//! **Invariant.** A command runs exactly if the user's rules allow it. While a change is in flight, the old or the new
//! rules apply.

use super::errors::{code, is_whole};
use super::{CheckResult, Words, ensure, show, views};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use crate::check::register::Register;
use aidb_redis::command::glob::matches;
use aidb_redis::command::refusals::DENIED_IN_SCRIPT;
use aidb_redis::command::registry::{NO_AUTH, Spec, category_names};
use std::collections::BTreeMap;

/// The versions of a user. Each is a list of rules, which is empty after `ACL DELUSER`.
#[derive(Default)]
struct UserVersions {
    rules: Vec<Vec<String>>,
    register: Register,
    /// The number of changes answered so far. Replies arrive in order because a single client makes all changes.
    answered: u32,
}

/// The tracked ACL users, by name.
#[derive(Default)]
pub(super) struct AclUsers(BTreeMap<Vec<u8>, UserVersions>);

impl AclUsers {
    /// Records a request, if it is `ACL SETUSER name reset ..` or `ACL DELUSER name`.
    pub(super) fn note_request(&mut self, args: &Words, now: Time) {
        let [command, _, name, rules @ ..] = &args[..] else { return };
        let replaces_all_rules = rules.first().is_none_or(|rule| rule == b"reset");
        if command != b"acl" || !replaces_all_rules {
            return;
        }

        let user = self.0.entry(name.clone()).or_default();
        let version = user.rules.len() as u32;
        user.register.begin(version, now);
        user.rules.push(rules.iter().map(|rule| String::from_utf8_lossy(rule).into_owned()).collect());
    }

    /// Records the reply to a request that changes a tracked user.
    pub(super) fn note_reply(&mut self, args: &Words, reply: &Reply, now: Time) {
        let [command, _, name, ..] = &args[..] else { return };
        if command != b"acl" {
            return;
        }
        let Some(user) = self.0.get_mut(name) else { return };

        if reply.error().is_none() {
            user.register.acknowledge(user.answered, now);
        }
        user.answered += 1;
    }

    /// Lists the rules that may have applied to a user since a moment.
    fn since(&self, user: &[u8], moment: Time) -> Vec<&[String]> {
        let Some(user) = self.0.get(user) else { return Vec::new() };
        let rules_of = |version: Option<u32>| match version {
            Some(version) => user.rules[version as usize].as_slice(),
            // The user did not exist yet.
            None => &[],
        };
        user.register.allowed(moment).into_iter().map(rules_of).collect()
    }

    /// Checks the reply to a command that `user` ran after `began`, and tracks logins.
    pub(super) fn check_access(
        &self,
        user: &mut Option<Vec<u8>>,
        began: Time,
        (spec, args): (&Spec, &Words),
        reply: &Reply,
    ) -> CheckResult {
        let has_run = match reply.error() {
            None => true,
            Some(text) if code(text) == "WRONGTYPE" => true,
            Some(text) if matches!(code(text), "NOPERM" | "WRONGPASS") || is_whole(text, DENIED_IN_SCRIPT) => false,
            // Other errors do not reveal whether permissions were checked.
            Some(_) => return Ok(()),
        };

        let is_login = spec.name == "auth";
        let checked_user = if is_login {
            args.get(1).cloned()
        } else if spec.has(NO_AUTH) {
            None
        } else {
            user.clone()
        };
        let Some(name) = checked_user else {
            return ensure(has_run, "wrong-rights", || format!("the default user was denied access; {reply}"));
        };

        let allows = |rules: &[String]| {
            if is_login {
                rules.iter().any(|rule| rule == "on") && accepts_password(rules, &args[2])
            } else {
                selectors(rules).any(|selector| permits(&selector, spec, args))
            }
        };
        let possible = self.since(&name, began);
        let is_tracked = !possible.is_empty();
        if is_tracked && !possible.iter().any(|rules| allows(rules) == has_run) {
            let why =
                format!("a reply contradicts the user's ACL rules; {} got {reply} under {possible:?}", show(args));
            return Err(("wrong-rights", why));
        }

        if has_run {
            *user = Some(name);
        }
        Ok(())
    }

    /// Returns whether the user may have had access to a channel or pattern at any time after `since`.
    pub(super) fn may_listen(&self, user: Option<&Vec<u8>>, since: Time, name: &[u8], is_pattern: bool) -> bool {
        let Some(user) = user else { return true };
        let allows = |rules: &[String]| selectors(rules).any(|selector| permits_channel(&selector, name, is_pattern));
        self.since(user, since).into_iter().any(allows)
    }
}

fn accepts_password(rules: &[String], password: &[u8]) -> bool {
    let mut is_nopass = false;
    let mut has_password = false;
    for rule in rules {
        match rule.as_bytes() {
            b"nopass" => {
                is_nopass = true;
                has_password = false;
            }
            b"resetpass" => {
                is_nopass = false;
                has_password = false;
            }
            [b'>', added @ ..] => {
                is_nopass = false;
                has_password |= added == password;
            }
            [b'<', removed @ ..] => has_password &= removed != password,
            _ => {}
        }
    }
    is_nopass || has_password
}

/// Splits rules into the root selector and any parenthesized selectors.
fn selectors(rules: &[String]) -> impl Iterator<Item = Vec<&str>> {
    rules
        .chunk_by(|_, next| !next.starts_with('('))
        .map(|own| own.iter().map(|rule| rule.trim_matches(['(', ')'])).collect())
}

/// Returns whether one selector allows a command, with all its keys and channels.
fn permits(rules: &[&str], spec: &Spec, args: &Words) -> bool {
    permits_command(rules, spec) && permits_keys(rules, spec, args) && permits_channels(rules, spec, args)
}

/// Returns whether the command is allowed. The last rule that matches its name or category wins.
fn permits_command(rules: &[&str], spec: &Spec) -> bool {
    let applies_to = |name: &str| match name.strip_prefix('@') {
        Some(category) => category == "all" || category_names(spec.categories()).any(|own| own == category),
        None => spec.name == name || spec.name.split('|').next() == Some(name),
    };
    let last = rules.iter().rfind(|rule| rule.strip_prefix(['+', '-']).is_some_and(applies_to));
    last.is_some_and(|rule| rule.starts_with('+'))
}

fn permits_keys(rules: &[&str], spec: &Spec, args: &Words) -> bool {
    let mut is_permitted = true;
    spec.key_uses(&views(args), &mut |at, uses| {
        if uses != "not_key" {
            let reads = uses.contains("access");
            let writes = ["insert", "update", "delete"].iter().any(|word| uses.contains(word));
            is_permitted &= permits_key(rules, &args[at], reads, writes);
        }
    });
    is_permitted
}

fn permits_channels(rules: &[&str], spec: &Spec, args: &Words) -> bool {
    let channels = match spec.name {
        "publish" | "spublish" => &args[1..2],
        "subscribe" | "ssubscribe" | "psubscribe" => &args[1..],
        _ => return true,
    };
    channels.iter().all(|channel| permits_channel(rules, channel, spec.name == "psubscribe"))
}

/// Returns whether a single pattern grants all the required access to `key`. Rules with the same pattern are combined.
fn permits_key(rules: &[&str], key: &[u8], reads: bool, writes: bool) -> bool {
    // A rule is `~pattern` for all uses, or `%R~pattern` or `%W~pattern` for one.
    let patterns = || rules.iter().filter_map(|rule| rule.split_once('~'));
    let grants = |pattern: &str, letter: char| {
        patterns().any(|(uses, own)| own == pattern && (uses.is_empty() || uses.contains(letter)))
    };
    let grants_all_uses = |pattern: &str| (!reads || grants(pattern, 'R')) && (!writes || grants(pattern, 'W'));
    patterns().any(|(_, pattern)| matches(pattern.as_bytes(), key) && grants_all_uses(pattern))
}

/// Returns whether the channel is allowed. A pattern subscription requires an identical pattern or `&*`.
fn permits_channel(rules: &[&str], name: &[u8], is_pattern: bool) -> bool {
    let covers = |allowed: &[u8]| if is_pattern { allowed == name } else { matches(allowed, name) };
    let mut allowed = rules.iter().filter_map(|rule| rule.strip_prefix('&')).map(str::as_bytes);
    allowed.any(|allowed| allowed == b"*" || covers(allowed))
}
