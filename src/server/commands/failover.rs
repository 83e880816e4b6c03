//! Argument parsing for `FAILOVER`, which is implemented in `replication`.

use std::time::Duration;

use super::{Command, Flow, SYNTAX, SessionState, integer};
use crate::Server;
use crate::replication::failover::FailoverPlan;
use aidb_redis::command::registry::{ADMIN, Keys, NOSCRIPT, SERVER, STALE};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("failover", failover, "[TO host port:integer [FORCE]] [ABORT] [TIMEOUT milliseconds:integer]", Keys::NONE,
        ADMIN | NOSCRIPT | STALE)
        .docs(SERVER, "6.2.0", "O(1)", "Promotes a replica to master and makes this server its replica."),
];

fn failover(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.cluster.is_some() {
        return state.refuse("ERR FAILOVER not allowed in cluster mode.");
    }
    if let [_, word] = args
        && word.eq_ignore_ascii_case(b"abort")
    {
        return match server.replication.abort_failover("it was aborted") {
            true => state.ok(),
            false => state.refuse("ERR No failover in progress."),
        };
    }

    match parse(server, &args[1..]).and_then(|plan| server.replication.begin_failover(plan)) {
        Ok(()) => state.ok(),
        Err(text) => state.refuse(text),
    }
}

fn parse(server: &Server, mut words: &[&[u8]]) -> Result<FailoverPlan, &'static str> {
    let mut plan = FailoverPlan::default();
    while let [word, rest @ ..] = words {
        words = match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"timeout", [millis, rest @ ..]) if plan.until.is_none() => {
                let millis = integer(millis).ok_or("ERR value is not an integer or out of range")?;
                let millis = u64::try_from(millis).ok().filter(|millis| *millis > 0);
                let millis = millis.ok_or("ERR FAILOVER timeout must be greater than 0")?;
                plan.until = Some(server.env.now().after(Duration::from_millis(millis)));
                rest
            }
            (b"to", [host, port, rest @ ..]) if plan.target.is_none() => {
                let port = integer(port).and_then(|port| u16::try_from(port).ok());
                let port = port.ok_or("ERR value is not an integer or out of range")?;
                plan.target = Some((String::from_utf8_lossy(host).into_owned(), port));
                rest
            }
            (b"force", rest) if !plan.forces => {
                plan.forces = true;
                rest
            }
            _ => return Err(SYNTAX),
        };
    }
    Ok(plan)
}
