//! Commands that change single members: `ZADD`, `ZINCRBY`, `ZREM`.

use super::bounds::score;
use super::handle::Zset;
use crate::command::model::data_errors;
use crate::command::registry::{DENYOOM, FAST, Keys, SORTED_SET, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;
use aidb_env::planted;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zadd", |ctx, args, out| zadd(ctx, args, false, out),
        "key [NX|XX] [GT|LT] [CH] [INCR] (score member)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(SORTED_SET, "1.2.0", "O(log(N)) per member", "Sets the scores of sorted set members, adding new ones."),
    Command::new("zincrby", |ctx, args, out| zadd(ctx, args, true, out), "key increment member", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(SORTED_SET, "1.2.0", "O(log(N))", "Adds an amount to a member's score.").key_flags(&["RW access update"]),
    Command::new("zrem", zrem, "key (member)+", Keys::FIRST, WRITE | FAST)
        .docs(SORTED_SET, "1.2.0", "O(log(N)) per member",
            "Removes members from a sorted set.").key_flags(&["RW delete"]),
];

/// Options of `ZADD`.
#[derive(Clone, Copy, Default)]
pub(in crate::command) struct Options {
    pub(in crate::command) only_absent: bool,
    pub(in crate::command) only_present: bool,
    greater: bool,
    less: bool,
    /// `CH`: count updated members in the reply, as well as added ones.
    pub(in crate::command) changed: bool,
    increment: bool,
}

impl Options {
    /// Parses options. Returns the remaining arguments.
    fn parse<'r, 'a>(&mut self, args: &'r [&'a [u8]]) -> &'r [&'a [u8]] {
        let mut rest = args;
        while let [name, tail @ ..] = rest {
            let is = |option: &str| name.eq_ignore_ascii_case(option.as_bytes());
            match name {
                _ if is("nx") => self.only_absent = true,
                _ if is("xx") => self.only_present = true,
                _ if is("gt") => self.greater = true,
                _ if is("lt") => self.less = true,
                _ if is("ch") => self.changed = true,
                _ if is("incr") => self.increment = true,
                _ => break,
            }
            rest = tail;
        }
        rest
    }

    fn check(&self, pairs: usize) -> Outcome {
        if self.only_absent && self.only_present {
            return Err(Failure::Text("ERR XX and NX options at the same time are not compatible"));
        }
        if self.only_absent && (self.greater || self.less) || self.greater && self.less {
            return Err(Failure::Text("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if self.increment && pairs > 1 {
            return Err(Failure::Text("ERR INCR option supports a single increment-element pair"));
        }
        Ok(())
    }

    /// Returns the score to store, or `None` if the options rule out the update. `old` is the member's current score.
    fn new_score(&self, old: Option<f64>, operand: f64) -> Result<Option<f64>, Failure> {
        let Some(old) = old else { return Ok((!self.only_present).then_some(operand)) };
        if self.only_absent {
            return Ok(None);
        }
        let new = if self.increment { old + operand } else { operand };
        if new.is_nan() {
            return Err(data_errors::SCORE_IS_NAN);
        }
        Ok((!(self.less && new >= old || self.greater && new <= old)).then_some(new))
    }
}

/// `ZADD`, or `ZINCRBY` if `increment`.
fn zadd(ctx: &mut Ctx<'_>, args: &[&[u8]], increment: bool, out: &mut Encoder) -> Outcome {
    let mut options = Options { increment, ..Options::default() };
    let (pairs, remainder) = options.parse(&args[2..]).as_chunks::<2>();
    if pairs.is_empty() || !remainder.is_empty() {
        return Err(Failure::SYNTAX);
    }
    options.check(pairs.len())?;
    planted!("cmd_zadd_lacks_replicas" => return Err(Failure::LACKS_REPLICAS));
    planted!("cmd_zadd_rejected" => return Err(Failure::SYNTAX));
    let pairs = pairs.iter().map(|[text, member]| Ok((score(text)?, *member))).collect::<Result<Vec<_>, Failure>>()?;
    add(ctx, args[1], options, &pairs, out)
}

/// Adds or updates members subject to `options`, and writes the `ZADD` reply.
///
/// # Errors
/// `WRONGTYPE`, a storage error, or an increment that produces NaN.
pub(in crate::command) fn add(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: Options,
    pairs: &[(f64, &[u8])],
    out: &mut Encoder,
) -> Outcome {
    let mut added = 0;
    let mut updated = 0;
    let mut last_score = None;
    let mut zset = Zset::open_or_new(ctx, key)?;
    zset.expect_members(pairs.len())?;
    for &(operand, member) in pairs {
        let old = zset.score(member)?;
        last_score = options.new_score(old, operand)?;
        let Some(new) = last_score.filter(|new| old != Some(*new)) else { continue };
        zset.set(member, old, new)?;
        *(if old.is_some() { &mut updated } else { &mut added }) += 1;
    }

    if added + updated > 0 {
        zset.save(if options.increment { "zincr" } else { "zadd" })?;
        ctx.count_changes((added + updated) as u64);
    }
    match (options.increment, last_score) {
        (false, _) => out.integer(if options.changed { added + updated } else { added }),
        (true, Some(score)) => out.double(score),
        (true, None) => out.null(),
    }
    Ok(())
}

fn zrem(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut removed = 0;
    if let Some(mut zset) = Zset::open(ctx, args[1])? {
        for &member in &args[2..] {
            if let Some(score) = zset.score(member)? {
                zset.remove(&[(score, member.to_vec())])?;
                removed += 1;
            }
        }
        if removed > 0 {
            zset.save("zrem")?;
        }
    }
    ctx.count_changes(removed as u64);
    out.integer(removed);
    Ok(())
}
