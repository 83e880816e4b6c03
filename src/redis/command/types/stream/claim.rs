//! Commands that reassign pending entries to another consumer: XCLAIM by id, XAUTOCLAIM by idle time.
//!
//! If a claimed entry was deleted from the stream, it stops being pending.

use super::entries::reply_entry;
use super::format::Pending;
use super::group::{Group, open};
use super::handle::Stream;
use super::id::Id;
use crate::command::db::{Ctx, Use};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::parse_integer;
use crate::command::registry::tags::{COLLECTS, tagged};
use crate::command::registry::{FAST, Keys, STREAM, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    tagged(COLLECTS,
        Command::new("xautoclaim", xautoclaim, "key group consumer min-idle-time start:string [COUNT count] [JUSTID]", Keys::FIRST, WRITE | FAST))
        .docs(STREAM, "6.2.0", "O(count)", "Finds idle pending entries and assigns them to a consumer.")
        .key_flags(&["RW delete"]).tips(&["nondeterministic_output"]),
    tagged(COLLECTS, Command::new("xclaim", xclaim,
        "key group consumer min-idle-time (id)+ [IDLE ms:integer] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID id]",
        Keys::FIRST, WRITE | FAST))
        .docs(STREAM, "5.0.0", "O(IDs)", "Assigns the given pending entries to a consumer.")
        .tips(&["nondeterministic_output"]),
];

/// XAUTOCLAIM reads at most this many entries for each one that it may return.
const ATTEMPTS_FACTOR: u64 = 10;
/// Maximum `COUNT` that XAUTOCLAIM accepts.
const COUNT_MAX: i64 = i64::MAX / 16;

/// The parameters of a claim.
struct Claim<'a> {
    consumer: &'a [u8],
    min_idle: u64,
    /// The delivery time to record.
    time: u64,
    /// The delivery count to record.
    count: Option<u64>,
    /// Whether to claim entries that are not pending.
    force: bool,
    just_ids: bool,
}

/// The result of claiming an entry.
#[derive(PartialEq, Eq)]
enum ClaimOutcome {
    /// The consumer owns the entry, and the reply includes it.
    Claimed,
    /// The entry is not pending, or has not been idle for long enough.
    Skipped,
    /// The entry was deleted from the stream, so it is no longer pending.
    Deleted,
}

impl Claim<'_> {
    /// Returns the current time. During log replay the clock reads 0, so the logged delivery time is used.
    fn now_ms(&self, ctx: &Ctx<'_>) -> u64 {
        ctx.now_ms.max(self.time)
    }

    /// Claims one entry and replies with it.
    fn claim(
        &self,
        ctx: &mut Ctx<'_>,
        stream: &Stream<'_>,
        group: &mut Group<'_>,
        id: Id,
        out: &mut Encoder,
    ) -> Result<ClaimOutcome, Failure> {
        let old = group.pending(ctx, id)?;
        let Some(entry) = stream.get(ctx, id)? else {
            let Some(old) = old else { return Ok(ClaimOutcome::Skipped) };
            group.release(ctx, id, &old)?;
            ctx.count_changes(1);
            return Ok(ClaimOutcome::Deleted);
        };
        let count = match &old {
            Some(old) if !old.is_idle_for(self.min_idle, ctx.now_ms) => return Ok(ClaimOutcome::Skipped),
            Some(old) if self.just_ids => old.count,
            Some(old) => old.next_count(),
            None if self.force => 1 + u64::from(!self.just_ids),
            None => return Ok(ClaimOutcome::Skipped),
        };
        let new = Pending { time: self.time, count: self.count.unwrap_or(count), consumer: self.consumer.to_vec() };
        group.assign(ctx, id, old.as_ref(), &new)?;
        let now_ms = self.now_ms(ctx);
        if let Some(consumer) = group.consumer(ctx, self.consumer)? {
            consumer.active = Some(now_ms);
        }

        if self.just_ids {
            id.reply(out);
        } else {
            ctx.reserve(Use::Reply, entry.len())?.keep();
            reply_entry(out, id, &entry)?;
        }
        ctx.count_changes(1);
        Ok(ClaimOutcome::Claimed)
    }
}

fn min_idle(text: &[u8], invalid: Failure) -> Result<u64, Failure> {
    Ok(u64::try_from(parse_integer(text).ok_or(invalid)?).unwrap_or(0))
}

fn xclaim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (stream, mut group) = open(ctx, args[1], args[2], "")?;
    let min_idle = min_idle(args[4], Failure::Text("ERR Invalid min-idle-time argument for XCLAIM"))?;
    let ids: Vec<Id> = args[5..].iter().map_while(|text| Id::parse(text, 0).ok()).collect();
    let now_ms = ctx.now_ms;
    let mut claim = Claim { consumer: args[3], min_idle, time: now_ms, count: None, force: false, just_ids: false };
    let mut last = Id::MIN;
    let mut rest = Arguments(&args[5 + ids.len()..]);

    // A time in the future or before 1970 becomes the current time. While a log is loaded, the clock is 0, and every
    // logged time is in the past.
    let is_past = |time: &u64| *time <= now_ms || now_ms == 0;
    let time = |millis: i64| u64::try_from(millis).ok().filter(is_past).unwrap_or(now_ms);
    while let Some(name) = rest.word() {
        let unknown =
            || Failure::Message(format!("ERR Unrecognized XCLAIM option '{}'", String::from_utf8_lossy(name)));
        let mut number = |option: &str| {
            let number = parse_integer(rest.word().ok_or_else(unknown)?);
            number.ok_or_else(|| Failure::Message(format!("ERR Invalid {option} option argument for XCLAIM")))
        };

        match name.to_ascii_lowercase().as_slice() {
            b"force" => claim.force = true,
            b"justid" => claim.just_ids = true,
            b"idle" => claim.time = time((now_ms as i64).saturating_sub(number("IDLE")?)),
            b"time" => claim.time = time(number("TIME")?),
            b"retrycount" => claim.count = u64::try_from(number("RETRYCOUNT")?).ok(),
            b"lastid" => last = Id::parse(rest.word().ok_or_else(unknown)?, 0)?,
            _ => return Err(unknown()),
        }
    }

    group.head.last = group.head.last.max(last);
    let now_ms = claim.now_ms(ctx);
    group.touch_consumer(ctx, args[1], claim.consumer, now_ms)?;
    let start = out.len();
    let mut claimed = 0;
    for id in ids {
        claimed += usize::from(claim.claim(ctx, &stream, &mut group, id, out)? == ClaimOutcome::Claimed);
    }

    out.before(start, |out| out.array(claimed));
    group.log(ctx, args[1]);
    group.store(ctx)
}

fn xautoclaim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let min_idle = min_idle(args[4], Failure::Text("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?;
    let from = Id::parse_start(args[5])?;
    let mut count = 100;
    let mut just_ids = false;
    let mut rest = Arguments(&args[6..]);
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"count" => {
                let number = parse_integer(rest.value()?).filter(|number| (1..=COUNT_MAX).contains(number));
                count = number.ok_or(Failure::Text("ERR COUNT must be > 0"))? as u64;
            }
            b"justid" => just_ids = true,
            _ => return Err(Failure::SYNTAX),
        }
    }

    let (stream, mut group) = open(ctx, args[1], args[2], "")?;
    let claim = Claim { consumer: args[3], min_idle, time: ctx.now_ms, count: None, force: false, just_ids };
    group.touch_consumer(ctx, args[1], claim.consumer, claim.time)?;
    out.array(3);
    let start = out.len();
    let mut claimed = 0;
    let mut deleted = Vec::new();
    let mut candidates =
        Candidates { next: Some(from), attempts: count.saturating_mul(ATTEMPTS_FACTOR), buffered: Vec::new() };

    while (claimed + deleted.len()) < count as usize
        && let Some(id) = candidates.take(ctx, &group, count - (claimed + deleted.len()) as u64)?
    {
        match claim.claim(ctx, &stream, &mut group, id, out)? {
            ClaimOutcome::Claimed => claimed += 1,
            ClaimOutcome::Deleted => deleted.push(id),
            ClaimOutcome::Skipped => {}
        }
    }

    let next = candidates.rest(ctx, &group)?;
    out.before(start, |out| {
        next.unwrap_or_default().reply(out);
        out.array(claimed);
    });
    out.array(deleted.len());
    for id in &deleted {
        id.reply(out);
    }
    group.log(ctx, args[1]);
    group.store(ctx)
}

/// The pending entries that XAUTOCLAIM checks, read in small batches.
struct Candidates {
    /// The start of the next batch.
    next: Option<Id>,
    /// The number of entries that may still be checked.
    attempts: u64,
    /// Buffered ids, in reverse order.
    buffered: Vec<Id>,
}

impl Candidates {
    /// Returns the next entry to check, refilling the buffer with up to `batch_len` ids if necessary.
    fn take(&mut self, ctx: &Ctx<'_>, group: &Group<'_>, batch_len: u64) -> Result<Option<Id>, Failure> {
        if self.attempts == 0 {
            return Ok(None);
        }
        self.attempts -= 1;
        if self.buffered.is_empty() {
            self.read(ctx, group, batch_len.min(1000))?;
        }
        Ok(self.buffered.pop())
    }

    fn read(&mut self, ctx: &Ctx<'_>, group: &Group<'_>, batch_len: u64) -> Outcome {
        let Some(from) = self.next else { return Ok(()) };
        group.walk(ctx, (from, Id::MAX), &mut |id, _| {
            self.buffered.push(id);
            if self.buffered.len() as u64 >= batch_len { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        self.next = self.buffered.last().and_then(|last| last.next());
        self.buffered.reverse();
        Ok(())
    }

    /// Returns the cursor for the next `XAUTOCLAIM` call.
    fn rest(mut self, ctx: &Ctx<'_>, group: &Group<'_>) -> Result<Option<Id>, Failure> {
        if self.buffered.is_empty() {
            self.read(ctx, group, 1)?;
        }
        Ok(self.buffered.pop())
    }
}
