//! Checks that every data command can succeed once the faults have stopped.
//!
//! The reference runs the production handlers, so it agrees with a handler that rejects valid requests. This check
//! instead generates requests from a command's syntax until one succeeds. They do not depend on the seed and use fresh
//! keys, so a command that passes once passes in every run.
//!
//! **Tripped by** `cmd_zadd_rejected`.

use super::case::MASTER;
use super::client::{Client, Outcome};
use super::conversation::expand;
use super::request_generator::RequestGenerator;
use super::shared::world;
use crate::check::server::errors::code;
use crate::check::server::is_permanent_rejection;
use crate::program::specs;
use aidb_redis::command::registry::{Spec, WHOLE, WRITE};
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::{Simulated, roll};

/// The commands are divided into this many shares, and each run checks one.
const SHARES: u64 = 16;
const REQUESTS_MAX: u32 = 200;
/// The placeholder for the key prefix, which is different for each request.
const TAG: &str = "{fresh}";

/// Commands for which no generated request is valid, and why.
const EXCLUDED: [(&str, &str); 3] = [
    ("bf.loadchunk", "it needs the output of BF.SCANDUMP"),
    ("xcfgset", "only a master may send it"),
    ("xidmprecord", "only a master may send it"),
];

/// Returns requests that create a value for the commands in `group`. `KEY` stands for its key.
fn fixture(group: &str) -> &'static [&'static str] {
    match group {
        "list" | "generic" => &["rpush KEY 1 2 3"],
        "hash" => &["hset KEY m0 1 m1 2"],
        "set" => &["sadd KEY m0 m1"],
        "sorted-set" | "geo" => &["geoadd KEY 13 38 m0 15 37 m1"],
        "stream" => &["xadd KEY 0-1 f 1", "xgroup create KEY g 0"],
        "json" => &[r#"json.set KEY $ {"a":[1]}"#],
        "bf" => &["bf.add KEY m0"],
        _ => &[],
    }
}

impl Client {
    /// Checks this run's share of the commands.
    pub(super) fn check_commands(&mut self) {
        let is_sharded = self.shared.with(|state| state.model.groups) > 1;
        let mut generator = RequestGenerator::minimal(if is_sharded { 1 } else { 2 });
        generator.tag = TAG;

        let share = roll(world().seed(), "commands", 0) % SHARES;
        for spec in specs().values().skip(share as usize).step_by(SHARES as usize) {
            // Flushes and swaps would remove the data that later checks need.
            let is_excluded = spec.has(WHOLE | WRITE) || EXCLUDED.iter().any(|(name, _)| *name == spec.name);
            if generator.is_eligible(spec) && !is_excluded {
                self.check_command(spec, &mut generator);
            }
        }
    }

    fn check_command(&mut self, spec: &Spec, generator: &mut RequestGenerator) {
        generator.random = Salted::new(0);
        let mut last_error = String::new();
        for attempt in 0..REQUESTS_MAX {
            let request = generator.generate_request(spec).replace(TAG, &format!("{{{}.{attempt}}}", spec.name));
            let mut requests = Vec::new();
            // Some commands need an existing key, and others a missing one.
            if attempt.is_multiple_of(2)
                && let Some(key) = generator.key_in(&request)
            {
                requests.extend(fixture(spec.group.name).iter().map(|line| line.replace("KEY", &key)));
            }
            requests.push(request);

            match requests.iter().find_map(|request| self.error_of(request)) {
                Some(text) if !is_permanent_rejection(&text) => last_error = text,
                error => {
                    count("every command succeeds after the last fault", error.is_none());
                    return;
                }
            }
        }
        self.env.violation("no-progress", format!("a command never succeeds; {}: {last_error}", spec.name));
    }

    /// Sends a request until it gets a result that retrying would not change, and returns its error, if any.
    pub(super) fn error_of(&mut self, request: &str) -> Option<String> {
        self.retry_until_ok(|client| match client.route_one(client.shared.pick(MASTER), expand(request)) {
            Outcome::Done(reply) => Ok(reply.error().map(str::to_owned)),
            Outcome::Refused(text) if is_permanent_rejection(&text) => Ok(Some(text)),
            Outcome::Failed(text) if code(&text) != "MISCONF" => Ok(Some(text)),
            outcome => Err(format!("a command is still rejected; {request:.60}: {outcome:?}")),
        })
    }
}
