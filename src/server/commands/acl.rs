//! The subcommands of `ACL`.

use super::change_users::change_users;
use super::task::{self, Task};
use super::{COMMANDS as ALL, Command, Flow, SessionState, integer};
use crate::Server;
use crate::auth::log::Entry;
use crate::clients::state_charge::TOO_MANY_DEFINITIONS;
use crate::user::commands::category_of;
use crate::user::selector::Selector;
use crate::user::set::is_name;
use crate::user::{DEFAULT, RULE_BYTES, User};
use aidb_redis::command::registry::tags::{REPEATABLE, tagged};
use aidb_redis::command::registry::{ADMIN, Flags, Keys, LOADING, NOSCRIPT, SERVER, STALE, category_names, help};
use aidb_redis::resp::Encoder;

const FLAGS: Flags = NOSCRIPT | LOADING | STALE;
/// Maximum length of a generated password, in bits.
const PASSWORD_BITS_MAX: i64 = 4096;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::container("acl", SUBCOMMANDS).docs(SERVER, "6.0.0", "", "Manages users and their permissions."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("acl|cat", cat, "[category]", Keys::NONE, FLAGS)
        .docs(SERVER, "6.0.0", "O(commands)", "Lists the categories, or the commands of one."),
    Command::new("acl|deluser", delete_user, "(username)+", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "6.0.0", "O(users given)", "Deletes users and closes their connections.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    Command::new("acl|dryrun", dry_run, "username command [arg]+", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "7.0.0", "O(1)", "Checks whether a user may send a request, without executing it."),
    Command::new("acl|genpass", generate_password, "[bits:integer]", Keys::NONE, FLAGS)
        .docs(SERVER, "6.0.0", "O(1)", "Returns a random password of 256 bits, or of the number given."),
    tagged(REPEATABLE, Command::new("acl|getuser", get_user, "username", Keys::NONE, ADMIN | FLAGS))
        .docs(SERVER, "6.0.0", "O(rules)", "Returns a user's flags, password hashes and permissions."),
    Command::new("acl|help", |_, state, _| { help(&mut state.out, SUBCOMMANDS); Flow::Continue }, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "6.0.0", "O(1)", "Lists the subcommands."),
    tagged(REPEATABLE, Command::new("acl|list", list, "", Keys::NONE, ADMIN | FLAGS))
        .docs(SERVER, "6.0.0", "O(users)", "Returns every user as a line of an ACL file."),
    Command::new("acl|load", |server, state, _| task::begin(server, state, Task::LoadUsers), "", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "6.0.0", "O(users)", "Replaces all users with those in the ACL file."),
    Command::new("acl|log", log, "[count:integer|RESET]", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "6.0.0", "O(entries)", "Lists denied requests, newest first, or clears the list."),
    Command::new("acl|save", |server, state, _| task::begin(server, state, Task::SaveUsers), "", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "6.0.0", "O(users)", "Writes the users to the ACL file.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    Command::new("acl|setuser", set_user, "username [rule]+", Keys::NONE, ADMIN | FLAGS)
        .docs(SERVER, "6.0.0", "O(rules)", "Creates a user, or changes its rules.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
    tagged(REPEATABLE, Command::new("acl|users", users, "", Keys::NONE, ADMIN | FLAGS))
        .docs(SERVER, "6.0.0", "O(users)", "Lists the names of all users."),
    Command::new("acl|whoami", who_am_i, "", Keys::NONE, FLAGS)
        .docs(SERVER, "6.0.0", "O(1)", "Returns the name of the connection's user."),
];

/// Rejects a subcommand with too many arguments.
fn refuse_arguments(state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let name = String::from_utf8_lossy(args[1]).into_owned();
    state.refuse(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try ACL HELP."))
}

fn cat(_: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let names: Vec<&str> = match args[2..] {
        [] => category_names(u32::MAX).collect(),
        [name] => {
            let category = std::str::from_utf8(name).ok().and_then(|name| category_of(&name.to_ascii_lowercase()));
            let Some(category) = category else {
                return state.refuse([b"ERR Unknown category '", name, b"'"].concat());
            };
            let all_commands =
                ALL.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands));
            all_commands.filter(|command| command.categories() & category != 0).map(|command| command.name).collect()
        }
        _ => return refuse_arguments(state, args),
    };
    state.out.array(names.len());
    for name in &names {
        state.out.bulk(name.as_bytes());
    }
    Flow::Continue
}

fn set_user(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if !is_name(args[2]) {
        return state.refuse("ERR Usernames can't contain spaces or null characters");
    }
    if !has_room_for(server, state, args[2], &args[3..]) {
        return state.refuse(TOO_MANY_DEFINITIONS);
    }
    let changed = change_users(server, &[], &args[2..], |users| {
        users.set(args[2], &args[3..]).map_err(|refusal| refusal.reply().into())
    });
    if changed.is_ok() && args[2] == state.principal.user.name {
        state.follow_own_change(|principal| principal.with_rules(&args[3..]).or_else(|| principal.renewed()));
    }
    state.reply(changed)
}

/// Returns whether there is memory to apply `rules` to a user. Rules that only revoke or switch something always fit.
fn has_room_for(server: &Server, state: &SessionState, name: &[u8], rules: &[&[u8]]) -> bool {
    /// A cluster parses and formats all users several times for each change.
    const CLUSTER_COPIES: usize = 5;

    let existing_bytes = server.users.get(name).map(|user| user.held_bytes());
    let grants = rules.iter().filter(|rule| rule.first().is_some_and(|first| b"~%&(+>#".contains(first)));
    let mut added_bytes: usize = grants.map(|rule| rule.len() + RULE_BYTES).sum();
    if existing_bytes.is_none() {
        added_bytes += User::new(name, false).held_bytes();
    }

    let held_bytes = server.users.charge.bytes();
    let copied_bytes = match server.cluster {
        Some(_) => CLUSTER_COPIES * (held_bytes + added_bytes),
        None => existing_bytes.unwrap_or(0) + added_bytes,
    };
    added_bytes == 0 || state.client.may_add_state(held_bytes, added_bytes) && state.client.may_borrow(copied_bytes)
}

fn delete_user(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if args[2..].contains(&DEFAULT) {
        return state.refuse("ERR The 'default' user cannot be removed");
    }
    let mut deleted = 0;
    let changed = change_users(server, &[], &[], |users| {
        deleted = users.delete(&args[2..]);
        Ok(())
    });
    if let Err(error) = changed {
        return state.fail(&error);
    }

    if args[2..].contains(&&state.principal.user.name[..]) {
        state.follow_own_change(|_| None);
    }
    state.out.integer(deleted as i64);
    // If the client deleted its own user, close the connection after replying.
    if state.principal.renewed().is_none() { Flow::Close } else { Flow::Continue }
}

fn dry_run(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let name = args[2];
    let request = &args[3..];
    let Some(user) = server.users.get(name) else {
        return state.refuse([b"ERR User '", name, b"' not found"].concat());
    };
    let command = match (ALL.get(request[0]), request.get(1)) {
        (Some(command), Some(name)) if !command.subcommands.is_empty() => command.subcommand(name),
        (command, _) => command,
    };
    let Some(command) = command else {
        return state.refuse([b"ERR Command '", request[0], b"' not found"].concat());
    };
    if !command.accepts(request.len()) {
        return state.refuse(command.arity_error());
    }

    match user.check(command, request) {
        Ok(()) => return state.ok(),
        Err(denial) => state.out.bulk(&denial.explain(&user, command, request)),
    }
    Flow::Continue
}

fn generate_password(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let bits = match args[2..] {
        [] => 256,
        [bits] => match integer(bits) {
            None => return state.refuse("ERR value is not an integer or out of range"),
            Some(bits @ 1..=PASSWORD_BITS_MAX) => bits,
            Some(_) => {
                return state.refuse(format!(
                    "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
                     {PASSWORD_BITS_MAX}"
                ));
            }
        },
        _ => return refuse_arguments(state, args),
    };
    let digits = usize::try_from(bits).expect("a positive number").div_ceil(4);
    let mut password = String::with_capacity(digits + 16);
    while password.len() < digits {
        password += &format!("{:016x}", server.env.rand_u64());
    }
    state.out.bulk(&password.as_bytes()[..digits]);
    Flow::Continue
}

fn get_user(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(user) = server.users.get(args[2]) else {
        state.out.null();
        return Flow::Continue;
    };
    let needed = 2 * user.held_bytes();
    if !state.reserve_reply(needed) {
        return state.retry_reply(state.out.len(), needed);
    }

    let out = &mut state.out;
    let flags = user.flags();
    out.map(6);
    out.bulk(b"flags");
    out.set(flags.len());
    for flag in &flags {
        out.bulk(flag.as_bytes());
    }

    out.bulk(b"passwords");
    out.array(user.passwords.len());
    for hash in &user.passwords {
        out.bulk(hex::encode(hash).as_bytes());
    }

    put_selector(out, &user.selectors[0]);
    out.bulk(b"selectors");
    out.array(user.selectors.len() - 1);
    for selector in &user.selectors[1..] {
        out.map(3);
        put_selector(out, selector);
    }
    Flow::Continue
}

fn put_selector(out: &mut Encoder, selector: &Selector) {
    let rules = [
        (&b"commands"[..], selector.commands.describe().into_bytes()),
        (b"keys", selector.describe_keys()),
        (b"channels", selector.describe_channels()),
    ];
    for (kind, rules) in rules {
        out.bulk(kind);
        out.bulk(&rules);
    }
}

fn list(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    list_users(server, state, |user| [b"user ", &user.name[..], b" ", &user.describe()].concat())
}

fn users(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    list_users(server, state, |user| user.name.clone())
}

fn list_users(server: &Server, state: &mut SessionState, describe: fn(&User) -> Vec<u8>) -> Flow {
    let users = server.users.all();
    let start = state.out.len();
    state.out.array(users.len());
    for line in users.values().map(|user| describe(user)) {
        let needed = state.out.len() - start + 2 * line.len();
        if !state.reserve_reply(needed) {
            return state.retry_reply(start, needed);
        }
        state.out.bulk(&line);
    }
    Flow::Continue
}

fn who_am_i(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    state.out.bulk(&state.principal.user.name);
    Flow::Continue
}

fn log(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let count = match args[2..] {
        [] => 10,
        [word] if word.eq_ignore_ascii_case(b"reset") => {
            server.users.log.reset();
            return state.ok();
        }
        [count] => match integer(count) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => return state.refuse("ERR value is not an integer or out of range"),
        },
        _ => return refuse_arguments(state, args),
    };
    let entries = server.users.log.newest(count);
    let now_ms = server.env.wall().millis();
    state.out.array(entries.len());
    for entry in &entries {
        put_entry(&mut state.out, entry, now_ms);
    }
    Flow::Continue
}

fn put_entry(out: &mut Encoder, entry: &Entry, now_ms: u64) {
    let event = &entry.event;
    out.map(10);
    out.bulk(b"count");
    out.integer(entry.count as i64);
    let texts = [
        (&b"reason"[..], event.reason.name().as_bytes()),
        (b"context", event.context.as_bytes()),
        (b"object", &event.object),
        (b"username", &event.user),
    ];

    for (name, text) in texts {
        out.bulk(name);
        out.bulk(text);
    }

    out.bulk(b"age-seconds");
    out.double(now_ms.saturating_sub(entry.last_ms) as f64 / 1000.0);
    out.bulk(b"client-info");
    out.bulk(event.client.as_bytes());
    let numbers =
        [("entry-id", entry.id), ("timestamp-created", entry.first_ms), ("timestamp-last-updated", entry.last_ms)];
    for (name, number) in numbers {
        out.bulk(name.as_bytes());
        out.integer(number as i64);
    }
}
