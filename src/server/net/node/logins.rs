//! Finds the users that a resumable connection may be logged in as, when some of its requests have an unknown outcome.

use crate::table::Registered;
use crate::table::names::CommandNames;
use aidb_redis::command::registry::tags::LOGIN;
use aidb_redis::resp::{Limits, Parser};

/// Maximum number of requests that are parsed at once, which bounds the parser's memory.
const REQUESTS_MAX: usize = 1024;

/// Returns whether a request that `MULTI` has `queued`, or one in `input`, tries to log in as `user`.
pub(super) fn requests_login(names: &CommandNames, queued: &[Vec<Vec<u8>>], input: &[u8], user: &[u8]) -> bool {
    let is_login = |command: Option<&Registered>| command.is_some_and(|command| command.has_tag(LOGIN));
    // Queued commands are saved under their original names.
    if queued.iter().any(|args| is_login(names.table.get(&args[0])) && args.iter().any(|arg| arg == user)) {
        return true;
    }

    // The parser unquotes inline commands in place.
    let mut input = input.to_vec();
    let mut rest = &mut input[..];
    let mut parser = Parser::new(Limits::default());
    loop {
        // The leader may have had higher limits.
        let Ok(count) = parser.parse(rest, REQUESTS_MAX, usize::MAX) else { return true };
        for args in (0..count).map(|index| parser.request(index, rest)) {
            if is_login(args.get(0).and_then(|name| names.find(&mut [name]))) && args.iter().any(|arg| arg == user) {
                return true;
            }
        }
        if count < REQUESTS_MAX {
            return false;
        }
        rest = &mut rest[parser.consume()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;
    use crate::config::Config;

    #[test]
    fn only_a_login_command_with_the_name_counts() {
        let names = CommandNames::new(&COMMANDS, &Config::default().sources.renamed).unwrap();
        for earlier in [0, 1, 3000] {
            let jobs = "LPUSH report '{\"auth\":1}'\r\n".repeat(earlier);
            let finds = |last: &str| requests_login(&names, &[], format!("{jobs}{last}").as_bytes(), b"report");
            assert!(!finds("AUTH other secret\r\n*2\r\n$3\r\nGET"));
            assert!(finds("auth \"r\\x65port\" secret\r\n") && finds("HELLO 3 AUTH report secret\r\n"));
        }
        let finds = |command: &str| requests_login(&names, &[vec![command.into(), "report".into()]], &[], b"report");
        assert!(finds("AUTH") && !finds("GET"));
    }
}
