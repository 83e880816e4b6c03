//! [`QuickScripts`]: the scripts that were quick when a session last ran them.
//!
//! A batch locks the keys of all its requests until it commits, so a slow script in a pipeline would block clients on
//! keys that it does not use. A script therefore gets its own batch unless it is known to be quick. Pipelined quick
//! scripts still share one write.
//!
//! **Limits:** a quick script that turns slow holds the other keys of its batch once.

use std::collections::VecDeque;
use std::time::Duration;

use aidb_engine::base::hash::hash64;

const QUICK_THRESHOLD: Duration = Duration::from_millis(5);
const SCRIPTS_MAX: usize = 32;

/// Hashes of each quick script's source, digest or function name, oldest first.
#[derive(Debug, Default)]
pub(crate) struct QuickScripts(VecDeque<u64>);

fn script_id(args: &[&[u8]]) -> u64 {
    hash64(args.get(1).copied().unwrap_or_default(), 0)
}

impl QuickScripts {
    pub(crate) fn contains(&self, args: &[&[u8]]) -> bool {
        self.0.contains(&script_id(args))
    }

    /// Records how long a script took to run.
    pub(crate) fn note(&mut self, args: &[&[u8]], took: Duration) {
        let id = script_id(args);
        if took > QUICK_THRESHOLD {
            self.0.retain(|other| *other != id);
        } else if !self.0.contains(&id) {
            if self.0.len() == SCRIPTS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_quick_from_a_quick_run_until_a_slow_one() {
        let mut scripts = QuickScripts::default();
        let request: [&[u8]; 3] = [b"FCALL", b"report", b"0"];
        assert!(!scripts.contains(&request));

        scripts.note(&request, QUICK_THRESHOLD);
        assert!(scripts.contains(&request) && !scripts.contains(&[b"FCALL", b"other", b"0"]));

        scripts.note(&request, 2 * QUICK_THRESHOLD);
        assert!(!scripts.contains(&request));
    }
}
