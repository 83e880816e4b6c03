//! Dumps a table's footer, properties, index and block entries.

use crate::output::{Output, escape};
use aidb_engine::KeyRing;
use aidb_engine::base::key::Tag;
use aidb_engine::lsm::table::format::BlockHandle;
use aidb_engine::lsm::table::salvage::Salvage;
use aidb_env::Env;
use std::path::Path;

/// Prints up to `limit` entries of table `number`. Returns false if it is corrupt.
pub(super) fn print(
    out: &mut Output,
    path: &Path,
    number: u64,
    keys: Option<&KeyRing>,
    limit: usize,
) -> Result<bool, String> {
    let mut table = Salvage::open(&Env::current(), path, number, keys).map_err(|error| error.to_string())?;
    out.line(&format!("# table {number}, {} bytes", table.file_bytes()))?;
    print_metadata(out, &table)?;
    let mut remaining = limit;
    let mut print_error = None;
    out.line("# sequence number\tkind\tkey\tvalue")?;
    let result = table.blocks(&mut |handle, block| {
        if remaining == 0 || !out.is_open() {
            return Ok(());
        }
        let mut key = Vec::new();
        let mut print = || -> Result<(), String> {
            out.line(&format!("# offset {}: block of {} bytes, {} entries", handle.offset, handle.bytes, block.len()))?;
            for position in 0..block.len().min(remaining) {
                let (tag, value) = block.read(position, &mut key)?;
                out.line(&format!(
                    "{}\t{:?}\t{}\t{}",
                    tag.seq(),
                    tag.kind(),
                    escape(&key),
                    escape(&block.bytes()[value])
                ))?;
            }
            remaining -= block.len().min(remaining);
            Ok(())
        };
        print_error = print_error.take().or(print().err());
        Ok(())
    });
    result.map_err(|error| error.to_string())?;
    print_error.map_or(Ok(()), Err)?;

    for problem in table.problems() {
        let key = |key: &Option<Vec<u8>>, placeholder: &str| key.as_deref().map_or(placeholder.to_owned(), escape);
        let after = key(&problem.after, "the first");
        let before = key(&problem.before, "the last");
        let keys = if problem.loses_entries { format!(", keys from {after} to {before}") } else { String::new() };
        let offset = problem.offset;
        let bytes = problem.bytes;
        out.line(&format!("# offset {offset}: {bytes} bytes are damaged{keys}: {}", problem.what))?;
    }
    Ok(table.problems().is_empty())
}

fn print_metadata(out: &mut Output, table: &Salvage) -> Result<(), String> {
    let part = |part: BlockHandle| match part.bytes {
        0 => "none".to_owned(),
        bytes => format!("offset {} of {bytes} bytes", part.offset),
    };
    if let Some(footer) = table.footer() {
        out.line(&format!(
            "# footer: {} entries, {} of them tombstones, {} bytes of keys and values, sequence numbers {} to {}",
            footer.entries, footer.tombstones, footer.raw_bytes, footer.seq_min, footer.seq_max
        ))?;
        if let Some(info) = table.info().filter(|info| info.key_id != 0) {
            out.line(&format!("# encrypted with key {}", info.key_id))?;
        }
        out.line(&format!("# data: {} blocks, {} bytes", footer.blocks, footer.data_bytes))?;
        out.line(&format!("# filter: {}, {} bits per key", part(footer.filter), footer.filter_bits_per_key))?;
        out.line(&format!("# index: {}", part(footer.index)))?;
        out.line(&format!("# range tombstones: {}", part(footer.range_tombstones)))?;
        out.line(&format!("# properties: {}", part(footer.properties)))?;
    }

    for range in table.ranges() {
        let end = if range.end.is_empty() { "the end".to_owned() } else { escape(&range.end) };
        let seqs: Vec<String> = range.seqs.iter().map(ToString::to_string).collect();
        out.line(&format!("# range deleted: {} to below {end}, at {}", escape(&range.begin), seqs.join(" and ")))?;
    }

    if let Some(properties) = table.properties() {
        let format_internal_key = |(key, tag): &(Vec<u8>, Tag)| format!("{} {tag:?}", escape(key));
        out.line(&format!("# smallest: {}", format_internal_key(&properties.smallest)))?;
        out.line(&format!("# largest: {}", format_internal_key(&properties.largest)))?;
    }
    Ok(())
}
