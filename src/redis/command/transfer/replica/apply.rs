//! [`StreamApplier`]: parses a master's replication stream and routes each command to its target's [`Follower`].
//!
//! The stream begins at the earliest position of all targets. A target that is ahead skips the commands before its own
//! position.
//!
//! **With several slot groups**, a command is routed by its keys, and a transaction is atomic within each group:
//!
//! | command | goes to |
//! |---|---|
//! | `MSET`, `MSETNX`, `MSETEX`, `DEL`, `UNLINK` | each group, with its own keys |
//! | `FLUSHALL`, `FLUSHDB` | each group |
//! | `PUBLISH`, `FUNCTION` | the caller that has group 0 |
//! | `SPUBLISH` | the caller that has the group of the channel |
//! | other cross-group commands, databases other than 0, `MOVE`, `SWAPDB` | none: replication stops |

use super::{TakeOther, Target};
use crate::command::Plan;
use crate::command::db::{Diverged, FindCommand, Follower};
use crate::command::model::module_settings::ModuleSettings;
use crate::command::model::number::parse_integer;
use crate::command::model::slot::{part_of, slot};
use crate::command::registry::Spec;
use crate::command::transfer::noop_copy::NoopCopyFilter;
use crate::command::types::string;
use crate::resp::{Limits, Parser, ProtocolError};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::{Env, hooks};

/// Maximum commands and bytes per batch. A transaction may exceed them.
const BATCH_COMMANDS_MAX: u64 = 4096;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a command or a single argument.
const COMMAND_BYTES_MAX: usize = 3 << 30;
/// The input buffer is freed after a command of this size, so that the commit can use its memory.
const LARGE_COMMAND_BYTES: usize = 8 << 20;
/// Unparsed bytes are copied for the batch, and again for sub-replicas.
const UNPARSED_COPIES: usize = 3;

const SINGLE_GROUP_HINT: &str = "create the cluster with --cluster-groups 1";

/// Routes a replication stream to a connection's targets, and applies it in batches.
pub struct StreamApplier<'d> {
    parser: Parser,
    commands_max: usize,
    /// Before this offset, each command or transaction is applied in a separate batch.
    unbatched_until: u64,
    noop_copies: NoopCopyFilter,
    router: Router<'d>,
}

/// Passes commands to the followers of their groups.
struct Router<'d> {
    /// Each group's follower, with its replication offset at the time of connecting.
    followers: Vec<Option<(Follower<'d>, u64)>>,
    find: FindCommand,
    /// `None` without a target.
    settings: Option<&'d ModuleSettings>,
    /// The stream offset after the commands consumed so far.
    offset: u64,
    /// The database that the stream has selected. It is tracked only with several groups.
    database: u32,
    /// Whether the commands last taken end with `FUNCTION`. It is tracked only with several groups.
    ends_with_function: bool,
}

/// The result of a batch.
#[derive(Debug, Default)]
pub struct Applied {
    /// The failed command for each diverged target. Such a target applied none of the batch, so the connection must be
    /// closed.
    pub diverged: Vec<Diverged>,
    /// Whether any function library changed.
    pub changes_functions: bool,
}

impl<'d> StreamApplier<'d> {
    /// Creates an applier that starts at the earliest position among `targets`. `groups` is the total number of slot
    /// groups, and `find` looks up command handlers.
    ///
    /// # Errors
    /// Fails on a storage error, or if a target has no position.
    pub fn new(env: &Env, groups: usize, targets: &[Target<'d>], find: FindCommand) -> Result<StreamApplier<'d>> {
        let followers = (0..groups).map(|_| None).collect();
        let settings = targets.first().map(|target| target.databases.module_settings());
        let mut router = Router { followers, find, settings, offset: u64::MAX, database: 0, ends_with_function: false };
        for Target { group, databases, term } in targets {
            let state = databases.stream_state()?;
            let (position, _) = state.ok_or_else(|| Error::invalid_argument("the data was replaced concurrently"))?;
            let follower = Follower::new(env.clone(), databases, *term, position.database, find);
            router.followers[*group] = Some((follower, position.offset));
            if position.offset < router.offset {
                router.offset = position.offset;
                router.database = position.database;
            }
        }

        let parser = Parser::new(Limits { bulk_bytes_max: COMMAND_BYTES_MAX as i64, ..Limits::default() });
        let commands_max = hooks::limit("repl_batch_commands", BATCH_COMMANDS_MAX) as usize;
        Ok(StreamApplier { parser, commands_max, unbatched_until: 0, noop_copies: NoopCopyFilter::default(), router })
    }

    /// Returns the stream offset after the commands consumed so far.
    pub fn offset(&self) -> u64 {
        self.router.offset
    }

    /// Applies each command or transaction before `offset` separately, which needs less memory.
    pub fn stop_batching_until(&mut self, offset: u64) {
        self.unbatched_until = offset;
    }

    /// Returns whether the queued commands and `unparsed_bytes` more are too large for this replica's memory.
    pub fn lacks_memory(&self, unparsed_bytes: usize) -> bool {
        self.router.followers.iter().flatten().any(|(follower, _)| {
            follower.spare_bytes() <= UNPARSED_COPIES * unparsed_bytes && !follower.can_await_memory(unparsed_bytes)
        })
    }

    /// Charges the queued commands and `unparsed_bytes` more to the memory pool, so that the caches can shrink before a
    /// large command or transaction is complete.
    pub fn charge_memory(&self, mut unparsed_bytes: usize) {
        for (follower, _) in self.router.followers.iter().flatten() {
            follower.charge_memory(UNPARSED_COPIES * std::mem::take(&mut unparsed_bytes));
        }
    }

    /// Returns whether every target's term has ended.
    pub fn is_over(&self) -> bool {
        self.router.followers.iter().all(Option::is_none)
    }

    /// Consumes up to one batch of complete commands from `buffer`, passing non-data commands to `other`. Returns false
    /// if more bytes are needed.
    ///
    /// # Errors
    /// A command is malformed or cannot be applied. The message names the command and the remedy.
    pub fn take(&mut self, buffer: &mut Vec<u8>, other: &mut TakeOther<'_>) -> Result<bool, String> {
        let router = &mut self.router;
        let parser = &mut self.parser;
        let offset = router.offset;
        router.ends_with_function = false;
        // Stop at the position of the next target that is ahead, so that it gets all commands of a call or none.
        let ahead = router.followers.iter().flatten().filter(|(_, from)| *from > offset).map(|(_, from)| from - offset);
        let stop = ahead.min().and_then(|bytes| usize::try_from(bytes).ok()).filter(|bytes| *bytes <= buffer.len());
        let end = stop.unwrap_or(buffer.len());
        // After a library change within a transaction, the batch ends with that transaction.
        let changes_functions = router.active_followers().any(|follower| follower.changes_functions());
        let commands_max = if changes_functions || offset < self.unbatched_until { 1 } else { self.commands_max };
        let commands_max =
            router.active_followers().map(|follower| follower.commands_max()).fold(commands_max, usize::min);
        let parsed = parse_batch(parser, &mut buffer[..end], commands_max);
        parsed.map_err(|(_, error)| format!("after offset {offset}: {error}"))?;
        let mut args = Vec::new();
        for number in 0..parser.len() {
            args.clear();
            args.extend(parser.request(number, buffer).iter());
            if self.noop_copies.skips(&args) {
                continue;
            }
            let taken = router.take(&args, other);
            taken.map_err(|reason| format!("a command after offset {offset} cannot be applied: {reason}"))?;
        }

        let consumed = parser.consume();
        for follower in router.active_followers() {
            follower.relay(&buffer[..consumed]);
        }

        buffer.drain(..consumed);
        if consumed > LARGE_COMMAND_BYTES {
            buffer.shrink_to_fit();
        }
        router.offset += consumed as u64;
        match consumed {
            0 if stop.is_some() => {
                Err(format!("the data's replication offset {} is not at a command boundary", offset + end as u64))
            }
            0 if end > COMMAND_BYTES_MAX => {
                Err(format!("the command after offset {offset} is longer than {COMMAND_BYTES_MAX} bytes"))
            }
            _ => Ok(consumed > 0),
        }
    }

    /// Returns whether there are several groups and the last [`take`](Self::take) has stopped after a `FUNCTION`
    /// command, which only the caller that has group 0 is given.
    pub fn is_after_shared_function(&self) -> bool {
        self.router.ends_with_function
    }

    /// Returns whether a batch may end here: the stream is not within a transaction.
    pub fn may_commit(&self) -> bool {
        self.router.followers.iter().flatten().all(|(follower, _)| follower.may_commit())
    }

    /// Commits one batch per target, including the new position. Calls `notify` with the group and the changes while
    /// the batch holds its locks. Targets whose term has ended are dropped.
    ///
    /// # Errors
    /// Fails on a storage error. Each target has applied either all of its batch or none of it.
    pub fn commit(&mut self, notify: &mut dyn FnMut(usize, &Plan)) -> Result<Applied> {
        let Router { followers, offset, database, .. } = &mut self.router;
        let has_several_groups = followers.len() > 1;
        let mut applied = Applied::default();
        for (group, target) in followers.iter_mut().enumerate() {
            let Some((follower, _)) = target.as_mut().filter(|(_, from)| from < offset) else { continue };
            if has_several_groups {
                follower.select(*database);
            }
            applied.changes_functions |= follower.changes_functions();
            match follower.commit(*offset, &mut |plan| notify(group, plan)) {
                Ok(Some(diverged)) => applied.diverged.extend(diverged),
                Err(error) if *error.kind() != ErrorKind::NotLeader => return Err(error),
                _ => *target = None,
            }
        }
        Ok(applied)
    }
}

/// Parses up to `commands_max` commands, and stops after a `FUNCTION` command. A batch applies and logs its library
/// changes last, so a later write in the same batch would overtake them.
fn parse_batch(parser: &mut Parser, buffer: &mut [u8], commands_max: usize) -> Result<(), (usize, ProtocolError)> {
    for number in 0..commands_max {
        if parser.parse(buffer, number + 1, BATCH_BYTES_MAX)? == number
            || parser.request(number, buffer).get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"function"))
        {
            break;
        }
    }
    Ok(())
}

impl<'d> Router<'d> {
    /// Lists the followers whose positions the stream has reached.
    fn active_followers(&mut self) -> impl Iterator<Item = &mut Follower<'d>> {
        let offset = self.offset;
        self.followers.iter_mut().flatten().filter(move |(_, from)| *from <= offset).map(|(follower, _)| follower)
    }

    /// Returns the follower of a group, if the stream has reached its position.
    fn follower(&mut self, group: usize) -> Option<&mut Follower<'d>> {
        let (follower, from) = self.followers[group].as_mut()?;
        (*from <= self.offset).then_some(follower)
    }

    fn group_of(&self, key: &[u8]) -> usize {
        part_of(slot(key), self.followers.len())
    }

    fn take(&mut self, args: &[&[u8]], other: &mut TakeOther<'_>) -> Result<(), String> {
        if self.followers.len() == 1 {
            let is_taken = self.follower(0).map_or(Ok(true), |follower| follower.take(args))?;
            return if is_taken { Ok(()) } else { self.take_unknown(args, other) };
        }

        let is = |name: &str| args[0].eq_ignore_ascii_case(name.as_bytes());
        if is("multi") || is("exec") {
            for follower in self.active_followers() {
                follower.take(args)?;
            }
        } else if is("select") {
            let number = args.get(1).and_then(|number| u32::try_from(parse_integer(number)?).ok());
            self.database = number.ok_or("malformed command 'select'")?;
        } else if is("publish") || is("spublish") || is("function") {
            self.ends_with_function = is("function");
            let group = match args.get(1) {
                Some(channel) if is("spublish") => self.group_of(channel),
                _ => 0,
            };
            return if self.follower(group).is_some() { other(args) } else { Ok(()) };
        } else {
            return match (self.find)(args) {
                Some((_, spec)) => self.route_by_keys(spec, args),
                None => self.take_unknown(args, other),
            };
        }
        Ok(())
    }

    /// Skips an unrecognized or non-data command, or passes it to `other`.
    fn take_unknown(&self, args: &[&[u8]], other: &mut TakeOther<'_>) -> Result<(), String> {
        match self.settings {
            Some(settings) if settings.skips(args)? => Ok(()),
            _ => other(args),
        }
    }

    /// Routes a data command to the groups that own its keys.
    fn route_by_keys(&mut self, spec: &Spec, args: &[&[u8]]) -> Result<(), String> {
        let name = spec.name;
        let mut groups = Vec::new();
        spec.key_positions(args, &mut |at| groups.push(self.group_of(args[at])));
        groups.sort_unstable();
        groups.dedup();
        match (name, self.database, &groups[..]) {
            ("flushall", ..) | ("flushdb", 0, _) => {
                for to in 0..self.followers.len() {
                    self.route(to, args)?;
                }
                Ok(())
            }
            ("flushdb", ..) => Ok(()),
            (_, 1.., _) | ("move" | "swapdb", ..) => Err(format!(
                "'{name}' uses a database other than 0, which this cluster does not support; {SINGLE_GROUP_HINT}"
            )),
            (_, _, [group]) => self.route(*group, args),
            ("mset" | "msetnx", ..) => {
                for to in &groups {
                    self.route_own_keys(*to, b"MSET", &args[1..], 2)?;
                }
                Ok(())
            }
            ("msetex", _, [_, ..]) => {
                for to in &groups {
                    self.route_msetex(*to, args)?;
                }
                Ok(())
            }
            ("del" | "unlink", ..) => {
                for to in &groups {
                    self.route_own_keys(*to, args[0], &args[1..], 1)?;
                }
                Ok(())
            }
            (_, _, []) => Err(format!("'{name}' names no key, so it cannot be routed to a slot; {SINGLE_GROUP_HINT}")),
            _ if groups.iter().all(|group| self.follower(*group).is_none()) => Ok(()),
            _ => Err(format!("'{name}' has keys in several slots; give them one hash tag, or {SINGLE_GROUP_HINT}")),
        }
    }

    fn route(&mut self, group: usize, args: &[&[u8]]) -> Result<(), String> {
        let Some(follower) = self.follower(group) else { return Ok(()) };
        follower.select(0);
        follower.take(args).map(drop)
    }

    /// Routes command `name` to a group with only that group's keys. Each key starts a run of `step` arguments.
    fn route_own_keys(&mut self, group: usize, name: &[u8], items: &[&[u8]], step: usize) -> Result<(), String> {
        let group_items = items.chunks(step).filter(|item| self.group_of(item[0]) == group).flatten().copied();
        let args: Vec<&[u8]> = std::iter::once(name).chain(group_items).collect();
        self.route(group, &args)
    }

    /// Routes `MSETEX` with only the group's keys. Drops `NX` and `XX`, which the master already checked against all
    /// keys.
    fn route_msetex(&mut self, group: usize, args: &[&[u8]]) -> Result<(), String> {
        let (pairs, options) = string::counted_pairs(args).map_err(|failure| failure.text().into_owned())?;
        let group_items: Vec<_> = pairs.iter().filter(|[key, _]| self.group_of(key) == group).copied().collect();
        let is_condition = |word: &[u8]| word.eq_ignore_ascii_case(b"nx") || word.eq_ignore_ascii_case(b"xx");
        let count = group_items.len().to_string();
        let mut request = [&[args[0], count.as_bytes()], group_items.as_flattened()].concat();
        request.extend(options.iter().filter(|word| !is_condition(word)));
        self.route(group, &request)
    }
}
