//! Suggests the known name that is most similar to an unknown one.

use super::PARAMETERS;

/// Returns the error for an unknown parameter `name`, with a suggestion.
pub(crate) fn unknown(name: &str) -> String {
    let names: Vec<&str> = PARAMETERS.iter().map(|parameter| parameter.name).collect();
    match nearest(name, &names) {
        Some(suggestion) => format!("there is no setting \"{name}\"; did you mean \"{suggestion}\"?"),
        None => format!("there is no setting \"{name}\"; --help lists them all"),
    }
}

/// Returns the name that is most similar to `typo`, if it is similar enough.
pub(crate) fn nearest<'n>(typo: &str, names: &[&'n str]) -> Option<&'n str> {
    let best = names.iter().map(|name| (edit_distance(typo.as_bytes(), name.as_bytes()), *name)).min()?;
    (best.0 <= 1 + typo.len().min(12) / 4).then_some(best.1)
}

/// Returns the Levenshtein distance between `a` and `b`.
fn edit_distance(a: &[u8], b: &[u8]) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.iter().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let replaced = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}
