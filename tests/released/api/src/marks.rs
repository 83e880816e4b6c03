//! The mark of a directory: the release that its data needs, and the feature for which it does.

use crate::{Failure, options};
use aidb::{DB, Options, Release};
use std::path::Path;

pub const FILE: &str = "mark.txt";

/// Says that each engine of the fixture in `case` has this mark.
pub fn note(case: &Path, release: Release, feature: &str) -> Result<(), Failure> {
    Ok(std::fs::write(case.join(FILE), format!("{release}\t{feature}\n"))?)
}

/// Checks that the engine in `dir` has the mark of its fixture, if that has one. It is refused for the oldest release, with the reason.
pub fn check(case: &Path, dir: &Path) -> Result<(), Failure> {
    let Ok(line) = std::fs::read_to_string(case.join(FILE)) else { return Ok(()) };
    let (release, feature) = line.trim_end().split_once('\t').ok_or("a mark without a feature")?;
    let reason = format!("needs release {release}, for the feature {feature},");

    let options = Options { compatible_with: Some(Release::V0_1_0), merge_operator: None, ..options(case)? };
    match DB::open(dir, options) {
        Err(why) if why.to_string().contains(&reason) => Ok(()),
        Err(why) => Err(format!("the mark is not that of {release} for {feature}: {why}").into()),
        Ok(_) => Err(format!("{} has lost its mark", dir.display()).into()),
    }
}
