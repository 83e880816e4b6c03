//! Internal keys that a killed server leaves behind, and that a later release must recognize and delete.

use crate::{Failure, hex, unhex};
use aidb::{DB, Options};
use std::path::Path;

pub const FILE: &str = "leftovers.txt";

/// Records the keys in the engine at `dir` that are leftovers, and returns how many there are.
pub fn note(case: &Path, dir: &Path, is_leftover: impl Fn(&[u8]) -> bool) -> Result<usize, Failure> {
    let mut lines = Vec::new();
    for key in DB::open_read_only(dir, Options::default())?.iter().keys() {
        let key = key?;
        if is_leftover(&key) {
            lines.push(hex(&key) + "\n");
        }
    }
    std::fs::write(case.join(FILE), lines.concat())?;
    Ok(lines.len())
}

/// Fails if the engine at `dir`, which may be running, still has one of the fixture's leftovers.
pub fn check_deleted(case: &Path, dir: &Path) -> Result<(), Failure> {
    let Ok(lines) = std::fs::read_to_string(case.join(FILE)) else { return Ok(()) };
    let view = DB::open_read_only(dir, Options::default())?;
    for line in lines.lines() {
        let key = unhex(line).ok_or("a leftover key is not hexadecimal")?;
        if view.contains_key(&key)? {
            return Err(format!("the leftover key \"{}\" was not deleted", key.escape_ascii()).into());
        }
    }
    Ok(())
}
