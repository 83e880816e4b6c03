//! The mark of a directory: the release that its data needs, and the feature for which it does.

use crate::{Failure, keys};
use aidb::Release;
use aidb_engine::lsm::crypt::{FileKey, FileKind};
use aidb_engine::lsm::manifest::format::{decode_current, decode_file, key_header};
use std::path::Path;

pub const FILE: &str = "mark.txt";

/// Says that each engine of the fixture in `case` has this mark.
pub fn note(case: &Path, release: Release, feature: &str) -> Result<(), Failure> {
    Ok(std::fs::write(case.join(FILE), format!("{release}\t{feature}\n"))?)
}

/// Checks that the engine in `dir` has the mark of its fixture, if that has one.
pub fn check(case: &Path, dir: &Path) -> Result<(), Failure> {
    let Ok(line) = std::fs::read_to_string(case.join(FILE)) else { return Ok(()) };
    let (release, feature) = line.trim_end().split_once('\t').ok_or("a mark without a feature")?;

    let number = decode_current(&std::fs::read(dir.join("CURRENT"))?).or(Err("CURRENT is corrupt"))?;
    let path = dir.join(format!("MANIFEST-{number:06}"));
    let bytes = std::fs::read(&path)?;
    let keys = keys(case)?;
    let header = key_header(&bytes, number).or(Err("the MANIFEST's header is corrupt"))?;
    let key =
        header.map(|header| FileKey::open(keys.as_ref(), FileKind::Manifest, number, header, &path)).transpose()?;
    let (edits, _) = decode_file(&bytes, number, key.as_ref()).or(Err("the MANIFEST is corrupt"))?;

    let mark = edits[0].mark.as_ref().ok_or_else(|| format!("{} has lost its mark", dir.display()))?;
    let is_own = mark.release == release && mark.feature == feature;
    if is_own || mark.feature == format!("compact-wal (and {release} for {feature})") {
        return Ok(());
    }
    Err(format!("the mark is not that of {release} for {feature}: {mark:?}").into())
}
