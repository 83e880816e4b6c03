//! Puts a shrunk power loss into words: what survived, what was lost, and which sync would have prevented that.

use super::recording::{Moment, Names, PowerLoss, Recording};
use crate::runtime::disk::recorded::{DiskStep, Entry, Inode, LostChange, Residue, SyncScope};
use std::collections::BTreeSet;
use std::fmt::Write;

/// Longer lists of lost changes are cut short.
const LISTED_MAX: usize = 6;
/// The number of events before the power loss that a report shows.
const EVENTS_SHOWN: usize = 8;
const ATOMIC: &str = "detect that in recovery, or write a temporary file and rename it";
const ACK_CHARS_MAX: usize = 60;

/// What lies between two moments.
#[derive(Clone, Copy)]
enum Happening {
    Step(usize),
    Ack(usize),
}

struct Explainer<'a> {
    recording: &'a Recording,
    lost: &'a [LostChange],
}

/// Returns one sentence about `loss`, and indented lines with the details.
pub(super) fn explain(recording: &Recording, loss: &PowerLoss) -> (String, String) {
    let happening = |pair: &[Moment]| match pair[0].acks < pair[1].acks {
        true => Happening::Ack(pair[0].acks),
        false => Happening::Step(pair[0].steps),
    };
    let timeline = recording.timeline();
    let events = Vec::from_iter(timeline.windows(2).take_while(|pair| pair[1] <= loss.moment).map(happening));
    let explainer = Explainer { recording, lost: &loss.lost };

    let mut details = format!("  the last of {} events before it:\n", events.len());
    for &event in &events[events.len().saturating_sub(EVENTS_SHOWN)..] {
        let is_lost = matches!(event, Happening::Step(step) if loss.lost.iter().any(|lost| lost.step() == step));
        let _ = writeln!(details, "    {}{}", explainer.describe(event), if is_lost { "  <- lost" } else { "" });
    }
    match events.last() {
        Some(last) => (explainer.summary(*last), details),
        None => {
            ("the program had not done anything yet, so the check must accept that directory".into(), String::new())
        }
    }
}

fn join(parts: impl IntoIterator<Item = String>) -> String {
    let mut parts = Vec::from_iter(parts);
    if parts.len() > LISTED_MAX {
        let more = parts.split_off(LISTED_MAX - 1).len();
        parts.push(format!("{more} more"));
    }
    match parts.split_last() {
        Some((last, others @ [_, ..])) => format!("{} and {last}", others.join(", ")),
        _ => parts.concat(),
    }
}

impl Explainer<'_> {
    /// Returns the names as they were just before `step`.
    fn names(&self, step: usize) -> Names {
        let mut names = Names::default();
        for step in &self.recording.steps[..step] {
            names.apply(step);
        }
        names
    }

    fn summary(&self, last: Happening) -> String {
        let event = self.describe(last);
        let lost = || join(self.lost.iter().map(|lost| self.describe_lost(lost)));
        let missing = || join(BTreeSet::from_iter(self.lost.iter().map(|lost| self.missing_sync(lost))));
        match last {
            _ if self.lost.is_empty() => format!("nothing was lost, so a process crash after {event} would fail too"),
            Happening::Step(step) if self.lost.iter().all(|lost| lost.step() == step) => {
                format!("it lost {} on its way to the disk, which no sync can prevent; {ATOMIC}", lost())
            }
            Happening::Step(step) if self.loses_only_contents_of(step) => {
                format!("{event} survived, but not its contents; sync {} first", missing())
            }
            Happening::Step(_) => format!("{event} survived, but not {}; sync {} first", lost(), missing()),
            Happening::Ack(_) => format!("{event} was given, but the disk lost {}; sync {} first", lost(), missing()),
        }
    }

    /// Returns true if `step` names a file, and only changes to that file's contents are lost.
    fn loses_only_contents_of(&self, step: usize) -> bool {
        let steps = &self.recording.steps;
        let (DiskStep::Rename { inode: named, .. } | DiskStep::Link { inode: named, .. }) = steps[step] else {
            return false;
        };
        self.lost.iter().all(|lost| {
            matches!(steps[lost.step()], DiskStep::Write { inode, .. } | DiskStep::Truncate { inode, .. } if inode == named)
        })
    }

    fn describe(&self, event: Happening) -> String {
        let index = match event {
            Happening::Step(index) => index,
            Happening::Ack(index) => {
                let json = &self.recording.acks[index].json;
                let shown = String::from_iter(json.chars().take(ACK_CHARS_MAX));
                return format!("the acknowledgement {shown}{}", if shown.len() < json.len() { "..." } else { "" });
            }
        };

        let names = self.names(index);
        let file = |inode: &Inode| format!("`{}`", names.path(*inode).display());
        let name = |entry: &Entry| format!("`{}`", names.path_of(entry).display());
        match &self.recording.steps[index] {
            DiskStep::Link { entry, inode } if names.has(*inode) => {
                format!("the link of {} as {}", file(inode), name(entry))
            }
            DiskStep::Link { entry, .. } => format!("the creation of {}", name(entry)),
            DiskStep::Unlink { entry, .. } => format!("the removal of {}", name(entry)),
            DiskStep::Rename { from, to, .. } => format!("the rename of {} to {}", name(from), name(to)),
            DiskStep::Write { inode, offset, data } => {
                format!("the write of bytes {offset}..{} of {}", offset + data.len() as u64, file(inode))
            }
            DiskStep::Truncate { inode, bytes } => format!("the resizing of {} to {bytes} bytes", file(inode)),
            DiskStep::Writeback { inode } => format!("`sync_file_range` on {}, which is not a sync", file(inode)),
            DiskStep::Sync { scope: SyncScope::Everything, .. } => "the sync of the file system".into(),
            DiskStep::Sync { scope: SyncScope::Inode { inode, .. }, covers } => {
                format!("the {}sync of {}", if *covers == 0 { "ignored " } else { "" }, file(inode))
            }
        }
    }

    fn describe_lost(&self, lost: &LostChange) -> String {
        let whole = self.describe(Happening::Step(lost.step()));
        match &self.recording.steps[lost.step()] {
            DiskStep::Rename { .. } if lost.is_removal_of_old_name() => {
                format!("the removal of the old name in {whole}")
            }
            DiskStep::Write { offset, data, .. } => {
                let is_torn = lost.bytes.start > *offset || lost.bytes.end < offset + data.len() as u64;
                let part = if is_torn { format!("bytes {:?} in ", lost.bytes) } else { String::new() };
                match lost.leaves {
                    Residue::Nothing => format!("{part}{whole}"),
                    Residue::Zeros => format!("{part}{whole} (appended bytes read as zeros)"),
                    Residue::Garbage => format!("{part}{whole} (appended bytes read as garbage)"),
                }
            }
            _ => whole,
        }
    }

    fn missing_sync(&self, lost: &LostChange) -> String {
        let (kind, inode) = match &self.recording.steps[lost.step()] {
            DiskStep::Write { inode, .. } | DiskStep::Truncate { inode, .. } => ("", *inode),
            DiskStep::Rename { from, .. } if lost.is_removal_of_old_name() => ("the directory ", from.dir),
            DiskStep::Link { entry, .. } | DiskStep::Unlink { entry, .. } | DiskStep::Rename { to: entry, .. } => {
                ("the directory ", entry.dir)
            }
            DiskStep::Sync { .. } | DiskStep::Writeback { .. } => unreachable!("only changes are lost"),
        };
        // A file that was opened with `O_TMPFILE` gets its name later.
        let names = Some(self.names(lost.step())).filter(|names| names.has(inode));
        format!("{kind}`{}`", names.unwrap_or_else(|| self.names(self.recording.steps.len())).path(inode).display())
    }
}
