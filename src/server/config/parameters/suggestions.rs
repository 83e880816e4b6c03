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
    let best = names.iter().map(|name| (strsim::levenshtein(typo, name), *name)).min()?;
    (best.0 <= 1 + typo.len().min(12) / 4).then_some(best.1)
}
