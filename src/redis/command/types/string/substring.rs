//! Substring commands, whose cost depends on the range accessed rather than the string's length.

use super::STRING_BYTES_MAX;
use super::body::Body;
use super::chunks::Text;
use crate::command::db::{Class, Ctx};
use crate::command::model::data_errors;
use crate::command::model::format::Encoding;
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, FAST, Keys, READONLY, STRING, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("append", append, "key value", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "2.0.0", "O(1)", "Appends bytes to a string.").key_flags(&["RW insert"]),
    Command::new("getrange", getrange, "key start end", Keys::FIRST, READONLY)
        .docs(STRING, "2.4.0", "O(bytes returned)", "Returns the bytes of a string between two offsets."),
    Command::new("setrange", setrange, "key offset value", Keys::FIRST, WRITE | DENYOOM)
        .docs(STRING, "2.2.0", "O(bytes written)", "Writes bytes into a string at an offset."),
    Command::new("strlen", strlen, "key", Keys::FIRST, READONLY | FAST)
        .docs(STRING, "2.2.0", "O(1)", "Returns the size of a string in bytes.").key_flags(&["RO"]),
    Command::new("substr", getrange, "key start end", Keys::FIRST, READONLY)
        .docs(STRING, "1.0.0", "O(bytes returned)", "Alias of GETRANGE.").deprecated("2.0.0", "GETRANGE"),
];

fn strlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let len = match ctx.get(args[1])? {
        Some(object) => Text::of(&object)?.len(),
        None => 0,
    };
    out.integer(len as i64);
    Ok(())
}

fn check_length(start: u64, added: usize) -> Outcome {
    if start.saturating_add(added as u64) > STRING_BYTES_MAX {
        return Err(data_errors::STRING_TOO_LONG);
    }
    Ok(())
}

fn append(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let added = args[2];
    let Some(mut body) = Body::open(ctx, key)? else {
        ctx.put_string(key, Encoding::ByValue, None, &[added])?;
        ctx.notify(key, Class::String, "append");
        out.integer(added.len() as i64);
        return Ok(());
    };

    let len = body.len();
    check_length(len, added.len())?;
    body.write(ctx, len, added)?;
    body.save(ctx)?;

    ctx.notify(key, Class::String, "append");
    out.integer((len + added.len() as u64) as i64);
    Ok(())
}

fn setrange(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let part = args[3];
    let start = u64::try_from(integer(args[2])?).map_err(|_| Failure::Text("ERR offset is out of range"))?;
    let mut body = Body::open_or_new(ctx, key)?;
    let mut len = body.len();
    if !part.is_empty() {
        check_length(start, part.len())?;
        body.write(ctx, start, part)?;
        len = body.len();
        body.save(ctx)?;
        ctx.notify(key, Class::String, "setrange");
    }
    out.integer(len as i64);
    Ok(())
}

/// `GETRANGE` and `SUBSTR`.
fn getrange(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let start = integer(args[2])?;
    let end = integer(args[3])?;
    let Some(object) = ctx.get(args[1])? else {
        out.bulk(b"");
        return Ok(());
    };
    let text = Text::of(&object)?;
    let len = text.len() as i64;
    let resolve_offset = |at: i64| if at < 0 { (len + at).max(0) } else { at };
    let (from, to) = (resolve_offset(start), resolve_offset(end).min(len - 1));
    let is_reversed = start < 0 && end < 0 && start > end;
    match text {
        _ if is_reversed || from > to => out.bulk(b""),
        Text::Whole(value) => out.bulk(&value[from as usize..=to as usize]),
        Text::Chunks(chunks) => return chunks.reply(ctx, from as u64, to as u64 + 1, out),
    }
    Ok(())
}
