//! Stores function libraries received from a log, a file or a master.

use crate::command::db::format::{encode_library, function_key, function_keys};
use crate::persistence::rdb;
use aidb_engine::lsm::WriteBatch;

/// Adds the effect of a `FUNCTION` request to `writes`. The resulting writes are idempotent.
///
/// # Errors
/// Fails if the request is malformed or contains an invalid library.
pub(in crate::command) fn put_functions(writes: &mut WriteBatch, args: &[&[u8]]) -> Result<(), String> {
    let subcommand = args.get(1).map(|name| name.to_ascii_lowercase()).unwrap_or_default();
    let operands = args.get(2..).unwrap_or_default();

    match (subcommand.as_slice(), operands) {
        (b"load", [.., code]) => put_library(writes, code)?,
        (b"delete", [name]) => writes.delete(function_key(name)),
        (b"flush", _) => delete_libraries(writes),
        (b"restore", [payload, policy @ ..]) => {
            if !rdb::is_whole(payload) {
                return Err("corrupt function payload".to_owned());
            }
            if policy.first().is_some_and(|policy| policy.eq_ignore_ascii_case(b"flush")) {
                delete_libraries(writes);
            }

            let libraries = rdb::read_libraries(payload).map_err(|error| error.to_string())?;
            for code in &libraries {
                put_library(writes, code)?;
            }
        }
        (other, _) => return Err(format!("unknown command 'FUNCTION {}'", String::from_utf8_lossy(other))),
    }
    Ok(())
}

fn put_library(writes: &mut WriteBatch, code: &[u8]) -> Result<(), String> {
    let name = library_name(code).ok_or("function library has no name")?;
    writes.put(function_key(name), encode_library(code));
    Ok(())
}

fn delete_libraries(writes: &mut WriteBatch) {
    let (low, high) = function_keys();
    writes.delete_range(low..high);
}

/// Extracts a library's name from its shebang line, `#!lua name=..`.
pub(in crate::command) fn library_name(code: &[u8]) -> Option<&[u8]> {
    let line = code.strip_prefix(b"#!")?.split(|&byte| byte == b'\n').next()?;
    let name = line.split(|&byte| byte == b' ').find_map(|word| word.strip_prefix(b"name="))?;
    if name.is_empty() { None } else { Some(name) }
}
