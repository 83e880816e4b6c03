//! The client workload as plain, shrinkable data: command batches and a few other operations.
//!
//! A command is written as a user would type it, with these shorthands:
//!
//! | word | stands for |
//! |---|---|
//! | `e3..9` | the words `e3` to `e9` |
//! | `v*300` | `vvv..`, 300 bytes |
//! | `m3..9@5` | `5 m3 6 m4` and so on: members with growing scores |
//! | `f3..9=v` | `f3 v f4 v` and so on: fields with one value |

use crate::profile::engine::case::{End, EngineOptions};
use crate::profile::steps::{self, Step as Any, Work};
use serde::{Deserialize, Serialize};

/// The number of databases.
pub const DATABASES: usize = 3;

/// The storage backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// The engine, with everything on disk.
    #[default]
    Engine,
    /// In memory, with an append-only file that is loaded at startup.
    Log {
        /// Whether the log begins with a snapshot instead of commands after a rewrite.
        snapshot: bool,
    },
    /// In memory, with snapshots only.
    Snapshots,
}

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Executes commands as one batch.
    Batch {
        /// The database.
        db: u8,
        /// The commands.
        commands: Vec<String>,
        /// Whether the client waits until its writes survive a power loss.
        sync: bool,
    },
    /// Watches keys, pauses, and then executes the commands unless a watched key has changed.
    Exec {
        /// The database.
        db: u8,
        /// The keys.
        watch: Vec<String>,
        /// How long the client pauses, in microseconds.
        pause_us: u32,
        /// The commands.
        commands: Vec<String>,
    },
    /// Executes a command that blocks if its keys are empty.
    Wait {
        /// The database.
        db: u8,
        /// The command, with its timeout.
        command: String,
        /// How long the client waits before disconnecting, in microseconds.
        patience_us: u32,
    },
    /// Writes a snapshot of all databases.
    Save,
    /// Writes a snapshot and loads it, replacing all databases.
    Reload,
    /// Rewrites the command log, if there is one.
    Rewrite,
    /// Removes expired keys.
    Maintain {
        /// The maximum number of keys to remove per database.
        limit: u8,
    },
    /// Advances the commands' clock.
    Clock {
        /// The amount, in milliseconds.
        ms: u32,
    },
    /// Makes all earlier writes survive a power loss.
    Sync,
    /// Flushes the memtables.
    Flush,
    /// Compacts the whole database.
    Compact,
    /// Sleeps.
    Sleep {
        /// The duration, in microseconds.
        us: u32,
    },
}

/// A workload step.
pub type Step = steps::Step<Op, End>;

/// A complete workload for this profile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The storage backend.
    #[serde(default)]
    pub storage: Storage,
    /// The options for [`Storage::Engine`].
    pub options: EngineOptions,
    /// The steps.
    pub steps: Vec<Step>,
}

/// Splits a command line into arguments, expanding shorthands.
pub fn words(line: &str) -> Vec<Vec<u8>> {
    line.split_ascii_whitespace().flat_map(expand).collect()
}

fn expand(word: &str) -> Vec<Vec<u8>> {
    if let Some((unit, length)) = word.split_once('*')
        && !unit.is_empty()
        && let Ok(length) = length.parse::<usize>()
    {
        return vec![unit.bytes().cycle().take(length).collect()];
    }

    let (range, suffix) = match word.find(['@', '=']) {
        Some(at) => (&word[..at], &word[at..]),
        None => (word, ""),
    };
    let Some((first, last)) = range.split_once("..") else { return vec![word.into()] };
    let name = first.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let (Ok(first), Ok(last)) = (first[name.len()..].parse::<u32>(), last.parse::<u32>()) else {
        return vec![word.into()];
    };
    let expand_one = |number: u32| {
        let name = format!("{name}{number}").into_bytes();
        match (suffix.strip_prefix('@').and_then(|score| score.parse::<u32>().ok()), suffix.strip_prefix('=')) {
            (Some(score), _) => vec![(score + number - first).to_string().into_bytes(), name],
            (None, Some(value)) => vec![name, value.into()],
            (None, None) => vec![name],
        }
    };
    (first..=last).flat_map(expand_one).collect()
}

impl Op {
    /// Returns the command list, if the operation has one.
    fn commands(&mut self) -> Option<&mut Vec<String>> {
        match self {
            Op::Batch { commands, .. } | Op::Exec { commands, .. } => Some(commands),
            _ => None,
        }
    }
}

impl Work for Workload {
    steps::accessors!(Op, End);

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let change = |change: &dyn Fn(&mut Op)| self.with_op(at, change);
        let mut candidates = vec![change(&|op| match op {
            Op::Exec { pause_us, .. } => *pause_us = 1,
            Op::Sleep { us } => *us = 1,
            Op::Batch { sync, .. } => *sync = false,
            Op::Wait { patience_us, .. } => *patience_us = 1,
            _ => {}
        })];

        if let Any::Client { op, .. } = &self.steps[at] {
            let count = op.clone().commands().map_or(0, |commands| commands.len());
            if count > 1 {
                for number in 0..count {
                    candidates.push(change(&|op| {
                        if let Some(commands) = op.commands() {
                            commands.remove(number);
                        }
                    }));
                }
            }
        }
        candidates
    }

    fn plainer(&self) -> Vec<Workload> {
        self.options.plainer().into_iter().map(|options| self.with(|workload| workload.options = options)).collect()
    }

    fn subject(&self) -> String {
        format!("{DATABASES} databases")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorthand_arguments_expand() {
        let text =
            |line| words(line).into_iter().map(|word| String::from_utf8(word).unwrap()).collect::<Vec<_>>().join(" ");
        assert_eq!(text("rpush l1 e9..11 ab*5 * 1..2"), "rpush l1 e9 e10 e11 ababa * 1 2");
        assert_eq!(text("zadd z m3..4@9"), "zadd z 9 m3 10 m4");
        assert_eq!(text("hset h f3..4=v"), "hset h f3 v f4 v");
    }
}
