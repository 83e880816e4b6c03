//! `SORT`: sorts the elements of a list, set or sorted set, or returns the values of other keys for each of them.
//!
//! A pattern derives a key from each element by substituting the element for the first `*`, and may end with `->` and a
//! hash field. These keys are unknown until the elements have been read, so they are locked while the command runs.
//!
//! Source: `sort.c` of Redis 7, for the order of checks, the error texts, and the order of equal elements.

use crate::command::db::Class;
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::format::Kind;
use crate::command::model::refusals;
use crate::command::registry::keys::{Begin, Find, KeySpec, OnKey};
use crate::command::registry::{DENYOOM, GENERIC, Keys, REACHES, READONLY, WRITE, acl};
use crate::command::types::hash;
use crate::command::types::list::{End, List};
use crate::command::types::member_table::Table;
use crate::command::types::string::Text;
use crate::command::types::zset::{Zset, parse_score};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;
use std::cmp::Ordering;
use std::ops::ControlFlow;

const CATEGORIES: u32 = acl::SET | acl::SORTEDSET | acl::LIST | acl::DANGEROUS;

const SORTED: KeySpec =
    KeySpec { uses: "RO access", begin: Begin::Index(1), find: Find::Range { last: 0, step: 1, limit: 0 } };
const REACHED: KeySpec = KeySpec { uses: "RO access", begin: Begin::Unknown, find: Find::Unknown };
const STORED: KeySpec = KeySpec { uses: "OW update", begin: Begin::Unknown, find: Find::Unknown };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("sort", |ctx, args, out| sort(ctx, args, true, out),
        "key [BY pattern] [LIMIT offset count] [GET pattern]+ [ASC|DESC] [ALPHA] [STORE destination]",
        Keys::Found(|args, found| keys(args, true, found)), WRITE | DENYOOM | REACHES)
        .docs(GENERIC, "1.0.0", "O(N*log(N))", "Returns or stores the elements of a list, set or sorted set in order.")
        .categories(CATEGORIES).key_specs(&[SORTED, REACHED, STORED]),
    Command::new("sort_ro", |ctx, args, out| sort(ctx, args, false, out),
        "key [BY pattern] [LIMIT offset count] [GET pattern]+ [ASC|DESC] [ALPHA]",
        Keys::Found(|args, found| keys(args, false, found)), READONLY | REACHES)
        .docs(GENERIC, "7.0.0", "O(N*log(N))", "Returns the elements of a list, set or sorted set in order.")
        .categories(CATEGORIES).key_specs(&[SORTED, REACHED]),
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
    fn parse(args: &[&'a [u8]], stores: bool) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alphabetic = true,
                b"limit" => options.limit = Some(rest.limit()?),
                b"store" if stores => options.target = Some(rest.value()?),
                b"by" => options.by = Some(Pattern::parse(rest.value()?)),
                b"get" => options.get.push(Pattern::parse(rest.value()?)),
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Refuses patterns unless the client may read every key, because the keys follow from the elements.
    fn check_rights(&self, ctx: &Ctx<'_>, args: &[&[u8]]) -> Result<(), Failure> {
        let option = match self.by {
            Some(Pattern::Key { .. }) => "BY",
            _ if !self.get.is_empty() => "GET",
            _ => return Ok(()),
        };
        let may_read = ctx.rights().is_none_or(|rights| rights.reads_all_keys(args));
        if may_read { Ok(()) } else { Err(Failure::Message(refusals::SORT_DENIED.fill(&[&option]))) }
    }

    /// Returns the requested part of `len` elements: the number to skip, and the number to return.
    fn window(&self, len: usize) -> (usize, usize) {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let offset = usize::try_from(offset).unwrap_or(if offset < 0 { 0 } else { len }).min(len);
        (offset, usize::try_from(count).unwrap_or(usize::MAX).min(len - offset))
    }
}

/// Finds the keys that a request names.
fn keys(args: &[&[u8]], stores: bool, found: OnKey<'_>) {
    if args.len() > 1 {
        found(1, "RO access");
    }
    if !stores {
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

/// A pattern for each element.
#[derive(Clone, Copy)]
enum Pattern<'a> {
    /// The element itself.
    Element,
    /// A constant, without a `*`. It gives no value.
    Constant,
    /// A key, with the parts of its name before and after the element; or a field of the hash at that key.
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
                Text::Pieces(pieces) => Ok(Some(pieces.to_vec(ctx)?)),
            },
            _ => Ok(None),
        }
    }
}

/// Reads a key's elements. If `keeps_order` is set, no sorting follows, so only the `LIMIT` range is returned.
fn read(ctx: &mut Ctx<'_>, key: &[u8], keeps_order: bool, options: &Options<'_>) -> Result<Vec<Vec<u8>>, Failure> {
    let mut found = Vec::new();
    let backward = keeps_order && options.descending;
    let window = |len: u64| if keeps_order { options.window(len as usize) } else { (0, len as usize) };
    match ctx.header(key)?.map(|header| header.kind) {
        None => {}
        Some(Kind::List) => {
            let Some(list) = List::open(ctx, key)? else { return Ok(found) };
            let (offset, count) = window(list.len());
            if count > 0 {
                let offset = offset as u64;
                let (index, end) = if backward { (list.len() - 1 - offset, End::Right) } else { (offset, End::Left) };
                list.range(ctx, index, count as u64, end, &mut |element| found.push(element.to_vec()))?;
            }
        }
        Some(Kind::Zset) => {
            let Some(mut zset) = Zset::open(ctx, key)? else { return Ok(found) };
            let (offset, count) = window(zset.len());
            zset.visit_ranks(offset as u64, count as u64, backward, &mut |_, name| {
                found.push(name.to_vec());
                ControlFlow::Continue(())
            })?;
        }
        Some(Kind::Set) => {
            if let Some(table) = Table::open(ctx, key, Kind::Set)? {
                table.walk(ctx, 0, &mut |_, member, _| {
                    found.push(member.to_vec());
                    ControlFlow::Continue(())
                })?;
            }
            if keeps_order {
                let (offset, count) = options.window(found.len());
                found = found.split_off(offset);
                found.truncate(count);
            }
        }
        Some(_) => return Err(Failure::WRONG_TYPE),
    }
    Ok(found)
}

/// Parses a number as `strtod` does: up to the first NUL, and an empty text is zero.
fn weight(text: &[u8]) -> Result<f64, Failure> {
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    let number = if text.is_empty() { Some(0.0) } else { parse_score(text.trim_ascii_start()) };
    number.ok_or(data_errors::SORT_WEIGHT_NOT_FLOAT)
}

/// Sorts elements, by the values for their pattern or by themselves.
fn sort_elements(ctx: &mut Ctx<'_>, elements: Vec<Vec<u8>>, options: &Options<'_>) -> Result<Vec<Vec<u8>>, Failure> {
    let directed = |order: Ordering| if options.descending { order.reverse() } else { order };
    let mut weighted = Vec::with_capacity(elements.len());
    for element in elements {
        let text = match &options.by {
            Some(by) => by.read(ctx, &element)?,
            None => Some(element.clone()),
        };
        weighted.push((text, element));
    }

    if options.alphabetic {
        weighted.sort_by(|a, b| directed(a.0.cmp(&b.0)));
        return Ok(weighted.into_iter().map(|(_, element)| element).collect());
    }

    let number = |(text, element): (Option<Vec<u8>>, _)| Ok((text.map_or(Ok(0.0), |text| weight(&text))?, element));
    let mut numbered = weighted.into_iter().map(number).collect::<Result<Vec<(f64, Vec<u8>)>, Failure>>()?;
    let compare = |a: &(f64, Vec<u8>), b: &(f64, Vec<u8>)| a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal);
    numbered.sort_by(|a, b| directed(compare(a, b).then_with(|| a.1.cmp(&b.1))));
    Ok(numbered.into_iter().map(|(_, element)| element).collect())
}

/// Implements `SORT`, or `SORT_RO` if `stores` is false.
fn sort(ctx: &mut Ctx<'_>, args: &[&[u8]], stores: bool, out: &mut Encoder) -> Outcome {
    let mut options = Options::parse(&args[2..], stores)?;
    options.check_rights(ctx, args)?;
    let key = args[1];
    // Only the read of the elements counts as a hit or a miss.
    ctx.reads(false);
    let mut keeps_order = matches!(options.by, Some(Pattern::Constant | Pattern::Element));

    // Stored results and those for scripts need a defined order, which sets do not have.
    let needs_order = (options.target.is_some() || ctx.is_called())
        && ctx.header(key)?.is_some_and(|header| header.kind == Kind::Set);
    if keeps_order && needs_order {
        keeps_order = false;
        options.by = None;
        options.alphabetic = true;
    }

    ctx.reads(true);
    let mut elements = read(ctx, key, keeps_order, &options)?;
    if needs_order && options.alphabetic && options.by.is_some() {
        // Members with equal weights keep this order.
        elements.sort_unstable();
    }

    if !keeps_order {
        elements = sort_elements(ctx, elements, &options)?;
        let (offset, count) = options.window(elements.len());
        elements = elements.split_off(offset);
        elements.truncate(count);
    }

    let mut found = Vec::with_capacity(elements.len() * options.get.len().max(1));
    for element in elements {
        if options.get.is_empty() {
            found.push(Some(element));
        } else {
            for pattern in &options.get {
                found.push(pattern.read(ctx, &element)?);
            }
        }
    }

    match options.target {
        Some(target) => {
            ctx.reads(false);
            store(ctx, target, &found, out)
        }
        None => {
            out.array(found.len());
            for found in &found {
                match found {
                    Some(found) => out.bulk(found),
                    None => out.null(),
                }
            }
            Ok(())
        }
    }
}

/// Stores the result as a list, or removes the key if it is empty. Replies with the length.
fn store(ctx: &mut Ctx<'_>, key: &[u8], found: &[Option<Vec<u8>>], out: &mut Encoder) -> Outcome {
    if !found.is_empty() {
        let items: Vec<&[u8]> = found.iter().map(|found| found.as_deref().unwrap_or_default()).collect();
        let mut list = List::new(key);
        list.push(ctx, End::Right, &items)?;
        list.store(ctx)?;
        ctx.notify(key, Class::List, "sortstore");
    } else {
        ctx.delete(key)?;
    }
    out.integer(found.len() as i64);
    Ok(())
}
