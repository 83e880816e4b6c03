//! Reads and mutates recipes, the one-line case descriptions that `sim/src/cli/recipe.rs` defines.

use crate::simulator::Details;
use anyhow::{Context, Result, bail};
use fastrand::Rng;
use std::path::Path;

/// The committed corpus, relative to the repository root.
pub const COMMITTED: &str = "corpus/sim/search/corpus.recipes";
/// A longer recipe loses an edit whenever it gains one.
const EDITS_MAX: usize = 12;
/// How far a fault moves, in disk operations.
const MOVE_MAX: i64 = 8;
/// How closely an added fault follows another one, in disk operations. This is about the length of a recovery.
const FOLLOW_MAX: u64 = 30;
/// Repeated entries are picked more often.
const MUTATIONS: [&str; 14] = [
    "world", "world", "world", "option", "option", "splice", "splice", "drop", "reopen", "schedule", "fault", "fault",
    "move", "delay",
];

/// Reads a file with one recipe per line, skipping blank lines and `#` comments.
pub fn read(path: &Path) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    parse(&text).with_context(|| format!("{} is not a corpus", path.display()))
}

fn parse(text: &str) -> Result<Vec<String>> {
    let is_number = |word: &str| word.parse::<u64>().is_ok();
    let is_edit =
        |word: &&str| word.split_once('=').is_some_and(|(name, at)| MUTATIONS.contains(&name) && is_number(at));

    let mut recipes = Vec::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match &words[..] {
            [] => {}
            [first, ..] if first.starts_with('#') => {}
            [_, seed, edits @ ..] if is_number(seed) && edits.iter().all(is_edit) => recipes.push(words.join(" ")),
            _ => bail!("line {number} must be a profile, a seed and edits, such as `engine 7 world=3`"),
        }
    }
    Ok(recipes)
}

pub fn profile(recipe: &str) -> &str {
    recipe.split(' ').next().unwrap_or_default()
}

/// Returns a variation of `recipe`, whose run had these `details`.
pub fn mutate(recipe: &str, details: &Details, random: &mut Rng) -> String {
    let mut words: Vec<String> = recipe.split(' ').map(str::to_owned).collect();
    let mut edits = words.split_off(2);
    for _ in 0..random.usize(1..=2) {
        if edits.len() >= EDITS_MAX {
            edits.remove(random.usize(..edits.len()));
        }
        while try_mutation(&mut edits, details, random).is_none() {}
    }
    [words, edits].concat().join(" ")
}

/// Applies a random mutation, or returns `None` if it does not fit the case.
fn try_mutation(edits: &mut Vec<String>, details: &Details, random: &mut Rng) -> Option<()> {
    let name = random.choice(MUTATIONS)?;
    let number = match name {
        "move" => {
            let edit = edits.iter_mut().rfind(|edit| edit.starts_with("fault="))?;
            let io: u64 = edit.split_once('=')?.1.parse().ok()?;
            *edit = format!("fault={}", io.saturating_add_signed(random.i64(-MOVE_MAX..=MOVE_MAX)));
            return Some(());
        }
        "fault" if details.ios == 0 => return None,
        "fault" if random.bool() => random.choice(&details.fault_ios)? + random.u64(1..=FOLLOW_MAX),
        "fault" => random.u64(..details.ios),
        "delay" if details.switch_points == 0 => return None,
        "delay" => random.u64(..details.switch_points),
        _ => random.u64(1..1_000_000),
    };

    let edit = format!("{name}={number}");
    match edits.iter_mut().find(|earlier| earlier.starts_with(name)) {
        Some(overridden) if matches!(name, "world" | "schedule") => *overridden = edit,
        _ => edits.push(edit),
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edited_files_parse_and_a_typo_names_its_line() {
        assert_eq!(parse("\u{feff}aof 1\r\n\n # note\naof\t2  world=3 ").unwrap(), ["aof 1", "aof 2 world=3"]);
        assert!(parse("aof 1\naof 6 wrld=1").unwrap_err().to_string().starts_with("line 2 "));
    }

    #[test]
    fn recipes_stay_short_and_gain_no_fault_that_the_case_forbids() {
        let mut random = Rng::with_seed(1);
        let mut recipe = "engine 7".to_owned();
        for _ in 0..1000 {
            recipe = mutate(&recipe, &Details::default(), &mut random);
            assert!(recipe.starts_with("engine 7 ") && recipe.matches('=').count() <= EDITS_MAX, "{recipe}");
            assert!(!recipe.contains("fault") && !recipe.contains("delay"), "{recipe}");
        }
    }
}
