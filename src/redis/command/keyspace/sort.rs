//! `SORT`: sorts the elements of a list, set or sorted set, or returns the values of other keys for each of them.
//!
//! A pattern derives a key from each element by substituting the element for the first `*`, and may end with `->` and a
//! hash field. These keys are unknown until the elements have been read, so they are locked while the command runs.
//!
//! Source: `sort.c` of Redis 7, for the order of checks, the error texts, and the order of equal elements.

use crate::command::db::{Class, RowOrder, SortRow, SortedRows, Sorter};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::format::Kind;
use crate::command::model::refusals;
use crate::command::registry::keys::{Begin, Find, KeySpec, OnKey};
use crate::command::registry::{DENYOOM, GENERIC, Keys, REACHES, READONLY, WRITE, acl};
use crate::command::types::hash;
use crate::command::types::list::{End, List};
use crate::command::types::member_table::{Found, Table};
use crate::command::types::string::Text;
use crate::command::types::zset::{Zset, parse_score};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

use std::ops::ControlFlow;

/// The sort weight for a failed pattern lookup. Such rows sort before those with a value, whose weight is 0.
const MISSING: f64 = -1.0;

const CATEGORIES: u32 = acl::SET | acl::SORTEDSET | acl::LIST | acl::DANGEROUS;

const SOURCE_KEY: KeySpec =
    KeySpec { uses: "RO access", begin: Begin::Index(1), find: Find::Range { last: 0, step: 1, limit: 0 } };
const PATTERN_KEYS: KeySpec = KeySpec { uses: "RO access", begin: Begin::Unknown, find: Find::Unknown };
const DESTINATION_KEY: KeySpec = KeySpec { uses: "OW update", begin: Begin::Unknown, find: Find::Unknown };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("sort", |ctx, args, out| sort(ctx, args, true, out),
        "key [BY pattern] [LIMIT offset count] [GET pattern]+ [ASC|DESC] [ALPHA] [STORE destination]",
        Keys::Found(|args, found| keys(args, true, found)), WRITE | DENYOOM | REACHES)
        .docs(GENERIC, "1.0.0", "O(N*log(N))", "Returns or stores the elements of a list, set or sorted set in order.")
        .categories(CATEGORIES).key_specs(&[SOURCE_KEY, PATTERN_KEYS, DESTINATION_KEY]),
    Command::new("sort_ro", |ctx, args, out| sort(ctx, args, false, out),
        "key [BY pattern] [LIMIT offset count] [GET pattern]+ [ASC|DESC] [ALPHA]",
        Keys::Found(|args, found| keys(args, false, found)), READONLY | REACHES)
        .docs(GENERIC, "7.0.0", "O(N*log(N))", "Returns the elements of a list, set or sorted set in order.")
        .categories(CATEGORIES).key_specs(&[SOURCE_KEY, PATTERN_KEYS]),
];

/// The parsed options.
#[derive(Default)]
struct Options<'a> {
    by: Option<Pattern<'a>>,
    get: Vec<Pattern<'a>>,
    limit: Option<(i64, i64)>,
    descending: bool,
    alphabetic: bool,
    target: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(args: &[&'a [u8]], allows_store: bool) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alphabetic = true,
                b"limit" => options.limit = Some(rest.limit()?),
                b"store" if allows_store => options.target = Some(rest.value()?),
                b"by" => options.by = Some(Pattern::parse(rest.value()?)),
                b"get" => options.get.push(Pattern::parse(rest.value()?)),
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Rejects patterns unless the client may read every key, because the keys they expand to are not known in advance.
    fn check_rights(&self, ctx: &Ctx<'_>, args: &[&[u8]]) -> Result<(), Failure> {
        let option = match self.by {
            Some(Pattern::Key { .. }) => "BY",
            _ if !self.get.is_empty() => "GET",
            _ => return Ok(()),
        };
        let may_read = ctx.rights().is_none_or(|rights| rights.reads_all_keys(args));
        if may_read { Ok(()) } else { Err(Failure::Message(refusals::SORT_DENIED.fill(&[&option]))) }
    }

    /// Returns the `LIMIT` offset and count, clamped to `len` elements.
    fn window(&self, len: usize) -> (usize, usize) {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let offset = usize::try_from(offset).unwrap_or(if offset < 0 { 0 } else { len }).min(len);
        (offset, usize::try_from(count).unwrap_or(usize::MAX).min(len - offset))
    }
}

/// Reports the argument indexes of the source and destination keys.
fn keys(args: &[&[u8]], allows_store: bool, found: OnKey<'_>) {
    if args.len() > 1 {
        found(1, "RO access");
    }
    if !allows_store {
        return;
    }

    let mut at = 2;
    let mut target = None;
    while let Some(name) = args.get(at) {
        let skipped = match name.to_ascii_lowercase().as_slice() {
            b"limit" => 2,
            b"by" | b"get" => 1,
            b"store" if at + 1 < args.len() => {
                target = Some(at + 1);
                1
            }
            _ => 0,
        };
        at += 1 + skipped;
    }

    if let Some(target) = target {
        found(target, "OW update");
    }
}

/// A `BY` or `GET` pattern, which is expanded for each element.
#[derive(Clone, Copy)]
enum Pattern<'a> {
    /// The element itself.
    Element,
    /// A pattern without a `*`, which never yields a value.
    Constant,
    /// The key formed by placing the element between `before` and `after`, with an optional hash field.
    Key { before: &'a [u8], after: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a [u8]) -> Pattern<'a> {
        let Some(star) = text.iter().position(|&byte| byte == b'*') else {
            return if text == b"#" { Pattern::Element } else { Pattern::Constant };
        };
        let before = &text[..star];
        let after = &text[star + 1..];
        match after.windows(2).position(|pair| pair == b"->") {
            Some(arrow) if arrow + 2 < after.len() => {
                Pattern::Key { before, after: &after[..arrow], field: Some(&after[arrow + 2..]) }
            }
            _ => Pattern::Key { before, after, field: None },
        }
    }

    fn key(&self, element: &[u8]) -> Option<Vec<u8>> {
        match self {
            Pattern::Key { before, after, .. } => Some([before, element, after].concat()),
            _ => None,
        }
    }

    /// Reads the value for an element; `None` if there is none, or it is not a string.
    fn read(&self, ctx: &mut Ctx<'_>, element: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        let Some(key) = self.key(element) else {
            return Ok(matches!(self, Pattern::Element).then(|| element.to_vec()));
        };
        let Some(object) = ctx.get(&key)? else { return Ok(None) };
        match (self, object.header().kind) {
            (Pattern::Key { field: Some(field), .. }, Kind::Hash) => hash::value_of(ctx, &key, field),
            (Pattern::Key { field: None, .. }, Kind::String) => match Text::of(&object)? {
                Text::Whole(bytes) => Ok(Some(bytes.to_vec())),
                Text::Chunks(chunks) => {
                    let value = chunks.to_vec(ctx)?;
                    ctx.memory().release(value.len());
                    Ok(Some(value))
                }
            },
            _ => Ok(None),
        }
    }
}

/// Visits a key's elements. If `keeps_order` is set, no sorting follows, so only the `LIMIT` range is visited.
fn read(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    keeps_order: bool,
    options: &Options<'_>,
    visit: &mut dyn FnMut(&[u8]),
) -> Outcome {
    let backward = keeps_order && options.descending;
    let window = |len: u64| if keeps_order { options.window(len as usize) } else { (0, len as usize) };
    match ctx.header(key)?.map(|header| header.kind) {
        None => {}
        Some(Kind::List) => {
            let Some(list) = List::open(ctx, key)? else { return Ok(()) };
            let (offset, count) = window(list.len());
            if count > 0 {
                let offset = offset as u64;
                let (index, end) = if backward { (list.len() - 1 - offset, End::Right) } else { (offset, End::Left) };
                list.range(ctx, index, count as u64, end, visit)?;
            }
        }
        Some(Kind::Zset) => {
            let Some(mut zset) = Zset::open(ctx, key)? else { return Ok(()) };
            let (offset, count) = window(zset.len());
            zset.visit_ranks(offset as u64, count as u64, backward, &mut |_, name| {
                visit(name);
                ControlFlow::Continue(())
            })?;
        }
        Some(Kind::Set) => {
            let Some(table) = Table::open(ctx, key, Kind::Set)? else { return Ok(()) };
            let (offset, count) = window(table.len()?);
            let mut index = 0;
            table.walk(ctx, 0, &mut |_, member, _| {
                if (offset..offset + count).contains(&index) {
                    visit(member);
                }
                index += 1;
                if index < offset + count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
        }
        Some(_) => return Err(Failure::WRONG_TYPE),
    }
    Ok(())
}

/// Parses a number like `strtod`: parsing stops at the first NUL, and an empty string is zero.
fn parse_weight(text: &[u8]) -> Result<f64, Failure> {
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    let number = if text.is_empty() { Some(0.0) } else { parse_score(text.trim_ascii_start()) };
    number.ok_or(data_errors::SORT_WEIGHT_NOT_FLOAT)
}

/// Like [`read`], but returns the elements as the names of rows in `order`.
fn collect(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    keeps_order: bool,
    options: &Options<'_>,
    order: RowOrder,
) -> Result<SortedRows, Failure> {
    let mut elements = Sorter::new(ctx, key, order);
    read(ctx, key, keeps_order, options, &mut |element| elements.push(SortRow::new(0.0, element)))?;
    elements.finish()
}

/// Sorts a key's elements, using the `BY` pattern if given, and returns the `LIMIT` range. If `needs_order` is set, the
/// result is independent of storage order.
fn sort_elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: &Options<'_>,
    needs_order: bool,
) -> Result<SortedRows, Failure> {
    let by_text = options.alphabetic && options.by.is_some();
    let order = if by_text { RowOrder::NUMBER_AND_EXTRA } else { RowOrder::NUMBER_AND_NAME };
    let mut sorter = Sorter::new(ctx, key, order.descending(options.descending));
    let mut parsed = Ok(());
    let mut push = |name: &[u8], text: Option<&[u8]>| match text {
        None if by_text => sorter.push(SortRow::new(MISSING, name)),
        Some(extra) if by_text => sorter.push(SortRow { number: 0.0, name, extra }),
        Some(text) if !options.alphabetic => match parse_weight(text) {
            Ok(number) => sorter.push(SortRow::new(number, name)),
            Err(failure) => parsed = Err(failure),
        },
        _ => sorter.push(SortRow::new(0.0, name)),
    };
    if let Some(by) = &options.by {
        // The sort is stable, so this order breaks ties.
        let order = if needs_order && by_text { RowOrder::NUMBER_AND_NAME } else { RowOrder::UNSORTED };
        let mut elements = collect(ctx, key, false, options, order)?;
        while let Some(row) = elements.next()? {
            push(row.name, by.read(ctx, row.name)?.as_deref());
        }
    } else {
        read(ctx, key, false, options, &mut |element| push(element, Some(element)))?;
    }
    parsed?;

    let mut rows = sorter.finish()?;
    let (offset, count) = options.window(rows.len() as usize);
    for _ in 0..offset {
        rows.next()?;
    }
    rows.truncate(count as u64);
    Ok(rows)
}

/// Implements `SORT`, or `SORT_RO` if `allows_store` is false.
fn sort(ctx: &mut Ctx<'_>, args: &[&[u8]], allows_store: bool, out: &mut Encoder) -> Outcome {
    let mut options = Options::parse(&args[2..], allows_store)?;
    options.check_rights(ctx, args)?;
    let key = args[1];
    // Only the read of the elements counts as a hit or a miss.
    ctx.reads(false);
    let mut keeps_order = matches!(options.by, Some(Pattern::Constant | Pattern::Element));

    // Sets are unordered, but results that are stored or returned to a script must be deterministic.
    let needs_order = (options.target.is_some() || ctx.is_called())
        && ctx.header(key)?.is_some_and(|header| header.kind == Kind::Set);
    if keeps_order && needs_order {
        keeps_order = false;
        options.by = None;
        options.alphabetic = true;
    }

    ctx.reads(true);
    let mut rows = if keeps_order {
        collect(ctx, key, true, &options, RowOrder::UNSORTED)?
    } else {
        sort_elements(ctx, key, &options, needs_order)?
    };
    let has_patterns = !options.get.is_empty();
    if has_patterns {
        rows = look_up(ctx, key, rows, &options.get)?;
    }

    if let Some(target) = options.target {
        ctx.reads(false);
        return store(ctx, target, rows, out);
    }
    out.array(rows.len() as usize);
    rows.reply(
        ctx,
        out,
        move |row, out| if has_patterns && row.number == MISSING { out.null() } else { out.bulk(row.name) },
    )
}

/// Replaces each element with its values for the `GET` patterns.
fn look_up(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    mut rows: SortedRows,
    patterns: &[Pattern<'_>],
) -> Result<SortedRows, Failure> {
    let mut values = Sorter::new(ctx, key, RowOrder::UNSORTED);
    while let Some(row) = rows.next()? {
        for pattern in patterns {
            let value = pattern.read(ctx, row.name)?;
            values.push(value.as_ref().map_or(SortRow::new(MISSING, b""), |value| SortRow::new(0.0, value)));
        }
    }
    values.finish()
}

/// Stores the result as a list, or removes the key if it is empty. Replies with the length.
fn store(ctx: &mut Ctx<'_>, key: &[u8], mut rows: SortedRows, out: &mut Encoder) -> Outcome {
    out.integer(rows.len() as i64);
    if rows.len() == 0 {
        return ctx.delete(key).map(drop);
    }

    ctx.count_changes(rows.len());
    let mut list = List::new(key);
    while rows.len() > 0 {
        let mut items = Found::default();
        rows.visit(ctx.steps().budget(), |row| items.push(row.name))?;
        list.push_step(ctx, &items)?;
    }
    list.store(ctx)?;
    ctx.notify(key, Class::List, "sortstore");
    Ok(())
}
