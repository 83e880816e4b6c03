//! [`ClientFilter`]: connection filters for `CLIENT KILL` and `CLIENT LIST`.
//!
//! A connection must match every condition. Most conditions can be negated with a `NOT-` prefix. If an option is
//! repeated, the last one wins.
//!
//! Source: the reference of `CLIENT KILL` in Valkey 9, for the names of the options.

use std::net::SocketAddr;

use super::{Client, ClientInfo};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::Mono;
use aidb_redis::command::number::parse_integer;

const SYNTAX: &str = "ERR syntax error";
/// The client flags that Valkey accepts. This server never sets some of them.
const FLAGS: &[u8] = b"ABEIMNOPRSTUbcdeirtux";

/// The command that uses the filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilterPurpose {
    /// Skips the calling client by default, and rejects ID 0.
    Kill,
    List,
}

/// The context needed to validate filter options.
pub(crate) struct FilterScope<'s> {
    pub(crate) purpose: FilterPurpose,
    pub(crate) databases: usize,
    pub(crate) is_user: &'s dyn Fn(&[u8]) -> bool,
}

#[derive(Clone, Copy)]
enum ClientType {
    Normal,
    Subscriber,
    Replica,
    /// Never matches, because the connection to a master is outbound and is not listed as a client.
    Master,
}

enum Condition<'a> {
    Ids(Vec<u64>),
    Type(ClientType),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibraryName(&'a [u8]),
    LibraryVersion(&'a [u8]),
    Flags(&'a [u8]),
    CanRedirect,
    Database(usize),
    /// Minimum connection age and minimum idle time, in seconds.
    Age(u64),
    Idle(u64),
}

/// A set of conditions, all of which a connection must match.
pub(crate) struct ClientFilter<'a> {
    /// The conditions by option name, each with its required result (false for `NOT-` options).
    conditions: SortedMap<Vec<u8>, (Condition<'a>, bool)>,
    skips_caller: bool,
}

impl<'a> ClientFilter<'a> {
    /// Parses the filter options, or returns the error reply.
    pub(crate) fn parse(scope: &FilterScope<'_>, mut options: &[&'a [u8]]) -> Result<ClientFilter<'a>, Vec<u8>> {
        let mut filter =
            ClientFilter { conditions: SortedMap::new(), skips_caller: scope.purpose == FilterPurpose::Kill };
        while !options.is_empty() {
            let [option, value, rest @ ..] = options else { return Err(SYNTAX.into()) };
            let option = option.to_ascii_lowercase();
            let negated = option.strip_prefix(b"not-");
            options = rest;

            let condition = match negated.unwrap_or(&option) {
                b"skipme" | b"maxage" | b"idle" if negated.is_some() => return Err(SYNTAX.into()),
                b"skipme" => {
                    filter.skips_caller = yes_or_no(value)?;
                    continue;
                }
                b"id" => {
                    // The list ends at the first non-numeric argument.
                    let extra_ids = rest.iter().take_while(|word| parse_integer(word).is_some()).count();
                    options = &rest[extra_ids..];
                    let words = std::iter::once(value).chain(&rest[..extra_ids]);
                    Condition::Ids(words.map(|word| id(scope.purpose, word)).collect::<Result<_, _>>()?)
                }
                name => Condition::parse(scope, name, value)?,
            };
            let expected = negated.is_none();
            filter.conditions.insert(option, (condition, expected));
        }
        Ok(filter)
    }

    /// Returns whether `client` matches. `caller` is the calling client's ID. Killed clients never match.
    pub(crate) fn matches(&self, client: &Client, caller: u64, now: Mono) -> bool {
        if client.is_killed() || self.skips_caller && client.id == caller {
            return false;
        }
        self.conditions.values().all(|(condition, expected)| condition.holds(client, now) == *expected)
    }
}

impl<'a> Condition<'a> {
    /// Parses an option that has one value.
    fn parse(scope: &FilterScope<'_>, name: &[u8], value: &'a [u8]) -> Result<Condition<'a>, Vec<u8>> {
        let quoted = |text: &str| [text.as_bytes(), b" '", value, b"'"].concat();
        Ok(match name {
            b"type" => Condition::Type(match value.to_ascii_lowercase().as_slice() {
                b"normal" => ClientType::Normal,
                b"pubsub" => ClientType::Subscriber,
                b"replica" | b"slave" => ClientType::Replica,
                b"master" | b"primary" => ClientType::Master,
                _ => return Err(quoted("ERR Unknown client type")),
            }),
            b"addr" => Condition::Address(value),
            b"laddr" => Condition::LocalAddress(value),
            b"ip" => Condition::Ip(value),
            b"user" if (scope.is_user)(value) => Condition::User(value),
            b"user" => return Err(quoted("ERR No such user")),
            b"name" => Condition::Name(value),
            b"lib-name" => Condition::LibraryName(value),
            b"lib-ver" => Condition::LibraryVersion(value),
            b"flags" if !value.is_empty() && value.iter().all(|flag| FLAGS.contains(flag)) => Condition::Flags(value),
            b"flags" => return Err(quoted("ERR Unknown flags found in the provided filter:")),
            b"capa" if value == b"r" => Condition::CanRedirect,
            b"capa" => return Err(quoted("ERR Unknown capa found in the provided filter:")),
            b"db" => {
                let db = parse_integer(value).ok_or("ERR DB is not an integer or out of range")?;
                let db = usize::try_from(db).ok().filter(|db| *db < scope.databases);
                Condition::Database(
                    db.ok_or_else(|| format!("ERR DB number should be between 0 and {}", scope.databases - 1))?,
                )
            }
            b"maxage" => Condition::Age(seconds("maxage", value)?),
            b"idle" => Condition::Idle(seconds("idle", value)?),
            _ => return Err(SYNTAX.into()),
        })
    }

    fn holds(&self, client: &Client, now: Mono) -> bool {
        let check_info = |test: &dyn Fn(&ClientInfo) -> bool| client.notes(|notes| test(notes));
        match *self {
            Condition::Ids(ref ids) => ids.contains(&client.id),
            Condition::Type(ClientType::Normal) => check_info(&|notes| !notes.listens() && !notes.is_replica),
            Condition::Type(ClientType::Subscriber) => check_info(&ClientInfo::listens),
            Condition::Type(ClientType::Replica) => check_info(&|notes| notes.is_replica),
            Condition::Type(ClientType::Master) => false,
            Condition::Address(address) => client.peer.as_bytes() == address,
            Condition::LocalAddress(address) => client.local.as_bytes() == address,
            Condition::Ip(ip) => {
                client.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().to_string().as_bytes() == ip)
            }
            Condition::User(user) => check_info(&|notes| notes.user.as_bytes() == user),
            Condition::Name(name) => check_info(&|notes| notes.name.as_bytes() == name),
            Condition::LibraryName(name) => check_info(&|notes| notes.lib_name.as_bytes() == name),
            Condition::LibraryVersion(version) => check_info(&|notes| notes.lib_version.as_bytes() == version),
            Condition::Flags(wanted) => {
                let flags = client.flags(&client.notes(|notes| notes.clone()));
                wanted.iter().all(|flag| flags.as_bytes().contains(flag))
            }
            Condition::CanRedirect => client.can_redirect(),
            Condition::Database(db) => check_info(&|notes| notes.db == db),
            Condition::Age(seconds) => now.since(client.since).as_secs() >= seconds,
            Condition::Idle(seconds) => check_info(&|notes| now.since(notes.active).as_secs() >= seconds),
        }
    }
}

fn yes_or_no(word: &[u8]) -> Result<bool, Vec<u8>> {
    match word.to_ascii_lowercase().as_slice() {
        b"yes" => Ok(true),
        b"no" => Ok(false),
        _ => Err(SYNTAX.into()),
    }
}

fn id(purpose: FilterPurpose, word: &[u8]) -> Result<u64, Vec<u8>> {
    let id = parse_integer(word).and_then(|id| u64::try_from(id).ok());
    Ok(match purpose {
        FilterPurpose::Kill => id.filter(|id| *id > 0).ok_or("ERR client-id should be greater than 0")?,
        FilterPurpose::List => id.ok_or("ERR Invalid client ID")?,
    })
}

fn seconds(option: &str, word: &[u8]) -> Result<u64, Vec<u8>> {
    let seconds = parse_integer(word).ok_or_else(|| format!("ERR {option} is not an integer or out of range"))?;
    let seconds = u64::try_from(seconds).ok().filter(|seconds| *seconds > 0);
    Ok(seconds.ok_or_else(|| format!("ERR {option} should be greater than 0"))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    const SECOND: u64 = 1_000_000_000;

    /// Returns the IDs that match when client 1 applies the filter at t = 10 s.
    fn matching_ids(purpose: FilterPurpose, options: &str) -> Result<Vec<u64>, String> {
        let client =
            |id, peer: &str, since| Client::new(id, peer.into(), "10.0.0.9:6379".into(), Mono(since), Arc::default());
        let clients = [client(1, "10.0.0.1:5", 0), client(2, "10.0.0.1:6", 0), client(3, "[::1]:7", 9 * SECOND)];
        clients[0].notes(|notes| notes.active = Mono(10 * SECOND));
        clients[1].set_can_redirect();
        clients[1].notes(|notes| {
            notes.name = "worker".into();
            notes.lib_name = "redis-py".into();
            notes.lib_version = "5.0".into();
            notes.db = 2;
        });

        clients[2].notes(|notes| {
            notes.user = "ann".into();
            notes.subscriptions[0] = 1;
            notes.no_evict = true;
        });

        let scope = FilterScope { purpose, databases: 16, is_user: &|name| name == b"ann" };
        let options: Vec<&[u8]> = options.split_whitespace().map(str::as_bytes).collect();
        let filter = ClientFilter::parse(&scope, &options).map_err(|text| String::from_utf8(text).unwrap())?;
        Ok(clients
            .iter()
            .filter(|client| filter.matches(client, 1, Mono(10 * SECOND)))
            .map(|client| client.id)
            .collect())
    }

    #[test]
    fn negated_options_match_the_complement() {
        for (option, ids) in [
            ("ID 1 3", &[1, 3][..]),
            ("TYPE pubsub", &[3]),
            ("ADDR 10.0.0.1:6", &[2]),
            ("LADDR 10.0.0.9:6379", &[1, 2, 3]),
            ("IP 10.0.0.1", &[1, 2]),
            ("IP ::1", &[3]),
            ("USER ann", &[3]),
            ("NAME worker", &[2]),
            ("LIB-NAME redis-py", &[2]),
            ("LIB-VER 5.0", &[2]),
            ("FLAGS N", &[1, 2]),
            ("FLAGS eP", &[3]),
            ("FLAGS Px", &[]),
            ("CAPA r", &[2]),
            ("DB 2", &[2]),
        ] {
            let rest: Vec<u64> = (1..=3).filter(|id| !ids.contains(id)).collect();
            assert_eq!(matching_ids(FilterPurpose::List, option).unwrap(), ids, "{option}");
            assert_eq!(matching_ids(FilterPurpose::List, &format!("not-{option}")).unwrap(), rest, "NOT-{option}");
        }
    }

    #[test]
    fn conditions_combine_and_kill_skips_the_caller() {
        assert_eq!(matching_ids(FilterPurpose::List, "ID 1 2 3 MAXAGE 5 IDLE 5").unwrap(), [2]);
        assert_eq!(matching_ids(FilterPurpose::List, "SKIPME yes NOT-DB 2").unwrap(), [3]);
        assert_eq!(matching_ids(FilterPurpose::Kill, "IP 10.0.0.1").unwrap(), [2]);
        assert_eq!(matching_ids(FilterPurpose::Kill, "IP 10.0.0.1 SKIPME no").unwrap(), [1, 2]);
    }

    #[test]
    fn bad_options_are_refused() {
        for (options, error) in [
            ("NAME", "syntax error"),
            ("NOT-IDLE 5", "syntax error"),
            ("COLOUR red", "syntax error"),
            ("ID 4 0", "greater than 0"),
            ("IDLE soon", "not an integer"),
            ("DB 16", "between 0 and 15"),
            ("FLAGS Q", "Unknown flags"),
            ("CAPA x", "Unknown capa"),
            ("NOT-USER bob", "No such user 'bob'"),
        ] {
            let refusal = matching_ids(FilterPurpose::Kill, options).unwrap_err();
            assert!(refusal.contains(error), "{options}: {refusal}");
        }
    }
}
