//! The stored state of a search: one JSON line for each case, appended as soon as it has run.
//!
//! A record's features are valid only for its build. Any other build replays the recipe to measure them again.

use super::corpus::{Corpus, Entry};
use crate::coverage::Instrumented;
use crate::store::Store;
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};

const FILE: &str = "journal.jsonl";

#[derive(Serialize, Deserialize)]
pub enum Record<E> {
    Kept {
        build: u64,
        entry: E,
    },
    /// A stored case that passed without reaching anything new.
    Redundant {
        build: u64,
        recipe: String,
    },
    /// A case that every search retries until it passes.
    Failed {
        recipe: String,
    },
}

pub struct Journal(File);

/// The contents of a journal, as they apply to one build.
pub struct Stored {
    pub corpus: Corpus,
    /// The recipes that have passed on this build.
    pub passed: HashSet<String>,
    pub failed: Vec<String>,
    /// The recipes that other builds have kept.
    pub outdated: Vec<String>,
}

impl Journal {
    pub fn open(store: &Store, built: &Instrumented) -> Result<(Journal, Stored)> {
        let file = File::options().read(true).append(true).create(true).open(store.dir().join(FILE));
        let file = file.with_context(|| format!("cannot open {store}/{FILE}"))?;
        let corpus = Corpus::new(built.is_product.len());
        let mut stored = Stored { corpus, passed: HashSet::new(), failed: Vec::new(), outdated: Vec::new() };

        for line in BufReader::new(&file).split(b'\n') {
            let (build, recipe) = match serde_json::from_slice::<Record<Entry>>(&line?) {
                Ok(Record::Kept { build, entry }) => {
                    let recipe = entry.recipe.clone();
                    if build == built.id {
                        stored.corpus.insert(entry);
                    } else {
                        stored.outdated.push(recipe.clone());
                    }
                    (build, recipe)
                }
                Ok(Record::Redundant { build, recipe }) => {
                    stored.outdated.retain(|outdated| *outdated != recipe);
                    (build, recipe)
                }
                Ok(Record::Failed { recipe }) => {
                    stored.failed.push(recipe);
                    continue;
                }
                // A killed search may leave an incomplete line.
                Err(error) if error.is_eof() => continue,
                Err(error) => return Err(error).context(format!("{store}/{FILE} is corrupt; delete it")),
            };

            stored.failed.retain(|failed| *failed != recipe);
            if build == built.id {
                stored.passed.insert(recipe);
            }
        }
        Ok((Journal(file), stored))
    }

    pub fn append(&mut self, record: &Record<&Entry>) -> Result<()> {
        // The newline comes first, so that it terminates any incomplete line.
        let line = format!("\n{}", serde_json::to_string(record)?);
        self.0.write_all(line.as_bytes()).with_context(|| format!("cannot write {FILE}"))
    }
}
