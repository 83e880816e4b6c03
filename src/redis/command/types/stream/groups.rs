//! XGROUP: creates, changes and removes consumer groups and their consumers.

use super::group::Group;
use super::handle::Stream;
use super::id::Id;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, Keys, LOADING, STALE, STREAM, WRITE, help};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("xgroup", XGROUP)
        .docs(STREAM, "5.0.0", "", "Manages the consumer groups of a stream."),
];

#[rustfmt::skip]
const XGROUP: &[Command] = &[
    Command::new("xgroup|create", create, "key groupname id|$ [MKSTREAM] [ENTRIESREAD entries-read:integer]", Keys::SECOND, WRITE | DENYOOM)
        .docs(STREAM, "5.0.0", "O(1)",
            "Adds a consumer group that starts reading after an ID.").key_flags(&["RW insert"]),
    Command::new("xgroup|createconsumer", create_consumer, "key groupname consumername", Keys::SECOND, WRITE | DENYOOM)
        .docs(STREAM, "6.2.0", "O(1)", "Adds a consumer to a group.").key_flags(&["RW insert"]),
    Command::new("xgroup|delconsumer", del_consumer, "key groupname consumername", Keys::SECOND, WRITE)
        .docs(STREAM, "5.0.0", "O(its pending entries)",
            "Removes a consumer and its pending entries from a group.").key_flags(&["RW delete"]),
    Command::new("xgroup|destroy", destroy, "key groupname", Keys::SECOND, WRITE)
        .docs(STREAM, "5.0.0", "O(1)", "Deletes a consumer group.").key_flags(&["RW delete"]),
    Command::new("xgroup|help", help_xgroup, "", Keys::NONE, LOADING | STALE)
        .docs(STREAM, "5.0.0", "O(1)", "Lists the subcommands."),
    Command::new("xgroup|setid", set_id, "key groupname id|$ [ENTRIESREAD entries-read:integer]", Keys::SECOND, WRITE)
        .docs(STREAM, "5.0.0", "O(1)", "Sets the ID after which a group continues reading.").key_flags(&["RW update"]),
];

fn help_xgroup(_: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    help(out, XGROUP);
    Ok(())
}

/// Returns the error for invalid subcommand arguments.
pub(super) fn malformed(args: &[&[u8]]) -> Failure {
    let container = String::from_utf8_lossy(args[0]).to_uppercase();
    let name = String::from_utf8_lossy(args[1]);
    let name: String = name.chars().take(128).collect();
    Failure::Message(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."))
}

/// Returns the error for a missing group.
pub(super) fn no_group(key: &[u8], name: &[u8]) -> Failure {
    let key = String::from_utf8_lossy(key);
    let name = String::from_utf8_lossy(name);
    Failure::Message(format!("NOGROUP No such consumer group '{name}' for key name '{key}'"))
}

/// Opens the stream and group given in a subcommand's arguments.
fn open<'k>(ctx: &mut Ctx<'_>, args: &[&'k [u8]]) -> Result<(Stream<'k>, Group<'k>), Failure> {
    let stream = Stream::open(ctx, args[2])?.ok_or(data_errors::XGROUP_NO_KEY)?;
    let group = Group::open(ctx, &stream, args[3])?.ok_or_else(|| no_group(args[2], args[3]))?;
    Ok((stream, group))
}

/// Options of `CREATE` and `SETID`.
#[derive(Default)]
struct Options {
    create_stream: bool,
    read: Option<u64>,
}

impl Options {
    fn parse(args: &[&[u8]], creates: bool) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut rest = Arguments(&args[5..]);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"mkstream" if creates => options.create_stream = true,
                b"entriesread" => match integer(rest.word().ok_or_else(|| malformed(args))?)? {
                    ..-1 => return Err(Failure::Text("ERR value for ENTRIESREAD must be positive or -1")),
                    read => options.read = u64::try_from(read).ok(),
                },
                _ => return Err(malformed(args)),
            }
        }
        Ok(options)
    }
}

fn create(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let options = Options::parse(args, true)?;
    let stream = Stream::open(ctx, args[2])?;
    if stream.is_none() && !options.create_stream {
        return Err(data_errors::XGROUP_NO_KEY);
    }

    let last = match (args[4], &stream) {
        (b"$", stream) => stream.as_ref().map_or(Id::MIN, |stream| stream.head.last),
        (id, _) => Id::parse(id, 0)?,
    };
    let mut stream = match stream {
        Some(stream) => stream,
        None => {
            ctx.modified(args[2]);
            Stream::new(ctx, args[2])?
        }
    };
    if Group::open(ctx, &stream, args[3])?.is_some() {
        return Err(Failure::Text("BUSYGROUP Consumer Group name already exists"));
    }

    Group::new(&mut stream, args[3], last, options.read).store(ctx)?;
    stream.store(ctx)?;
    ctx.announce(args[2], Class::Stream, "xgroup-create");
    out.ok();
    Ok(())
}

fn set_id(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let options = Options::parse(args, false)?;
    let (stream, mut group) = open(ctx, args)?;
    group.head.last = match args[4] {
        b"$" => stream.head.last,
        id => Id::parse_any(id, 0)?,
    };
    group.head.read = options.read;
    group.store(ctx)?;
    ctx.announce(args[2], Class::Stream, "xgroup-setid");
    out.ok();
    Ok(())
}

fn destroy(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut stream = Stream::open(ctx, args[2])?.ok_or(data_errors::XGROUP_NO_KEY)?;
    let group = Group::open(ctx, &stream, args[3])?;
    out.integer(i64::from(group.is_some()));
    if let Some(group) = group {
        group.destroy(ctx, &mut stream);
        stream.store(ctx)?;
        ctx.announce(args[2], Class::Stream, "xgroup-destroy");
    }
    Ok(())
}

fn create_consumer(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (_, mut group) = open(ctx, args)?;
    let creates = group.consumer(ctx, args[4])?.is_none();
    if creates {
        group.add_consumer(args[4], ctx.now_ms);
        group.store(ctx)?;
        ctx.announce(args[2], Class::Stream, "xgroup-createconsumer");
    }
    out.integer(i64::from(creates));
    Ok(())
}

fn del_consumer(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (mut stream, mut group) = open(ctx, args)?;
    let pending = group.remove_consumer(ctx, &mut stream, args[4])?;
    if pending.is_some() {
        group.store(ctx)?;
        ctx.announce(args[2], Class::Stream, "xgroup-delconsumer");
    }
    out.integer(pending.unwrap_or_default() as i64);
    Ok(())
}
