//! Several connections send scripts at the same moment, as rate limiters and message buses do.
//!
//! **Invariant:** their replies and messages fit one order of all scripts. A race with an error or a lost reply is not judged.
//!
//! **Tripped by** `server_clock_before_locks`, `cluster_messages_by_session` and `cmd_listing_unlocked`. The comparison of the copies finds
//! `cmd_first_expiry_logged`.

use super::client::{Client, Command, Connection, command, deadline};
use super::data::number;
use super::shared::insist;
use super::supervisor::PORT;
use crate::check::redis::reply::Reply;
use crate::profile::steps::StepId;
use std::collections::BTreeSet;

const CONNECTIONS: usize = 4;
/// Numbers a message, and returns that number and the time. The request may leave the key out of its `KEYS`.
const NUMBER: &str = "local number = redis.call('INCR', ARGV[1]) redis.call('PUBLISH', ARGV[1], number) \
    redis.call('SET', ARGV[1] .. 'lease', 1, 'EX', 5000, 'EX', 9000) return {number, redis.call('TIME')}";
/// Takes a seat, and returns how many were taken before.
const SEAT: &str = "local taken = #redis.call('KEYS', ARGV[1]) redis.call('SET', KEYS[1], 1) return taken";

fn eval(script: &str, key: &str, argument: &str) -> Command {
    ["EVAL", script, "1", key, argument].map(str::to_owned).into()
}

fn micros(time: &Reply) -> Option<u64> {
    let [seconds, micros] = time.elements() else { return None };
    Some(u64::from(number(seconds)?) * 1_000_000 + u64::from(number(micros)?))
}

impl Client {
    /// Runs a race at the node that serves its keys. Returns `None` if it cannot be judged to its end.
    pub(super) fn race(&mut self, (step, node): (StepId, u8)) -> Option<()> {
        let key = format!("{{race{step}}}");
        self.ask(node, &[command(format!("DEL {key}"))]).reply()?;
        let (address, until) = ((self.last_node, PORT), deadline(self.patience_ms));
        let mut connections: Vec<_> =
            (0..=CONNECTIONS).map(|_| Connection::open(address, until).ok()).collect::<Option<_>>()?;
        let mut subscriber = connections.pop()?;
        subscriber.write(&[command(format!("SUBSCRIBE {key}"))], until).and_then(|()| subscriber.read(until)).ok()?;
        let mut send = |requests: &dyn Fn(usize) -> Vec<Command>| -> Option<Vec<Vec<Reply>>> {
            connections
                .iter()
                .enumerate()
                .try_for_each(|(at, connection)| connection.write(&requests(at), until))
                .ok()?;
            connections
                .iter_mut()
                .map(|connection| requests(0).iter().map(|_| connection.read(until).ok()).collect())
                .collect()
        };
        let declared = |at: usize| if at.is_multiple_of(2) { key.clone() } else { format!("{key}{at}") };
        self.judge_times(&send(&|at| vec![command("TIME"), eval(NUMBER, &declared(at), &key)])?)?;
        let numbers: Vec<u32> =
            (0..CONNECTIONS).map(|_| number(subscriber.read(until).ok()?.elements().last()?)).collect::<Option<_>>()?;
        self.judge_race("messages-apart", numbers.is_sorted(), format!("the messages of {key} come as {numbers:?}"));
        let replies = send(&|at| vec![eval(SEAT, &format!("{key}seat{at}"), &format!("{key}seat*"))])?;
        let taken: Vec<u32> = replies.iter().flatten().map(number).collect::<Option<_>>()?;
        self.judge_race(
            "script-not-isolated",
            BTreeSet::from_iter(&taken).len() == CONNECTIONS,
            format!("the scripts of {key} count {taken:?} seats"),
        );
        Some(())
    }

    /// Checks that a script sees no earlier time than its client, or than the script before it.
    fn judge_times(&self, replies: &[Vec<Reply>]) -> Option<()> {
        let parse = |replies: &Vec<Reply>| {
            let [place, time] = replies[1].elements() else { return None };
            Some((number(place)?, micros(&replies[0])?, micros(time)?))
        };
        let times: BTreeSet<_> = replies.iter().map(parse).collect::<Option<_>>()?;
        // Operators and faults set a clock back, and so does a node that corrects its own.
        let may_step = self.shared.topology().is_cluster()
            || self.shared.is_rough()
            || self.shared.with(|state| !state.stepped.is_empty());
        let is_right =
            times.iter().is_sorted_by_key(|(.., time)| time) && times.iter().all(|(_, before, time)| before <= time);
        self.judge_race(
            "time-goes-back",
            is_right || may_step,
            format!("number, time of the client and time of each script: {times:?}"),
        );
        Some(())
    }

    fn judge_race(&self, kind: &str, is_right: bool, why: String) {
        // A reload may take the data back while the connections stay.
        insist(&self.env, kind, if is_right || self.shared.may_have_lost() { Ok(()) } else { Err(why) });
    }
}
