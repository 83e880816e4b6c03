//! The phases of a recorded test, and the files that a failure leaves.
//!
//! A saved recording is a line with the hash of everything after it, a line of JSON, and the bytes of all writes.

use super::explain::explain;
use super::process::{ChildFailure, Spawner};
use super::recording::{Ack, PowerLoss, Recording};
use super::search::{Checker, FailedLoss, Search, Stop};
use super::tracer::trace;
use super::tree::remove_all;
use super::{CheckFn, RecordError, Report, Settings};
use crate::REPLAY;
use crate::api::supervisor::{SupervisedCall, SupervisorUse, raise_file_limit};
use crate::api::test::coverage::WARNING;
use crate::api::test::test_name;
use crate::base::chooser::Salted;
use crate::runtime::disk::recorded::DiskStep;
use aidb_engine::base::hash::hash64;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fs;
use std::io::{self, Write};
use std::panic::Location;
use std::path::{Path, PathBuf};

const DEFAULT_STATES: u64 = 1_000;
const EXTENSION: &str = "recording";
/// Starts a saved recording, and ends with the version of its format.
const MAGIC: &str = "aidb-sim recording 1";

#[derive(Serialize, Deserialize)]
struct SavedRecording<'a> {
    test: String,
    /// The number of supervised calls before this one in the test.
    call: usize,
    recording: Cow<'a, Recording>,
    loss: PowerLoss,
}

struct Session<'a> {
    settings: &'a Settings<'a>,
    checker: Checker<'a>,
    name: &'a str,
    call: usize,
}

pub(super) fn run(settings: &Settings<'_>, check: CheckFn<'_>, caller: &Location<'_>) -> Result<u64, RecordError> {
    let name = &test_name();
    // The test harness hides `eprintln!` if the test passes, but not a direct write.
    let warn = &|text: &str| _ = io::stderr().write_all(format!("{WARNING}{text}\n").as_bytes());

    let result =
        SupervisedCall { name, caller, process: SupervisorUse::Shared, warn }.run(settings.seed, &|seed, call| {
            raise_file_limit();
            let scratch = tempfile::Builder::new().prefix("aidb-sim-").tempdir().map_err(broken)?;
            let dir = &scratch.path().join("dir");
            let checker = Checker { dir, check, spawner: &Spawner::new(settings.timeout) };
            let result = Session { settings, checker, name, call }.run(seed);
            let _ = remove_all(dir);
            result
        });
    result.unwrap_or_else(|text| Err(text.into())).map_err(RecordError)
}

fn broken(error: io::Error) -> Report {
    format!("cannot run the test in {}: {error}", std::env::temp_dir().display()).into()
}

fn indent(failure: &ChildFailure) -> String {
    failure.text.lines().map(|line| format!("    {line}\n")).collect()
}

impl Session<'_> {
    fn run(&self, seed: u64) -> Result<u64, Report> {
        if let Some(saved) = self.saved_recording()? {
            return self.replay(&saved);
        }

        let recording = self.record_program()?;
        let budget = self.settings.states.unwrap_or(DEFAULT_STATES);
        let mut salted = Salted::new(seed);
        let mut search = self.search(&recording, budget, &mut salted)?;
        let mut states = search.passed.len();
        if let (Some(needed), None) = (search.states_needed, self.settings.states) {
            let name = self.name;
            eprintln!(
                "{WARNING}{name} loses only a few of its changes one at a time; shorten the program, or set `states({needed})`"
            );
        }

        let recoveries = self.settings.recoveries.min(states as u64);
        for _ in 0..recoveries {
            let loss = search.passed.swap_remove(salted.below(search.passed.len() as u64) as usize);
            search.write_state(&loss, self.checker.dir).map_err(broken)?;
            let recovery = self.record_recovery(&recording, &loss)?;
            states += self.search(&recovery, budget.div_ceil(recoveries), &mut salted)?.passed.len();
        }

        let (steps, acks) = (recording.program_steps().len(), recording.acks.len());
        eprintln!("{states} states passed, from {steps} changes and syncs and {acks} acknowledgements");
        Ok(states as u64)
    }

    fn record(&self, what: &str, body: &dyn Fn() -> super::Fallible) -> Result<Recording, Report> {
        let traced = trace(self.checker.dir, body, self.checker.spawner.timeout);
        let traced = traced.map_err(|error| format!("cannot record {what}: {error}"))?;
        let recording = traced.map_err(|failure| format!("{what} failed:\n{}", indent(&failure)))?;
        Ok(Recording { file_system: self.settings.file_system, ..recording })
    }

    fn record_program(&self) -> Result<Recording, Report> {
        let dir = self.checker.dir;
        fs::create_dir(dir).map_err(broken)?;
        if let Some(setup) = &self.settings.setup {
            let result = self.checker.spawner.run(&|| setup(dir)).map_err(broken)?;
            result.map_err(|failure| format!("the setup failed:\n{}", indent(&failure)))?;
        }

        let mut recording = self.record("the program", &|| (self.settings.program)(dir))?;
        let syncs = recording.program_steps().iter().filter(|step| matches!(step, DiskStep::Sync { .. })).count();
        if syncs == recording.program_steps().len() {
            return Err(
                "the program changed nothing in its directory; store its data in the path that it is given".into()
            );
        }
        if self.settings.ignores_sync.as_ref().is_some_and(|is_ignored| recording.ignore_syncs(is_ignored) == 0) {
            return Err(format!("`ignore_syncs` accepts none of the program's {syncs} syncs").into());
        }

        if syncs == 0 {
            eprintln!("{WARNING}the program of {} never syncs, so a power loss can undo all of it", self.name);
        }
        if recording.acks.is_empty() {
            eprintln!("{WARNING}the program of {} acknowledges nothing, so its check cannot find lost data", self.name);
        }
        Ok(recording)
    }

    /// Records the check on the directory that `loss` has left.
    fn record_recovery(&self, first: &Recording, loss: &PowerLoss) -> Result<Recording, Report> {
        let acks = first.acks_before(loss.moment);
        let mut recovery = self.record("a repeated check", &|| (self.checker.check)(self.checker.dir, &acks))?;
        if let Some(is_ignored) = &self.settings.ignores_sync {
            recovery.ignore_syncs(is_ignored);
        }

        let (steps, lost) = (loss.moment.steps - first.start, loss.lost.len());
        recovery.first_loss = Some(format!("one after {steps} of the program's steps, with {lost} lost changes"));
        recovery.acks = acks.into_iter().map(|json| Ack { position: 0, json: json.to_owned() }).collect();
        Ok(recovery)
    }

    fn search<'r>(&'r self, recording: &'r Recording, budget: u64, salted: &mut Salted) -> Result<Search<'r>, Report> {
        let mut search = Search::new(self.checker, recording);
        match search.run(budget, salted) {
            Ok(()) => Ok(search),
            Err(Stop::Broken(error)) => Err(broken(error)),
            Err(Stop::Failed(failed)) => {
                let shrunk = search.shrink(failed).map_err(broken)?;
                Err(self.report(&mut search, recording, shrunk))
            }
        }
    }

    fn replay(&self, SavedRecording { recording, loss, .. }: &SavedRecording<'_>) -> Result<u64, Report> {
        let mut search = Search::new(self.checker, recording);
        if let Err(failure) = search.check(loss).map_err(broken)? {
            return Err(self.report(&mut search, recording, FailedLoss { loss: loss.clone(), failure }));
        }
        eprintln!("the saved state no longer fails. The program did not run, so unset {REPLAY} to confirm a fix.");
        Ok(1)
    }

    /// Describes a failure, and saves its directory and its recording.
    fn report(
        &self,
        search: &mut Search<'_>,
        recording: &Recording,
        FailedLoss { loss, failure }: FailedLoss,
    ) -> Report {
        let (summary, details) = explain(recording, &loss);
        let mut text = match &recording.first_loss {
            None => format!("the check fails after a power loss: {summary}\n"),
            Some(first) => format!("the check fails after a power loss during the recovery from {first}: {summary}\n"),
        };
        text += &format!("  the check says:\n{}{details}", indent(&failure));

        let stem = self.name.replace("::", "-").replace(|c: char| !c.is_alphanumeric() && c != '-', "_");
        let dir = PathBuf::from("failures").join(format!("{stem}-{}", self.call));
        let file = dir.with_extension(EXTENSION);
        let saved =
            SavedRecording { test: self.name.to_owned(), call: self.call, recording: Cow::Borrowed(recording), loss };
        text += &match search.write_state(&saved.loss, &dir).and_then(|()| saved.write(&file)) {
            Ok(()) => {
                format!(
                    "  directory: {}\n  replay:    {REPLAY}={} cargo test {}",
                    dir.display(),
                    file.display(),
                    self.name
                )
            }
            Err(error) => format!("  cannot save it in {}: {error}", dir.display()),
        };
        Report { text, state_dir: Some(dir) }
    }

    /// Returns the recording that [`REPLAY`] names, if it is one of this call.
    fn saved_recording(&self) -> Result<Option<SavedRecording<'static>>, Report> {
        let path = std::env::var_os(REPLAY).map(PathBuf::from);
        let Some(path) = path.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)) else {
            return Ok(None);
        };
        let saved =
            SavedRecording::read(&path).map_err(|error| format!("cannot replay {}: {error}", path.display()))?;
        Ok((saved.test == self.name && saved.call == self.call).then_some(saved))
    }
}

impl SavedRecording<'_> {
    fn header(json: &[u8], data: &[u8]) -> String {
        format!("{MAGIC} {:016x}", hash64(data, hash64(json, 0)))
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let (json, data) = (serde_json::to_vec(self)?, &self.recording.data[..]);
        fs::write(path, [Self::header(&json, data).as_bytes(), &json, data].join(&b'\n'))
    }

    fn read(path: &Path) -> io::Result<SavedRecording<'static>> {
        let bytes = fs::read(path)?;
        match Vec::from_iter(bytes.splitn(3, |byte| *byte == b'\n'))[..] {
            [header, json, data] if header == Self::header(json, data).as_bytes() => {
                let mut saved: SavedRecording<'static> = serde_json::from_slice(json)?;
                saved.recording.to_mut().data = data.to_vec();
                Ok(saved)
            }
            _ => Err(io::Error::other("it is corrupt or from another release; run the test again to get a new one")),
        }
    }
}
