//! `sim trials`: the worker process of `cargo mutate`.
//!
//! Each line of the input is a profile and a seed, such as `engine 7`. The answer is a line with `passed HASH` or
//! `failed VIOLATION`.

use crate::profile::Profile;
use std::collections::BTreeSet;

/// Answers requests until the input ends.
pub(super) fn serve() -> Result<(), String> {
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| format!("cannot read the input: {error}"))?;
        let (profile, seed) = parse(&line)?;
        let outcome = profile.case(seed, &BTreeSet::new()).run().outcome;
        match outcome.violation {
            Some(violation) => println!("failed {}", violation.to_string().replace('\n', " ")),
            None => println!("passed {:016x}", outcome.hash),
        }
    }
    Ok(())
}

fn parse(request: &str) -> Result<(Profile, u64), String> {
    let malformed = || format!("'{request}' is not a profile and a seed, such as 'engine 7'");
    let (name, seed) = request.split_once(' ').ok_or_else(malformed)?;
    let profile: Profile = name.parse()?;
    Ok((profile, seed.parse().map_err(|_| malformed())?))
}
