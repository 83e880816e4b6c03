//! `LCS`: the longest common subsequence of two strings.
//!
//! Uses the standard dynamic programming table, with one row per byte of the first string, and backtracks from the last
//! cell.
//!
//! **Limits:** the table takes 4 bytes for each pair of bytes, at most 512 MiB. The time is proportional to its size.
//!
//! Source: `lcsCommand` of Redis 7.0, also for the choice among several longest subsequences, and for the division into
//! ranges.

use super::{STRING_BYTES_MAX, Text};
use crate::command::db::{Ctx, Use};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::number::integer;
use crate::command::registry::{Keys, READONLY, STRING};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("lcs", lcs, "key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]",
        Keys::Range { first: 1, last: 2, step: 1 }, READONLY)
        .docs(STRING, "7.0.0", "O(N*M) for strings of N and M bytes",
            "Computes the longest common subsequence of two strings."),
];

#[derive(Default)]
struct Options {
    len: bool,
    idx: bool,
    with_match_len: bool,
    match_len_min: usize,
}

impl Options {
    fn parse(args: &[&[u8]]) -> Result<Options, Failure> {
        let mut options = Options::default();
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"len" => options.len = true,
                b"idx" => options.idx = true,
                b"withmatchlen" => options.with_match_len = true,
                b"minmatchlen" => options.match_len_min = usize::try_from(integer(rest.value()?)?).unwrap_or(0),
                _ => return Err(Failure::SYNTAX),
            }
        }

        if options.len && options.idx {
            return Err(Failure::Text("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(options)
    }
}

/// The LCS length for every pair of prefixes.
struct Table {
    lengths: Vec<u32>,
    row_len: usize,
}

impl Table {
    fn new(ctx: &Ctx<'_>, a: &[u8], b: &[u8]) -> Result<Table, Failure> {
        let row_len = b.len() + 1;
        let cells = (a.len() + 1).saturating_mul(row_len);
        if cells.saturating_mul(4) as u64 > STRING_BYTES_MAX {
            return Err(Failure::Text("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
        }

        ctx.reserve(Use::Scratch, cells * size_of::<u32>())?.keep();
        let mut lengths = vec![0u32; cells];
        for i in 1..=a.len() {
            for j in 1..=b.len() {
                lengths[i * row_len + j] = if a[i - 1] == b[j - 1] {
                    lengths[(i - 1) * row_len + j - 1] + 1
                } else {
                    lengths[(i - 1) * row_len + j].max(lengths[i * row_len + j - 1])
                };
            }
        }
        Ok(Table { lengths, row_len })
    }

    fn at(&self, i: usize, j: usize) -> u32 {
        self.lengths[i * self.row_len + j]
    }
}

/// A common substring: its start in each string, and its length.
type Match = (usize, usize, usize);

/// Backtracks through the table. Returns the subsequence and its matching ranges, last range first.
fn backtrack(table: &Table, a: &[u8], b: &[u8]) -> (Vec<u8>, Vec<Match>) {
    let mut i = a.len();
    let mut j = b.len();
    let mut common = Vec::new();
    let mut matches = Vec::<Match>::new();
    while i > 0 && j > 0 {
        if a[i - 1] == b[j - 1] {
            common.push(a[i - 1]);
            // If the previous match starts right after this byte, extend it backwards.
            let after = matches.pop_if(|(in_a, in_b, _)| (*in_a, *in_b) == (i, j)).map_or(0, |(.., len)| len);
            i -= 1;
            j -= 1;
            matches.push((i, j, after + 1));
        } else if table.at(i - 1, j) > table.at(i, j - 1) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    common.reverse();
    (common, matches)
}

fn reply_range(out: &mut Encoder, start: usize, len: usize) {
    out.array(2);
    out.integer(start as i64);
    out.integer((start + len - 1) as i64);
}

fn lcs(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut read = |key: &[u8]| {
        let Some(object) = ctx.get(key)? else { return Ok(Vec::new()) };
        match Text::of(&object) {
            Ok(Text::Whole(value)) => Ok(value.to_vec()),
            Ok(Text::Chunks(chunks)) => chunks.to_vec(ctx),
            Err(_) => Err(data_errors::LCS_NEEDS_STRINGS),
        }
    };
    let a = read(args[1])?;
    let b = read(args[2])?;
    let options = Options::parse(&args[3..])?;
    let table = Table::new(ctx, &a, &b)?;
    let len = i64::from(table.at(a.len(), b.len()));
    if options.len {
        out.integer(len);
        return Ok(());
    }

    let (common, mut matches) = backtrack(&table, &a, &b);
    if !options.idx {
        out.bulk(&common);
        return Ok(());
    }

    matches.retain(|&(_, _, len)| len >= options.match_len_min);
    out.map(2);
    out.bulk(b"matches");
    out.array(matches.len());
    for (in_a, in_b, len) in matches {
        out.array(if options.with_match_len { 3 } else { 2 });
        reply_range(out, in_a, len);
        reply_range(out, in_b, len);
        if options.with_match_len {
            out.integer(len as i64);
        }
    }

    out.bulk(b"len");
    out.integer(len);
    Ok(())
}
