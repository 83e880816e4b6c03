//! [`SlowLog`]: recent commands that exceeded a threshold, for `SLOWLOG` and `COMMANDLOG`.
//!
//! A server keeps three logs: by execution time in microseconds, by request size and by reply size in bytes. Execution
//! time includes waiting for key locks, but not for storage or the peer. An entry keeps at most [`ARGS_MAX`] arguments
//! of [`ARG_BYTES_MAX`] bytes each, with passwords redacted.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use aidb_env::Mutex;
use aidb_env::Wall;

/// Maximum number of arguments per entry. If there are more, the last one says how many were omitted.
const ARGS_MAX: usize = 32;
/// Arguments are truncated to this many bytes.
const ARG_BYTES_MAX: usize = 128;
/// The client's name is truncated to this many bytes.
const NAME_BYTES_MAX: usize = 4 << 10;

/// One slow command.
#[derive(Clone, Debug)]
pub(crate) struct SlowCommand {
    pub(crate) id: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    /// The duration in microseconds or the size in bytes, depending on the log.
    pub(crate) amount: u64,
    pub(crate) args: Vec<Vec<u8>>,
    pub(crate) peer: String,
    pub(crate) name: String,
}

impl SlowCommand {
    /// Creates an entry for a finished command. [`SlowLog::note`] fills in the ID and arguments.
    pub(crate) fn new(at: Wall, amount: u64, peer: String, name: String) -> SlowCommand {
        SlowCommand { id: 0, at: at.0 / 1_000_000, amount, args: Vec::new(), peer, name }
    }
}

/// The slow commands, newest first.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// The minimum duration or size to record. A negative value disables the log.
    threshold: AtomicI64,
    entries_max: AtomicUsize,
    kept: Mutex<LogState>,
}

#[derive(Debug, Default)]
struct LogState {
    entries: VecDeque<SlowCommand>,
    next_id: u64,
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog {
            threshold: AtomicI64::new(-1),
            entries_max: AtomicUsize::new(0),
            kept: Mutex::new(LogState::default()),
        }
    }
}

impl SlowLog {
    /// Changes the threshold and the number of entries to keep.
    pub(crate) fn set(&self, threshold: i64, entries_max: usize) {
        self.threshold.store(threshold, Ordering::Relaxed);
        self.entries_max.store(entries_max, Ordering::Relaxed);
    }

    /// Returns whether `amount` reaches the logging threshold.
    #[inline]
    pub(crate) fn wants(&self, amount: u64) -> bool {
        let threshold = self.threshold.load(Ordering::Relaxed);
        u64::try_from(threshold).is_ok_and(|threshold| amount >= threshold)
    }

    /// Records a command with its arguments, assigning it the next ID.
    pub(crate) fn note(&self, args: &[&[u8]], mut entry: SlowCommand) {
        entry.name.truncate(entry.name.floor_char_boundary(NAME_BYTES_MAX));
        entry.name.shrink_to(NAME_BYTES_MAX);
        let entries_max = self.entries_max.load(Ordering::Relaxed);
        let mut kept = self.kept.lock();
        let id = kept.next_id;
        kept.next_id += 1;
        kept.entries.push_front(SlowCommand { id, args: truncate_args(args), ..entry });
        kept.entries.truncate(entries_max);
    }

    /// Returns the newest `count` entries.
    pub(crate) fn newest(&self, count: usize) -> Vec<SlowCommand> {
        self.kept.lock().entries.iter().take(count).cloned().collect()
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> usize {
        self.kept.lock().entries.len()
    }

    /// Deletes all entries.
    pub(crate) fn reset(&self) {
        self.kept.lock().entries.clear();
    }
}

/// Truncates the arguments to [`ARGS_MAX`] and [`ARG_BYTES_MAX`].
fn truncate_args(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let shown = if args.len() > ARGS_MAX { ARGS_MAX - 1 } else { args.len() };
    let truncate_arg = |arg: &&[u8]| match arg.len().checked_sub(ARG_BYTES_MAX) {
        None | Some(0) => arg.to_vec(),
        Some(more) => [&arg[..ARG_BYTES_MAX], format!("... ({more} more bytes)").as_bytes()].concat(),
    };
    let mut kept: Vec<Vec<u8>> = args[..shown].iter().map(truncate_arg).collect();
    if shown < args.len() {
        kept.push(format!("... ({} more arguments)", args.len() - shown).into_bytes());
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(amount: u64) -> SlowCommand {
        SlowCommand::new(Wall(1_000_000), amount, "peer".into(), String::new())
    }

    #[test]
    fn newest_entries_are_kept_with_truncated_arguments() {
        let log = SlowLog::default();
        assert!(!log.wants(9_000_000), "nothing should be logged without a threshold");
        log.set(10, 2);
        assert!(log.wants(10) && !log.wants(9));
        for number in 0..3u8 {
            log.note(&[b"get", &[number]], entry(10));
        }

        let ids: Vec<u64> = log.newest(10).iter().map(|entry| entry.id).collect();
        assert_eq!((ids, log.len()), (vec![2, 1], 2));
        log.reset();
        let long = [b'x'; 200];
        log.note(&[&long[..]; 40], entry(0));
        let kept = &log.newest(1)[0];
        assert_eq!((kept.id, kept.args.len()), (3, 32));
        assert!(kept.args[0].ends_with(b"x... (72 more bytes)"));
        assert_eq!(kept.args[31], b"... (9 more arguments)");
    }
}
