//! Dumps the records in a blob file.

use crate::output::{Output, escape};
use aidb_engine::KeyRing;
use aidb_engine::lsm::cache::BlockCache;
use aidb_engine::lsm::values::ValueFile;
use aidb_env::Env;
use std::path::Path;

/// Prints up to `limit` values from file `number`. Returns false if it is corrupt.
pub(super) fn print(
    out: &mut Output,
    path: &Path,
    number: u64,
    keys: Option<&KeyRing>,
    limit: usize,
) -> Result<bool, String> {
    let file = match ValueFile::open(&Env::current(), path, number, keys, BlockCache::new(0)) {
        Ok(file) => file,
        Err(error) => {
            out.line(&format!("# {error}"))?;
            return Ok(false);
        }
    };
    let info = file.info();
    out.line(&format!("# blob file {number}, {} bytes, {} values", info.file_bytes, info.records))?;
    out.line("# offset\tbytes\tkey\tvalue")?;
    let mut remaining = limit;
    let mut print_error = None;
    let result = file.records(&mut |reference, key, value| {
        if remaining > 0 && out.is_open() {
            let line = format!("{}\t{}\t{}\t{}", reference.offset, reference.bytes, escape(key), escape(value));
            print_error = print_error.take().or(out.line(&line).err());
            remaining -= 1;
        }
        Ok(())
    });

    print_error.map_or(Ok(()), Err)?;
    if let Err(error) = &result {
        out.line(&format!("# {error}"))?;
    }
    Ok(result.is_ok())
}
