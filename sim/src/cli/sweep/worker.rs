//! Worker processes, which isolate runs so that a hang or abort costs the sweep only one seed.
//!
//! The sweep spawns a copy of this binary per core and sends it one run at a time. Each request and response is a line
//! of JSON. A worker exits when a run times out or the sweep ends.

use super::plan::{Coverage, Job, Trial};
use crate::Violation;
use crate::case::Case;
use crate::shrink::shrink_for;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// The exit code of a worker after a run that took too long.
const TOO_LONG: i32 = 86;
/// The unit in which a worker counts the time of a run.
const TICK: Duration = Duration::from_secs(1);
/// The maximum length of a dead worker's output that is searched.
const LAST_WORDS_MAX: u64 = 64 << 10;

/// A request to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Question {
    profile: String,
    seed: u64,
    planted: BTreeSet<String>,
    /// The time limit for shrinking the case; without it the seed is run once.
    shrink_ms: Option<u64>,
    /// The worker exits after this time.
    patience_ms: u64,
}

/// The response.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Ran(Option<Violation>, Coverage),
    Small { case: Box<Case>, runs: u64 },
    Impossible(String),
}

impl Question {
    pub(super) fn new(job: Job, planted: &BTreeSet<String>, shrink: Duration, patience: Duration) -> Question {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (Trial { profile, seed }, shrink) = match job {
            Job::Run(trial) => (trial, None),
            Job::Shrink(_, trial) => (trial, Some(shrink)),
        };
        Question {
            profile: profile.name().to_owned(),
            seed,
            planted: planted.clone(),
            shrink_ms: shrink.map(millis),
            patience_ms: millis(patience + shrink.unwrap_or_default()),
        }
    }

    fn answer(&self) -> Result<Answer, String> {
        let profile: crate::profile::Profile = self.profile.parse()?;
        let case = profile.case(self.seed, &self.planted);
        Ok(match self.shrink_ms {
            None => {
                let (crate::profile::Run { outcome, counts, .. }, rules) = profile.run_counting(&case);
                Answer::Ran(
                    outcome.violation,
                    Coverage { operations: counts.operations, unjudged: counts.unjudged, marks: outcome.marks, rules },
                )
            }
            Some(time) => match shrink_for(&case, Duration::from_millis(time)) {
                Ok((case, runs)) => Answer::Small { case: Box::new(case), runs },
                Err(message) => Answer::Impossible(message),
            },
        })
    }
}

/// Serves requests until there are no more: the main function of a worker.
pub(super) fn serve() -> Result<(), String> {
    let (watched, patience) = mpsc::channel::<Option<Duration>>();
    std::thread::spawn(move || watch(&patience));
    let mut out = std::io::stdout().lock();
    let lines = std::io::stdin().lock().lines();
    for line in lines {
        let line = line.map_err(|error| format!("the sweep is gone: {error}"))?;
        let question: Question = serde_json::from_str(&line).map_err(|error| format!("not a question: {error}"))?;
        let _ = watched.send(Some(Duration::from_millis(question.patience_ms)));
        let answer = question.answer()?;
        let _ = watched.send(None);
        let answer = serde_json::to_string(&answer).map_err(|error| format!("cannot encode an answer: {error}"))?;
        writeln!(out, "{answer}").and_then(|()| out.flush()).map_err(|error| format!("the sweep is gone: {error}"))?;
    }
    Ok(())
}

/// Ends the process when a run exceeds its time limit.
///
/// The time is counted in ticks, so that a process that is suspended (Ctrl-Z, `SIGSTOP`) loses one tick only.
fn watch(patience: &mpsc::Receiver<Option<Duration>>) {
    let mut left = None;
    loop {
        left = match patience.recv_timeout(TICK) {
            Ok(limit) => limit,
            Err(RecvTimeoutError::Timeout) => {
                left.map(|left| left.checked_sub(TICK).unwrap_or_else(|| std::process::exit(TOO_LONG)))
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };
    }
}

/// The process of a worker, while it exists. The thread that ends the sweep kills it through this slot.
pub(super) type Slot = Arc<Mutex<Option<Child>>>;

/// A worker, seen from the sweep.
pub(super) struct Worker {
    slot: Slot,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
    last_words: std::thread::JoinHandle<String>,
}

impl Worker {
    /// Starts `command` as a worker in `slot`.
    pub(super) fn start(mut command: Command, slot: &Slot) -> Result<Worker, String> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Ctrl-C must reach only the sweep, which then ends its workers.
        command.process_group(0);
        let mut child = command.spawn().map_err(|error| format!("cannot start a worker: {error}"))?;
        let to = child.stdin.take().expect("piped");
        let from = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let last_words = std::thread::spawn(move || {
            let mut text = Vec::new();
            let mut rest = stderr.take(LAST_WORDS_MAX);
            let _ = rest.read_to_end(&mut text);
            let _ = std::io::copy(&mut rest.into_inner(), &mut std::io::sink());
            String::from_utf8_lossy(&text).into_owned()
        });
        *slot.lock().expect("no thread panics with the lock") = Some(child);
        Ok(Worker { slot: Arc::clone(slot), to, from: BufReader::new(from), last_words })
    }

    /// Sends a request.
    ///
    /// # Errors
    /// The worker died during the run; the violation describes how.
    pub(super) fn ask(&mut self, question: &Question) -> Result<Answer, ()> {
        let question = serde_json::to_string(question).expect("names and numbers become JSON");
        let mut line = String::new();
        let asked = writeln!(self.to, "{question}").and_then(|()| self.to.flush());
        asked.and_then(|()| self.from.read_line(&mut line)).map_err(drop)?;
        serde_json::from_str(&line).map_err(drop)
    }

    /// Describes how the worker died.
    pub(super) fn died(self) -> Violation {
        let Worker { slot, to, from, last_words } = self;
        drop((to, from));
        let child = slot.lock().expect("no thread panics with the lock").take();
        let status = child.and_then(|mut child| child.wait().ok());
        if status.is_some_and(|status| status.code() == Some(TOO_LONG)) {
            return Violation { kind: Violation::HANGS.into(), message: "the run does not come to an end".into() };
        }
        let text = last_words.join().unwrap_or_default();
        let status = status.map_or_else(|| "its process is gone".into(), |status| status.to_string());
        let cause = panicked(&text).map(|cause| format!(": {cause}")).unwrap_or_default();
        Violation { kind: Violation::DIES.into(), message: format!("the run ends its process ({status}){cause}") }
    }
}

/// Finds the first panic in the standard error of a process.
fn panicked(text: &str) -> Option<String> {
    let mut lines = text.lines().skip_while(|line| !line.contains(" panicked at "));
    let trial = lines.next()?.rsplit_once(" panicked at ")?.1.trim_end_matches(':');
    Some(format!("{} at {trial}", lines.next().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::Profile;

    /// Asks a worker that is a shell script.
    fn ask(script: &str) -> Result<Answer, Violation> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let mut worker = Worker::start(command, &Slot::default()).unwrap();
        let job = Job::Run(Trial { profile: Profile::Engine, seed: 1 });
        let question = Question::new(job, &BTreeSet::new(), Duration::ZERO, Duration::ZERO);
        worker.ask(&question).map_err(|()| worker.died())
    }

    #[test]
    fn a_worker_that_dies_says_how() {
        assert!(matches!(ask("read line; echo '{\"Ran\":[null,[0,0,[]]]}'"), Ok(Answer::Ran(None, _))));
        assert_eq!(ask("read line; exit 86").unwrap_err().kind, Violation::HANGS);
        let killed = ask("read line; kill -9 $$").unwrap_err();
        assert_eq!((&*killed.kind, killed.message.contains("signal: 9")), (Violation::DIES, true), "{killed}");
        let panic = "read line; echo \"thread 'main' (7) panicked at src/a.rs:3:4:\" >&2; echo boom >&2; exit 101";
        let panicked = ask(panic).unwrap_err();
        assert!(panicked.message.ends_with(": boom at src/a.rs:3:4"), "{panicked}");
    }
}
