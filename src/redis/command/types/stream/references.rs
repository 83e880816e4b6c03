//! Entry deletion that takes consumer group references into account: `XDELEX`, `XACKDEL` and the equivalent trim
//! options.
//!
//! A group references the entries that are pending in it or that it has not read yet. The effect is logged as `XDEL`,
//! plus an `XACK` per group.

use super::group::{Group, walk_groups};
use super::handle::Stream;
use super::id::Id;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::at_least;
use crate::command::model::propagation::words;
use crate::command::registry::{FAST, Keys, STREAM, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use aidb_env::planted;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("xackdel", |ctx, args, out| remove(ctx, args[1], Some(args[2]), &args[3..], out),
        "key group [KEEPREF|DELREF|ACKED] (IDS numids:integer (id)+)", Keys::FIRST, WRITE | FAST)
        .docs(STREAM, "8.2.0", "O(IDs * groups)",
            "Acknowledges entries for a group and deletes them.").key_flags(&["RW update delete"]),
    Command::new("xdelex", |ctx, args, out| remove(ctx, args[1], None, &args[2..], out),
        "key [KEEPREF|DELREF|ACKED] (IDS numids:integer (id)+)", Keys::FIRST, WRITE | FAST)
        .docs(STREAM, "8.2.0", "O(IDs * groups)",
            "Deletes stream entries by ID, with a policy for pending ones.").key_flags(&["RW delete"]),
];

// Per-id reply codes, as in Redis.
const NOT_FOUND: i64 = -1;
const REMOVED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// How to handle consumer group references to a removed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum References {
    /// `KEEPREF`: the entry stays pending.
    Keep,
    /// `DELREF`: the entry is also removed from every pending list.
    Delete,
    /// `ACKED`: the entry is removed only if no group refers to it.
    Respect,
}

impl References {
    pub(super) fn parse(word: &[u8]) -> Option<References> {
        let names = [("keepref", References::Keep), ("delref", References::Delete), ("acked", References::Respect)];
        names.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).map(|(_, found)| found)
    }
}

/// A stream's open consumer groups, each with a dirty flag.
pub(super) struct Groups<'n>(Vec<(Group<'n>, bool)>);

impl<'n> Groups<'n> {
    /// Lists the names of all groups.
    ///
    /// # Errors
    /// Any storage error. The same holds for the methods below.
    pub(super) fn names(ctx: &Ctx<'_>, stream: &Stream<'_>) -> Result<Vec<Vec<u8>>, Failure> {
        let mut names = Vec::new();
        walk_groups(ctx, stream, &mut |group| {
            names.push(group.name.to_vec());
            Ok(())
        })?;
        Ok(names)
    }

    /// Opens the named groups, skipping any that do not exist.
    pub(super) fn open(ctx: &Ctx<'_>, stream: &Stream<'_>, names: &'n [Vec<u8>]) -> Result<Groups<'n>, Failure> {
        let mut groups = Vec::new();
        for name in names {
            groups.extend(Group::open(ctx, stream, name)?.map(|group| (group, false)));
        }
        Ok(Groups(groups))
    }

    /// Returns whether any group has not read entry `id` yet.
    pub(super) fn have_unread(&self, id: Id) -> bool {
        self.0.iter().any(|(group, _)| group.head.last < id)
    }

    /// Returns whether entry `id` is pending in any group.
    pub(super) fn have_pending(&self, ctx: &Ctx<'_>, id: Id) -> Result<bool, Failure> {
        for (group, _) in &self.0 {
            if group.pending(ctx, id)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Acknowledges entry `id` in the group `only`, or in every group if that is `None`. Returns whether it was
    /// pending.
    pub(super) fn acknowledge(&mut self, ctx: &mut Ctx<'_>, only: Option<&[u8]>, id: Id) -> Result<bool, Failure> {
        let mut was_pending = false;
        for (group, is_dirty) in self.0.iter_mut().filter(|(group, _)| only.is_none_or(|only| only == group.name)) {
            if let Some(pending) = group.pending(ctx, id)? {
                group.release(ctx, id, &pending)?;
                *is_dirty = true;
                was_pending = true;
            }
        }
        Ok(was_pending)
    }

    /// Logs the acknowledgments so far, which takes less memory than remembering them.
    pub(super) fn log(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) {
        for (group, _) in self.0.iter_mut().filter(|(_, is_dirty)| *is_dirty) {
            group.log(ctx, key);
        }
    }

    /// Saves and logs every modified group.
    pub(super) fn store(mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        self.log(ctx, key);
        for (group, _) in self.0.into_iter().filter(|(_, is_dirty)| *is_dirty) {
            group.store(ctx)?;
        }
        Ok(())
    }
}

/// Logs an `XDEL` for `ids` in place of the running command. Does nothing if `ids` is empty.
pub(super) fn log_removed(ctx: &mut Ctx<'_>, key: &[u8], ids: &[Id]) {
    if ctx.is_logged() && !ids.is_empty() {
        let ids: Vec<String> = ids.iter().map(Id::to_string).collect();
        ctx.propagate_as(&words(b"XDEL", key, ids.iter().map(String::as_bytes)));
    }
}

/// Parses the reference policy and `IDS numids id ..`, in either order.
fn parse<'r, 'a>(mut rest: Arguments<'r, 'a>) -> Result<(References, &'r [&'a [u8]]), Failure> {
    const COUNT_MISMATCH: Failure = Failure::Text("ERR The `numids` parameter must match the number of arguments");
    let mut references = None;
    let mut ids = None;
    while let Some(word) = rest.word() {
        if word.eq_ignore_ascii_case(b"ids") {
            let count = at_least(rest.value()?, 1, "ERR Number of IDs must be a positive integer")?;
            ids = Some(rest.take(count).ok_or(COUNT_MISMATCH)?);
        } else if references.is_none() {
            references = Some(References::parse(word).ok_or(Failure::SYNTAX)?);
        } else {
            return Err(Failure::SYNTAX);
        }
    }
    Ok((references.unwrap_or(References::Keep), ids.ok_or(Failure::Text("ERR IDS option is required"))?))
}

/// Implements `XDELEX`, or `XACKDEL` if `group` is given. The latter only removes entries that are pending in that
/// group.
fn remove(ctx: &mut Ctx<'_>, key: &[u8], group: Option<&[u8]>, options: &[&[u8]], out: &mut Encoder) -> Outcome {
    let stream = Stream::open(ctx, key)?;
    let (references, ids) = parse(Arguments(options))?;
    ctx.propagate_nothing();
    out.array(ids.len());
    let mut stream = match (stream, group) {
        (Some(stream), None) => stream,
        (Some(stream), Some(name)) if Group::open(ctx, &stream, name)?.is_some() => stream,
        _ => {
            for _ in ids {
                out.integer(NOT_FOUND);
            }
            return Ok(());
        }
    };

    let names = match references {
        References::Keep => group.map(<[u8]>::to_vec).into_iter().collect(),
        _ => Groups::names(ctx, &stream)?,
    };
    let mut groups = Groups::open(ctx, &stream, &names)?;
    let mut removed = Vec::new();

    for id in Id::parse_all(ids)? {
        if group.is_some() && !groups.acknowledge(ctx, group, id)? {
            out.integer(NOT_FOUND);
            continue;
        }

        // `XACKDEL` counts the entries that it acknowledges, and `XDELEX` those that it deletes.
        ctx.count_changes(u64::from(group.is_some()));

        let is_unread = groups.have_unread(id);
        planted!("cmd_xdelex_ignores_unread" => let is_unread = false);
        match references {
            References::Respect if is_unread || groups.have_pending(ctx, id)? => {
                out.integer(STILL_REFERENCED);
                continue;
            }
            References::Delete => {
                groups.acknowledge(ctx, None, id)?;
            }
            _ => {}
        }

        let existed = stream.delete(ctx, &[id])? > 0;
        if existed {
            removed.push(id);
            ctx.count_changes(u64::from(group.is_none()));
        }
        out.integer(if existed || group.is_some() { REMOVED } else { NOT_FOUND });
    }

    groups.store(ctx, key)?;
    if removed.is_empty() {
        return Ok(());
    }

    log_removed(ctx, key, &removed);
    ctx.notify(key, Class::Stream, "xdel");
    stream.store(ctx)
}
