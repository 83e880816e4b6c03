//! Commands that concern all keys of a cluster node: `DBSIZE`, `KEYS`, `SCAN`, `RANDOMKEY`, `FLUSHALL`, `FLUSHDB`.
//!
//! Each group of slots that the node leads executes the command separately. The replies are combined:
//!
//! | command | reply |
//! |---|---|
//! | `DBSIZE` | the sum |
//! | `KEYS` | the keys of all groups, one group after another |
//! | `SCAN` | that of the first group with keys after the cursor. A cursor is a position, slot first, so the next group continues from it |
//! | `RANDOMKEY` | that of one group, chosen with a probability in proportion to its keys |
//! | `FLUSHALL`, `FLUSHDB` | `OK`, or the first error |

use crate::Server;
use crate::commands::transaction::LACKS_MEMORY;
use crate::commands::{SessionState, Wait};
use crate::table::request::{Request, Requests};
use aidb_engine::base::hash::scatter;
use aidb_redis::command::Plan;
use aidb_redis::command::number::parse_cursor;
use aidb_redis::resp::Encoder;

/// Executes a request in `groups`, in ascending order, and appends one reply. Returns whether data was written, or
/// what the request has to wait for if it has no reply yet.
pub(super) fn execute(
    server: &Server,
    state: &mut SessionState,
    plan: &mut Plan,
    request: &Request,
    args: &[&[u8]],
    groups: &[usize],
) -> Result<bool, Wait> {
    let requests = Requests { list: std::slice::from_ref(request), args };
    let mut stopped = None;
    let mut wrote = false;
    let mut ask = |state: &mut SessionState, group: usize| {
        let mut out = Encoder::new(state.out.protocol);
        if stopped.is_none() {
            let report = state.run_internal(server, plan, requests, group, &mut out);
            wrote |= report.stored;
            stopped = report.stopped;
        }
        if stopped.is_some() {
            out.error(LACKS_MEMORY);
        }
        out.bytes().to_vec()
    };
    let reply = match request.command.map(|command| command.name) {
        Some("scan") => {
            let slot = parse_cursor(args[request.args.start + 1]).map_or(0, |cursor| cursor >> 32);
            let is_over = |group: &usize| u64::from(server.backend.groups()[*group].slots().end) <= slot;
            // Keep the last group: its reply says that the iteration is complete.
            let passed = groups.iter().take_while(|group| is_over(group)).count().min(groups.len() - 1);
            scan(server, &groups[passed..], &mut |group| ask(state, group))
        }
        Some("randomkey") => {
            let sizes: Vec<u64> = groups.iter().map(|group| server.backend.groups()[*group].size(state.db).0).collect();
            let chance = state.context(server).seed;
            ask(state, groups[weighted_index(&sizes, chance)])
        }
        _ => join(&groups.iter().map(|group| ask(state, *group)).collect::<Vec<_>>()),
    };

    if let Some(stopped) = stopped
        && !wrote
    {
        return Err(stopped.into());
    }
    if reply.starts_with(b"-") {
        state.out.error(reply[1..].trim_ascii_end());
    } else {
        state.out.raw(&reply);
    }
    Ok(wrote)
}

/// Picks an index with probability proportional to its weight.
fn weighted_index(weights: &[u64], chance: u64) -> usize {
    let mut at = scatter(chance) % weights.iter().sum::<u64>().max(1);
    let found = weights.iter().position(|weight| {
        let is_here = at < *weight;
        at = at.saturating_sub(*weight);
        is_here
    });
    found.unwrap_or(0)
}

/// Splits off the first line.
fn line(reply: &[u8]) -> (&[u8], &[u8]) {
    let end = reply.windows(2).position(|pair| pair == b"\r\n").unwrap_or(reply.len());
    (&reply[..end], reply.get(end + 2..).unwrap_or_default())
}

/// Parses the number that follows a line's type byte.
fn number(line: &[u8]) -> u64 {
    line.get(1..).and_then(|text| std::str::from_utf8(text).ok()).and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// Combines replies: returns the first error if there is one, adds numbers, and joins lists.
fn join(replies: &[Vec<u8>]) -> Vec<u8> {
    let begins_with = |reply: &&Vec<u8>, byte: u8| reply.first() == Some(&byte);
    let first = replies.iter().find(|reply| begins_with(reply, b'-')).or(replies.first());
    let Some(first) = first else { return Vec::new() };
    let sum: u64 = replies.iter().map(|reply| number(line(reply).0)).sum();
    match first.first() {
        Some(b':') => format!(":{sum}\r\n").into_bytes(),
        Some(b'*') => {
            let mut all = format!("*{sum}\r\n").into_bytes();
            for reply in replies {
                all.extend_from_slice(line(reply).1);
            }
            all
        }
        _ => first.clone(),
    }
}

/// Scans one group after another from the cursor, until a group returns keys.
fn scan(server: &Server, groups: &[usize], ask: &mut dyn FnMut(usize) -> Vec<u8>) -> Vec<u8> {
    let mut reply = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        reply = ask(*group);
        let Some(next) = groups.get(at + 1) else { break };
        if !reply.starts_with(b"*") {
            break;
        }

        // The reply has two elements: the cursor string and an array of keys.
        let (_, cursor) = line(&reply);
        let (_, cursor) = line(cursor);
        let (cursor, keys) = line(cursor);
        if cursor != b"0" {
            break;
        }

        if !keys.starts_with(b"*0\r\n") {
            let cursor = (u64::from(server.backend.groups()[*next].slots().start) << 32).to_string();
            reply = [format!("*2\r\n${}\r\n{cursor}\r\n", cursor.len()).as_bytes(), keys].concat();
            break;
        }
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_replies_are_merged() {
        let joined = |replies: &[&str]| {
            let replies: Vec<Vec<u8>> = replies.iter().map(|reply| reply.as_bytes().to_vec()).collect();
            String::from_utf8(join(&replies)).unwrap()
        };
        assert_eq!(joined(&[":3\r\n", ":0\r\n", ":39\r\n"]), ":42\r\n");
        assert_eq!(joined(&["*0\r\n", "*1\r\n$1\r\na\r\n", "*1\r\n$2\r\n\r\n\r\n"]), "*2\r\n$1\r\na\r\n$2\r\n\r\n\r\n");
        assert_eq!(joined(&["+OK\r\n", "-ERR a\r\n", "+OK\r\n", "-ERR b\r\n"]), "-ERR a\r\n");
    }

    #[test]
    fn larger_groups_are_sampled_more_often() {
        let drawn: Vec<usize> = (0..1000).map(|chance| weighted_index(&[0, 100, 0, 900], chance)).collect();
        let count = |index: usize| drawn.iter().filter(|drawn| **drawn == index).count();
        assert!((50..150).contains(&count(1)) && count(1) + count(3) == 1000);
        assert_eq!(weighted_index(&[0, 0], 7), 0);
    }
}
