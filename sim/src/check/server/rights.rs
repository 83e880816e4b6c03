//! The rights of users, from the rules of `ACL SETUSER`. It shares no code with the server's users.
//!
//! A user is followed if its first change begins with `reset`. One client makes all its changes, at the node where it logs in.
//!
//! **Invariant.** A command runs exactly if the user's rules allow it. While a change is under way, the old or the new rules apply.

use super::{Judged, Words, ensure, show, views};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use crate::check::register::Register;
use aidb::command::glob::matches;
use aidb::command::registry::{NO_AUTH, Spec, category_names};
use std::collections::BTreeMap;

/// The versions of a user. Each is a list of rules, which is empty after `ACL DELUSER`.
#[derive(Default)]
struct UserVersions {
    rules: Vec<Vec<String>>,
    register: Register,
    answered: u32,
}

/// The users that are followed, by name.
#[derive(Default)]
pub(super) struct UserRights(BTreeMap<Vec<u8>, UserVersions>);

impl UserRights {
    pub(super) fn note_request(&mut self, args: &Words, now: Time) {
        if let [name, _, user, rules @ ..] = &args[..]
            && name == b"acl"
            && rules.first().is_none_or(|rule| rule == b"reset")
        {
            let user = self.0.entry(user.clone()).or_default();
            user.register.begin(user.rules.len() as u32, now);
            user.rules.push(rules.iter().map(|rule| String::from_utf8_lossy(rule).into_owned()).collect());
        }
    }

    /// Lists the rules that may have applied to a user since a moment.
    fn since(&self, user: &[u8], moment: Time) -> Vec<&[String]> {
        let Some(user) = self.0.get(user) else { return Vec::new() };
        user.register
            .allowed(moment)
            .into_iter()
            .map(|version| version.map_or(&[][..], |at| &user.rules[at as usize]))
            .collect()
    }

    /// Judges the reply to a command of `user` that ran between two moments. Follows logins and changes of users.
    pub(super) fn judge(
        &mut self,
        user: &mut Option<Vec<u8>>,
        (began, now): (Time, Time),
        (spec, args): (&Spec, &Words),
        reply: &Reply,
    ) -> Judged {
        if let Some(changed) = args.get(2).filter(|_| args[0] == b"acl").and_then(|name| self.0.get_mut(name)) {
            if reply.error().is_none() {
                changed.register.acknowledge(changed.answered, now);
            }
            changed.answered += 1;
        }

        let has_run = match reply.error() {
            Some(text) if ["NOPERM", "WRONGPASS", "ERR ACL failure"].iter().any(|code| text.starts_with(code)) => false,
            Some(text) if !text.starts_with("WRONGTYPE") => return Ok(()),
            _ => true,
        };
        let is_login = spec.name == "auth";
        let Some(name) = (if is_login { args.get(1).cloned() } else { user.clone().filter(|_| !spec.has(NO_AUTH)) })
        else {
            return ensure(has_run, "wrong-rights", || format!("the default user is refused; {reply}"));
        };
        let allows = |rules: &[String]| match is_login {
            true => rules.iter().any(|rule| rule == "on") && takes_password(rules, &args[2]),
            false => selectors(rules).any(|selector| permits(&selector, spec, args)),
        };
        let possible = self.since(&name, began);
        let why = || format!("a user's rules are not obeyed; {} gets {reply} under {possible:?}", show(args));
        ensure(possible.is_empty() || possible.iter().any(|rules| allows(rules) == has_run), "wrong-rights", why)?;
        *user = if has_run { Some(name) } else { user.take() };
        Ok(())
    }

    pub(super) fn may_listen(&self, user: Option<&Vec<u8>>, since: Time, name: &[u8], is_pattern: bool) -> bool {
        let allows = |rules: &[String]| selectors(rules).any(|selector| permits_channel(&selector, name, is_pattern));
        user.is_none_or(|user| self.since(user, since).into_iter().any(allows))
    }
}

fn takes_password(rules: &[String], password: &[u8]) -> bool {
    let follow = |(takes_any, has_it), rule: &String| match rule.as_bytes() {
        b"nopass" => (true, false),
        b"resetpass" => (false, false),
        [b'>', own @ ..] => (false, has_it || own == password),
        [b'<', own @ ..] => (takes_any, has_it && own != password),
        _ => (takes_any, has_it),
    };
    rules.iter().fold((false, false), follow) != (false, false)
}

/// Splits rules into those of the user itself, and those of each pair of brackets after them.
fn selectors(rules: &[String]) -> impl Iterator<Item = Vec<&str>> {
    rules
        .chunk_by(|_, next| !next.starts_with('('))
        .map(|own| own.iter().map(|rule| rule.trim_matches(['(', ')'])).collect())
}

fn permits(rules: &[&str], spec: &Spec, args: &Words) -> bool {
    let is_about = |name: &str| match name.strip_prefix('@') {
        Some(category) => category == "all" || category_names(spec.categories()).any(|own| own == category),
        None => spec.name == name || spec.name.split('|').next() == Some(name),
    };
    let last = rules.iter().rfind(|rule| rule.strip_prefix(['+', '-']).is_some_and(is_about));
    let mut is_permitted = last.is_some_and(|rule| rule.starts_with('+'));
    spec.key_uses(&views(args), &mut |at, uses| {
        let writes = ["insert", "update", "delete"].iter().any(|word| uses.contains(word));
        is_permitted &= uses == "not_key" || permits_key(rules, &args[at], uses.contains("access"), writes);
    });
    let has_channel = ["publish", "spublish", "subscribe", "ssubscribe", "psubscribe"].contains(&spec.name);
    let mut channels = args[1..].iter().take(if spec.name.ends_with("publish") { 1 } else { args.len() });
    is_permitted && (!has_channel || channels.all(|channel| permits_channel(rules, channel, spec.name == "psubscribe")))
}

/// One pattern must allow all uses of a key. Rules with the same pattern add up.
fn permits_key(rules: &[&str], key: &[u8], reads: bool, writes: bool) -> bool {
    let patterns = || rules.iter().filter_map(|rule| rule.split_once('~'));
    let grants =
        |pattern, letter| patterns().any(|(uses, own)| own == pattern && (uses.is_empty() || uses.contains(letter)));
    patterns().any(|(_, pattern)| {
        matches(pattern.as_bytes(), key) && (!reads || grants(pattern, 'R')) && (!writes || grants(pattern, 'W'))
    })
}

fn permits_channel(rules: &[&str], name: &[u8], is_pattern: bool) -> bool {
    let mut patterns = rules.iter().filter_map(|rule| rule.strip_prefix('&')).map(str::as_bytes);
    patterns.any(|pattern| pattern == b"*" || if is_pattern { pattern == name } else { matches(pattern, name) })
}
