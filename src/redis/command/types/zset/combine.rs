//! Commands on several sets: `ZUNION`, `ZINTER`, `ZDIFF`, whose results are returned, stored or counted. Plain sets are
//! allowed, with a score of 1 for each member.
//!
//! The inputs are processed in sequence. A union groups its entries by member. The other two read the entries of one
//! set, the smallest or the first, in bounded chunks (*steps*), and look them up in the others.
//!
//! Source: `zunionInterDiffGenericCommand` of Redis 7, for options, error texts and the handling of infinities.

use super::bounds::parse_score;
use super::format::{exact_score, member_score};
use super::handle::{ScoredMember, Zset};
use super::range::{entries_len, reply_entry};
use super::span::Span;
use super::store::{NewZset, sort_entries};
use crate::command::db::{RowOrder, SortRow, Sorter};
use crate::command::model::arguments::Arguments;
use crate::command::model::format::{Kind, key_hash};
use crate::command::model::number::{at_least, integer};
use crate::command::model::propagation::words;
use crate::command::registry::{DENYOOM, Keys, READONLY, SORTED_SET, WRITE};
use crate::command::types::member_table::Table;
use crate::command::types::set::SetOperation;
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, spell};
use aidb_env::planted;

const STORE_KEY_FLAGS: &[&str] = &["OW update", "RO access"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zdiff", |ctx, args, out| reply_result(ctx, SetOperation::Difference, args, out), "numkeys (key)+ [WITHSCORES]", Keys::Counted(1), READONLY)
        .docs(SORTED_SET, "6.2.0", "O(members of all sets * log(N))",
            "Returns the members that only the first sorted set contains."),
    Command::new("zdiffstore", |ctx, args, out| store_result(ctx, SetOperation::Difference, args, "zdiffstore", out), "destination numkeys (key)+",
        Keys::FirstAndCounted(2), WRITE | DENYOOM)
        .docs(SORTED_SET, "6.2.0", "O(members of all sets * log(N))",
            "Stores the members that only the first sorted set contains.")
        .key_flags(STORE_KEY_FLAGS),
    Command::new("zinter", |ctx, args, out| reply_result(ctx, SetOperation::Intersection, args, out),
        "numkeys (key)+ [WEIGHTS (weight)+] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]", Keys::Counted(1), READONLY)
        .docs(SORTED_SET, "6.2.0", "O(members of the smallest set * sets)",
            "Returns the members common to all given sorted sets."),
    Command::new("zintercard", zintercard, "numkeys (key)+ [LIMIT limit]", Keys::Counted(1), READONLY)
        .docs(SORTED_SET, "7.0.0", "O(members of the smallest set * sets)",
            "Counts the members common to all given sorted sets."),
    Command::new("zinterstore", |ctx, args, out| store_result(ctx, SetOperation::Intersection, args, "zinterstore", out),
        "destination numkeys (key)+ [WEIGHTS (weight)+] [AGGREGATE SUM|MIN|MAX|COUNT]", Keys::FirstAndCounted(2), WRITE | DENYOOM)
        .docs(SORTED_SET, "2.0.0", "O(members of the smallest set * sets)",
            "Stores the members common to all given sorted sets.")
        .key_flags(STORE_KEY_FLAGS),
    Command::new("zunion", |ctx, args, out| reply_result(ctx, SetOperation::Union, args, out),
        "numkeys (key)+ [WEIGHTS (weight)+] [AGGREGATE SUM|MIN|MAX|COUNT] [WITHSCORES]", Keys::Counted(1), READONLY)
        .docs(SORTED_SET, "6.2.0", "O(members of all sets * log(N))",
            "Returns the members found in any of the given sorted sets."),
    Command::new("zunionstore", |ctx, args, out| store_result(ctx, SetOperation::Union, args, "zunionstore", out),
        "destination numkeys (key)+ [WEIGHTS (weight)+] [AGGREGATE SUM|MIN|MAX|COUNT]", Keys::FirstAndCounted(2), WRITE | DENYOOM)
        .docs(SORTED_SET, "2.0.0", "O(members of all sets * log(N))",
            "Stores the members found in any of the given sorted sets.")
        .key_flags(STORE_KEY_FLAGS),
];

/// The function that combines a member's scores in several sets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Aggregate {
    Sum,
    /// Sums the weights and ignores the scores.
    Count,
    Min,
    Max,
}

/// Looks up the score of a member in another set.
type ScoreLookup<'f> = dyn Fn(&[u8]) -> Result<Option<f64>, Failure> + 'f;

impl Aggregate {
    fn join(self, score: f64, other: f64) -> f64 {
        match self {
            Aggregate::Sum | Aggregate::Count => nan_to_zero(score + other),
            Aggregate::Min if other < score => other,
            Aggregate::Max if other > score => other,
            _ => score,
        }
    }
}

/// Replaces NaN, such as the result of infinity minus infinity, with 0.
fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// An input set or sorted set.
#[derive(Clone, Copy)]
struct Input<'a> {
    key: &'a [u8],
    kind: Option<Kind>,
    len: u64,
    weight: f64,
    /// True for `AGGREGATE COUNT`, which treats every score as 1.
    is_counted: bool,
}

impl<'a> Input<'a> {
    fn new(ctx: &mut Ctx<'_>, key: &'a [u8]) -> Result<Input<'a>, Failure> {
        ctx.reads(true);
        let kind = ctx.header(key)?.map(|header| header.kind);
        ctx.reads(false);
        let len = match kind {
            None => 0,
            Some(Kind::Zset) => Zset::open(ctx, key)?.map_or(0, |zset| zset.len()),
            Some(Kind::Set) => Table::open(ctx, key, Kind::Set)?.map_or(Ok(0), |table| table.len())?,
            Some(_) => return Err(Failure::WRONG_TYPE),
        };
        Ok(Input { key, kind, len, weight: 1.0, is_counted: false })
    }

    fn weighted(&self, score: f64) -> f64 {
        if self.is_counted { self.weight } else { score * self.weight }
    }

    /// Visits one batch of members with their weighted scores, starting at the rank or hash `from`. Returns the start
    /// of the next batch, if any.
    fn visit_step(
        &self,
        ctx: &mut Ctx<'_>,
        from: u64,
        mut visit: impl FnMut(f64, &[u8]),
    ) -> Result<Option<u64>, Failure> {
        if from > 0 {
            ctx.steps().yield_thread();
        }
        if self.kind == Some(Kind::Set) {
            let Some(table) = Table::open(ctx, self.key, Kind::Set)? else { return Ok(None) };
            return Ok(table
                .visit_step(ctx, from as u32, |name| visit(nan_to_zero(self.weight), name))?
                .map(u64::from));
        }

        let budget = ctx.steps().budget();
        let Some(mut zset) = Zset::open(ctx, self.key)? else { return Ok(None) };
        let mut span = Span { skip: from, ..Span::ALL };
        let is_complete =
            zset.visit_step(&mut span, budget, |score, name| visit(nan_to_zero(self.weighted(score)), name))?;
        Ok((!is_complete).then_some(span.skip))
    }

    /// Keeps the entries for which `decide` returns a new score. `decide` receives the entry's score and the member's
    /// weighted score in this input, if present.
    fn filter(
        &self,
        ctx: &mut Ctx<'_>,
        entries: &mut Vec<ScoredMember>,
        decide: impl Fn(f64, Option<f64>) -> Option<f64>,
    ) -> Outcome {
        let mut failure = None;
        let mut retain = |find: &ScoreLookup<'_>| {
            entries.retain_mut(|(score, name)| match find(name) {
                Ok(other) => decide(*score, other.map(|other| self.weighted(other))).map(|new| *score = new).is_some(),
                Err(error) => {
                    failure = Some(error);
                    false
                }
            });
        };

        if self.kind == Some(Kind::Set) {
            if let Some(table) = Table::open(ctx, self.key, Kind::Set)? {
                retain(&|name| table.find(ctx, name, |_| 1.0));
            }
        } else {
            let zset = Zset::open(ctx, self.key)?;
            retain(&|name| zset.as_ref().map_or(Ok(None), |zset| zset.score(name)));
        }
        failure.map_or(Ok(()), Err)
    }
}

/// The parsed request.
struct Request<'a> {
    inputs: Vec<Input<'a>>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: u64,
}

/// The options that a command allows.
#[derive(Clone, Copy)]
struct AllowedOptions {
    weights: bool,
    scores: bool,
    limit: bool,
}

/// Parses `numkeys key.. [options]`.
fn parse<'a>(ctx: &mut Ctx<'_>, args: &[&'a [u8]], allowed: AllowedOptions) -> Result<Request<'a>, Failure> {
    let keys = integer(args[0])?;
    if keys < 1 {
        let text = format!("ERR at least 1 input key is needed for '{}' command", ctx.command);
        return Err(Failure::Message(text));
    }

    let mut rest = Arguments(&args[1..]);
    let keys = rest.take(keys as u64).ok_or(Failure::SYNTAX)?;
    let inputs = keys.iter().map(|key| Input::new(ctx, key)).collect::<Result<Vec<_>, _>>()?;
    let mut request = Request { inputs, aggregate: Aggregate::Sum, with_scores: false, limit: 0 };
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"weights" if allowed.weights => {
                let weights = rest.take(keys.len() as u64).ok_or(Failure::SYNTAX)?;
                for (input, weight) in request.inputs.iter_mut().zip(weights) {
                    input.weight = parse_score(weight).ok_or(Failure::Text("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" if allowed.weights => {
                request.aggregate = match rest.value()?.to_ascii_lowercase().as_slice() {
                    b"sum" => Aggregate::Sum,
                    b"count" => Aggregate::Count,
                    b"min" => Aggregate::Min,
                    b"max" => Aggregate::Max,
                    _ => return Err(Failure::SYNTAX),
                };
            }
            b"withscores" if allowed.scores => request.with_scores = true,
            b"limit" if allowed.limit => request.limit = at_least(rest.value()?, 0, "ERR LIMIT can't be negative")?,
            _ => return Err(Failure::SYNTAX),
        }
    }
    Ok(request)
}

/// Called with each batch of result entries.
type OnEntries<'e> = &'e mut dyn FnMut(&mut Ctx<'_>, &[ScoredMember]) -> Outcome;

/// Computes the result a step at a time, in no particular order. The last step is returned instead of emitted, so that
/// a small result needs no [`Sorter`].
fn combine(
    ctx: &mut Ctx<'_>,
    operation: SetOperation,
    mut request: Request<'_>,
    emit: OnEntries<'_>,
) -> Result<Vec<ScoredMember>, Failure> {
    let aggregate = request.aggregate;
    for input in &mut request.inputs {
        input.is_counted = aggregate == Aggregate::Count;
    }

    if operation != SetOperation::Difference {
        // Sum in the same order as Redis, because floating-point addition is not associative.
        request.inputs.sort_by_key(|input| input.len);
    }

    let (first, others) = request.inputs.split_first().expect("a command names a key");
    if operation == SetOperation::Union && !others.is_empty() {
        return union(ctx, &request.inputs, aggregate, emit);
    }

    let mut from = 0;
    loop {
        let mut found = Vec::new();
        let next = first.visit_step(ctx, from, |score, name| found.push((score, name.to_vec())))?;
        for other in others {
            other.filter(ctx, &mut found, |score, other| match operation {
                SetOperation::Difference => other.is_none().then_some(score),
                _ => other.map(|other| aggregate.join(score, other)),
            })?;
        }
        let Some(next) = next else { return Ok(found) };
        emit(ctx, &found)?;
        from = next;
    }
}

/// The order that brings the entries of each member together.
#[derive(Clone, Copy)]
enum Grouping {
    /// Rarely compares the members' bytes.
    ByHash,
    /// Only has to merge the inputs if their members are in order, as with equal scores or sequential IDs.
    ByName,
}

impl Grouping {
    /// Chooses the cheaper order from the first entries.
    fn choose(sample: &[ScoredMember]) -> Grouping {
        let ascents = sample.windows(2).filter(|pair| pair[0].1 < pair[1].1).count();
        let out_of_order = ascents.min(sample.len() - ascents);
        if out_of_order <= sample.len() / 8 { Grouping::ByName } else { Grouping::ByHash }
    }

    fn push(self, sorter: &mut Sorter<'_>, score: f64, name: &[u8]) {
        let number = match self {
            Grouping::ByHash => f64::from(key_hash(name) as u32),
            Grouping::ByName => 0.0,
        };
        sorter.push(SortRow { number, name, extra: &exact_score(score) });
    }
}

/// Decodes the score that [`Grouping::push`] stored.
fn score_of(extra: &[u8]) -> f64 {
    member_score(extra).expect("a score has eight bytes")
}

fn union(
    ctx: &mut Ctx<'_>,
    inputs: &[Input<'_>],
    aggregate: Aggregate,
    emit: OnEntries<'_>,
) -> Result<Vec<ScoredMember>, Failure> {
    // Both sorts are stable, so the scores of a member stay in the order of their sets.
    let mut by_member = Sorter::new(ctx, inputs[0].key, RowOrder::NUMBER_AND_NAME);
    let mut found: Vec<ScoredMember> = Vec::new();
    let mut budget = ctx.steps().budget();
    let mut grouping = None;
    let mut add = |score, name: &[u8]| {
        if budget.spend(name.len()).is_continue() {
            return found.push((score, name.to_vec()));
        }
        let grouping = *grouping.get_or_insert_with(|| Grouping::choose(&found));
        for (score, name) in found.drain(..) {
            grouping.push(&mut by_member, score, &name);
        }
        grouping.push(&mut by_member, score, name);
    };
    for input in inputs {
        let mut next = Some(0);
        while let Some(from) = next {
            next = input.visit_step(ctx, from, &mut add)?;
        }
    }

    if by_member.len() == 0 {
        found.sort_by(|a, b| a.1.cmp(&b.1));
        found.dedup_by(|next, kept| {
            let is_same = next.1 == kept.1;
            if is_same {
                kept.0 = aggregate.join(kept.0, next.0);
            }
            is_same
        });
        return Ok(found);
    }

    let mut rows = by_member.finish()?;
    loop {
        let is_complete = rows.visit(ctx.steps().budget(), |row| match found.last_mut() {
            Some((score, name)) if name == row.name => *score = aggregate.join(*score, score_of(row.extra)),
            _ => found.push((score_of(row.extra), row.name.to_vec())),
        })?;
        if is_complete {
            return Ok(found);
        }

        // The last member may have more scores in the next step.
        let finished = found.len() - 1;
        emit(ctx, &found[..finished])?;
        found.drain(..finished);
    }
}

/// `ZUNION`, `ZINTER` and `ZDIFF`.
fn reply_result(ctx: &mut Ctx<'_>, operation: SetOperation, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let request = parse(
        ctx,
        &args[1..],
        AllowedOptions { weights: operation != SetOperation::Difference, scores: true, limit: false },
    )?;
    let with_scores = request.with_scores;
    let mut result = Sorter::new(ctx, request.inputs[0].key, RowOrder::NUMBER_AND_NAME);
    let mut last = combine(ctx, operation, request, &mut |_, found| {
        for (score, name) in found {
            result.push(SortRow::new(*score, name));
        }
        Ok(())
    })?;
    if result.len() == 0 {
        sort_entries(&mut last);
        out.array(entries_len(last.len(), with_scores, out.protocol));
        for (score, name) in &last {
            reply_entry(*score, name, with_scores, out);
        }
        return Ok(());
    }

    for (score, name) in last {
        result.push(SortRow::new(score, &name));
    }
    out.array(entries_len(result.len() as usize, with_scores, out.protocol));
    result.finish()?.reply(ctx, out, move |row, out| reply_entry(row.number, row.name, with_scores, out))
}

/// `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`.
fn store_result(
    ctx: &mut Ctx<'_>,
    operation: SetOperation,
    args: &[&[u8]],
    event: &'static str,
    out: &mut Encoder,
) -> Outcome {
    let request = parse(
        ctx,
        &args[2..],
        AllowedOptions { weights: operation != SetOperation::Difference, scores: false, limit: false },
    )?;
    let key = args[1];
    // Redis 7.4 rejects `AGGREGATE COUNT` even if a later option overrides it, so propagate the result instead.
    let logs_result = ctx.is_logged() && args.windows(2).any(|pair| is_count(pair[0], pair[1]));
    let checks_expiry = logs_result;
    planted!("cmd_result_before_expiry" => let checks_expiry = false);
    planted!("cmd_result_before_expiry" => let logs_result = true);
    if checks_expiry {
        // If the destination has expired, its deletion must be logged before the result.
        ctx.header(key)?;
    }
    if logs_result {
        ctx.propagate_as(&[b"DEL", key]);
    }

    let mut result = NewZset::new(ctx, key);
    let last = combine(ctx, operation, request, &mut |ctx, found| {
        for (score, name) in found {
            result.push(*score, name);
        }
        if logs_result { log_added(ctx, key, found) } else { Ok(()) }
    })?;
    if logs_result {
        log_added(ctx, key, &last)?;
    }
    result.store_with(ctx, last, event, out)
}

fn is_count(option: &[u8], value: &[u8]) -> bool {
    option.eq_ignore_ascii_case(b"aggregate") && value.eq_ignore_ascii_case(b"count")
}

/// Propagates `ZADD` commands for these entries in place of the running command.
fn log_added(ctx: &mut Ctx<'_>, key: &[u8], entries: &[ScoredMember]) -> Outcome {
    const ENTRIES_MAX: usize = 1024;
    for entries in entries.chunks(ENTRIES_MAX) {
        let scores: Vec<String> = entries.iter().map(|(score, _)| spell(*score)).collect();
        let pairs = scores.iter().zip(entries).flat_map(|(score, (_, name))| [score.as_bytes(), name]);
        ctx.propagate_as(&words(b"ZADD", key, pairs));
    }
    ctx.reserve_changes()
}

fn zintercard(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let request = parse(ctx, &args[1..], AllowedOptions { weights: false, scores: false, limit: true })?;
    let limit = if request.limit == 0 { u64::MAX } else { request.limit };
    let mut count = 0;
    let last = combine(ctx, SetOperation::Intersection, request, &mut |_, found| {
        count += found.len() as u64;
        Ok(())
    })?;
    out.integer((count + last.len() as u64).min(limit) as i64);
    Ok(())
}
