//! Value conditions for compare-and-set (`SET`) and compare-and-delete commands.
//!
//! A digest is a value's 64-bit XXH3 hash, written as 16 hexadecimal digits.
//!
//! Source: the replies of Redis 8.8, and of Valkey 9.1 for `DELIFEQ`.

use super::body::Body;
use crate::command::db::{Class, Ctx};
use crate::command::model::data_errors;
use crate::command::model::format::Kind;
use crate::command::registry::{FAST, Keys, READONLY, STRING, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;
use xxhash_rust::xxh3::Xxh3Default;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("delex", delex, "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]", Keys::FIRST, WRITE | FAST)
        .docs(STRING, "8.4.0", "O(bytes of the string)", "Deletes a key if its value or digest meets a condition.")
        .key_flags(&["RW delete variable_flags"]).key_flags_by(|args| if args.len() > 2 { "RW delete" } else { "RM delete" }),
    Command::new("delifeq", |ctx, args, out| remove_if(ctx, args[1], Some(Comparison::equal_to(args[2])), out), "key value", Keys::FIRST, WRITE | FAST)
        .docs(STRING, "9.0.0", "O(bytes of the string)",
            "Deletes a key if it holds the given string.").key_flags(&["RM delete"]),
    Command::new("digest", digest, "key", Keys::FIRST, READONLY | FAST)
        .docs(STRING, "8.4.0", "O(bytes of the string)", "Returns the digest of a string."),
];

const DIGEST_DIGITS: usize = 16;

/// One of the conditions `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`, with its operand.
#[derive(Clone, Copy)]
pub(super) struct Comparison<'a> {
    compares_digest: bool,
    wants_equal: bool,
    operand: &'a [u8],
}

impl<'a> Comparison<'a> {
    fn equal_to(operand: &'a [u8]) -> Comparison<'a> {
        Comparison { compares_digest: false, wants_equal: true, operand }
    }

    /// Parses an option; `None` if `name` is not one of these conditions.
    pub(super) fn parse(name: &[u8], operand: &'a [u8]) -> Option<Comparison<'a>> {
        let names = [("ifeq", false, true), ("ifne", false, false), ("ifdeq", true, true), ("ifdne", true, false)];
        let (_, compares_digest, wants_equal) =
            names.into_iter().find(|row| name.eq_ignore_ascii_case(row.0.as_bytes()))?;
        Some(Comparison { compares_digest, wants_equal, operand })
    }

    /// Returns whether both use the same condition, ignoring their operands.
    pub(super) fn is_like(self, other: Comparison<'_>) -> bool {
        (self.compares_digest, self.wants_equal) == (other.compares_digest, other.wants_equal)
    }

    /// Returns whether the string at `key` meets the condition. A missing key differs from every operand.
    ///
    /// # Errors
    /// The key has the wrong type, the operand is not a valid digest, or the store fails.
    pub(super) fn holds(self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
        let is_equal = match Body::open(ctx, key)? {
            None => false,
            Some(_) if self.compares_digest && self.operand.len() != DIGEST_DIGITS => {
                return Err(Failure::Text("ERR must be exactly 16 hexadecimal characters"));
            }
            Some(body) if self.compares_digest => digest_of(ctx, &body)?.as_bytes().eq_ignore_ascii_case(self.operand),
            Some(body) => body_equals(ctx, &body, self.operand)?,
        };
        Ok(is_equal == self.wants_equal)
    }
}

fn body_equals(ctx: &Ctx<'_>, body: &Body<'_>, bytes: &[u8]) -> Result<bool, Failure> {
    if body.len() != bytes.len() as u64 {
        return Ok(false);
    }
    let mut rest = Some(bytes);
    body.visit(ctx, 0, body.len(), &mut |part| {
        rest = rest.and_then(|rest| rest.strip_prefix(part));
        if rest.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(rest.is_some())
}

fn digest_of(ctx: &Ctx<'_>, body: &Body<'_>) -> Result<String, Failure> {
    let mut hasher = Xxh3Default::new();
    body.visit(ctx, 0, body.len(), &mut |part| {
        hasher.update(part);
        ControlFlow::Continue(())
    })?;
    Ok(format!("{:0DIGEST_DIGITS$x}", hasher.digest()))
}

fn digest(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    match Body::open(ctx, args[1])? {
        Some(body) => out.bulk(digest_of(ctx, &body)?.as_bytes()),
        None => out.null(),
    }
    Ok(())
}

fn delex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    const INVALID: Failure = Failure::Text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    let comparison = match args[2..] {
        [] => None,
        [name, operand] => match ctx.header(args[1])? {
            None => None,
            Some(header) if header.kind == Kind::String => Some(Comparison::parse(name, operand).ok_or(INVALID)?),
            Some(_) => return Err(data_errors::CONDITION_NEEDS_STRING),
        },
        _ => return Err(Failure::Text("ERR wrong number of arguments for 'delex' command")),
    };
    remove_if(ctx, args[1], comparison, out)
}

fn remove_if(ctx: &mut Ctx<'_>, key: &[u8], comparison: Option<Comparison<'_>>, out: &mut Encoder) -> Outcome {
    let is_removed = comparison.map_or(Ok(true), |comparison| comparison.holds(ctx, key))? && ctx.remove(key)?;
    ctx.propagate_nothing();
    if is_removed {
        ctx.notify(key, Class::Generic, "del");
        ctx.propagate_as(&[b"DEL", key]);
    }
    out.integer(i64::from(is_removed));
    Ok(())
}
