//! Worker processes, which isolate runs so that a hang or abort costs the sweep only one seed.
//!
//! The sweep spawns a copy of this binary per core and sends it one run at a time. Each request and response is a line
//! of JSON. A worker exits when a run times out or the sweep ends.

use super::plan::{Coverage, Job, Trial};
use crate::case::Case;
use crate::profile::{Profile, Run};
use crate::shrink::shrink_for;
use aidb_sim::Violation;
use aidb_sim::runtime::knobs;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// The code that a worker exits with when a run times out.
const TIMEOUT_EXIT_CODE: i32 = 86;
/// The resolution of the worker's timeout.
const TICK: Duration = Duration::from_secs(1);
/// How much of a worker's stderr is kept and searched for a panic message.
const STDERR_BYTES_MAX: u64 = 64 << 10;

/// A request to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    profile: Profile,
    seed: u64,
    planted: BTreeSet<String>,
    /// If set, the case is shrunk for up to this long. Otherwise the seed is run once.
    shrink_ms: Option<u64>,
    /// The worker exits if the request takes longer than this.
    timeout_ms: u64,
}

/// A worker's reply to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Ran(Option<Violation>, Coverage),
    Shrunk { case: Box<Case>, runs: u64 },
    Impossible(String),
}

impl Request {
    pub(super) fn new(job: Job, planted: &BTreeSet<String>, shrink: Duration, timeout: Duration) -> Request {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (Trial { profile, seed }, shrink) = match job {
            Job::Run(trial) => (trial, None),
            Job::Shrink(_, trial) => (trial, Some(shrink)),
        };
        Request {
            profile,
            seed,
            planted: planted.clone(),
            shrink_ms: shrink.map(millis),
            timeout_ms: millis(timeout + shrink.unwrap_or_default()),
        }
    }

    fn response(&self) -> Response {
        let case = self.profile.case(self.seed, &self.planted);
        match self.shrink_ms {
            None => {
                let ((run, rules), uses) = knobs::record(&[], || case.workload.run(&case.world));
                let Run { outcome, counts, .. } = run;
                let knobs = uses.into_iter().map(|(name, used)| (name.to_owned(), used.is_crossed.into())).collect();
                Response::Ran(
                    outcome.violation,
                    Coverage {
                        operations: counts.operations,
                        unjudged: counts.unjudged,
                        points: outcome.marks,
                        rules,
                        knobs,
                    },
                )
            }
            Some(time) => match shrink_for(&case, Duration::from_millis(time)) {
                Ok((case, runs)) => Response::Shrunk { case: Box::new(case), runs },
                Err(message) => Response::Impossible(message),
            },
        }
    }
}

/// The worker's main loop, which serves requests until stdin is closed.
pub(super) fn serve() -> Result<(), String> {
    let (timeout_tx, timeout_rx) = mpsc::channel::<Option<Duration>>();
    std::thread::spawn(move || run_watchdog(&timeout_rx));
    let mut out = std::io::stdout().lock();
    let lines = std::io::stdin().lock().lines();
    for line in lines {
        let line = line.map_err(|error| format!("the sweep is gone: {error}"))?;
        let request: Request = serde_json::from_str(&line).map_err(|error| format!("invalid request: {error}"))?;
        let _ = timeout_tx.send(Some(Duration::from_millis(request.timeout_ms)));
        let response = request.response();
        let _ = timeout_tx.send(None);
        let response = serde_json::to_string(&response).map_err(|error| format!("cannot encode an answer: {error}"))?;
        writeln!(out, "{response}")
            .and_then(|()| out.flush())
            .map_err(|error| format!("the sweep is gone: {error}"))?;
    }
    Ok(())
}

/// Exits the process when a run exceeds its time limit.
///
/// This counts ticks rather than elapsed time, so that suspending the process (Ctrl-Z, `SIGSTOP`) costs only one tick.
fn run_watchdog(timeout_rx: &mpsc::Receiver<Option<Duration>>) {
    let mut remaining = None;
    loop {
        remaining = match timeout_rx.recv_timeout(TICK) {
            Ok(limit) => limit,
            Err(RecvTimeoutError::Timeout) => remaining
                .map(|remaining| remaining.checked_sub(TICK).unwrap_or_else(|| std::process::exit(TIMEOUT_EXIT_CODE))),
            Err(RecvTimeoutError::Disconnected) => return,
        };
    }
}

/// Holds a worker's child process, so that the main thread can kill it when the sweep ends.
pub(super) type Slot = Arc<Mutex<Option<Child>>>;

/// The sweep's handle to a worker process.
pub(super) struct Worker {
    slot: Slot,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    stderr_reader: std::thread::JoinHandle<String>,
}

impl Worker {
    /// Starts `command` as a worker in `slot`.
    pub(super) fn start(mut command: Command, slot: &Slot) -> Result<Worker, String> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Use a separate process group so that Ctrl-C reaches only the sweep, which then kills its workers.
        command.process_group(0);
        let mut child = command.spawn().map_err(|error| format!("cannot start a worker: {error}"))?;
        let stdin = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let stderr = child.stderr.take().expect("piped");
        let stderr_reader = std::thread::spawn(move || {
            let mut text = Vec::new();
            let mut rest = stderr.take(STDERR_BYTES_MAX);
            let _ = rest.read_to_end(&mut text);
            let _ = std::io::copy(&mut rest.into_inner(), &mut std::io::sink());
            String::from_utf8_lossy(&text).into_owned()
        });
        *slot.lock().expect("lock poisoned") = Some(child);
        Ok(Worker { slot: Arc::clone(slot), stdin, stdout: BufReader::new(stdout), stderr_reader })
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// Fails if the worker died during the run. Call [`into_violation`](Self::into_violation) to get the cause.
    pub(super) fn call(&mut self, request: &Request) -> Result<Response, ()> {
        let request = serde_json::to_string(request).expect("a request serializes to JSON");
        let mut line = String::new();
        let sent = writeln!(self.stdin, "{request}").and_then(|()| self.stdin.flush());
        sent.and_then(|()| self.stdout.read_line(&mut line)).map_err(drop)?;
        serde_json::from_str(&line).map_err(drop)
    }

    /// Reaps a dead worker, and returns a violation that describes how it died.
    pub(super) fn into_violation(self) -> Violation {
        let Worker { slot, stdin, stdout, stderr_reader } = self;
        drop((stdin, stdout));
        let child = slot.lock().expect("lock poisoned").take();
        let status = child.and_then(|mut child| child.wait().ok());
        if status.is_some_and(|status| status.code() == Some(TIMEOUT_EXIT_CODE)) {
            return Violation { kind: Violation::HANGS.into(), message: "the run timed out".into() };
        }
        let text = stderr_reader.join().unwrap_or_default();
        let status = status.map_or_else(|| "its process is gone".into(), |status| status.to_string());
        let cause = find_panic(&text).map(|cause| format!(": {cause}")).unwrap_or_default();
        Violation { kind: Violation::DIES.into(), message: format!("the worker process died ({status}){cause}") }
    }
}

/// Extracts the first panic message and its location from a worker's stderr.
fn find_panic(text: &str) -> Option<String> {
    let mut lines = text.lines().skip_while(|line| !line.contains(" panicked at "));
    let location = lines.next()?.rsplit_once(" panicked at ")?.1.trim_end_matches(':');
    Some(format!("{} at {location}", lines.next().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a request to a fake worker implemented by the shell script `script`.
    fn call(script: &str) -> Result<Response, Violation> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let mut worker = Worker::start(command, &Slot::default()).unwrap();
        let job = Job::Run(Trial { profile: Profile::Engine, seed: 1 });
        let request = Request::new(job, &BTreeSet::new(), Duration::ZERO, Duration::ZERO);
        worker.call(&request).map_err(|()| worker.into_violation())
    }

    #[test]
    fn reports_why_a_worker_died() {
        assert!(matches!(call("read line; echo '{\"Ran\":[null,[0,0,[],{},{}]]}'"), Ok(Response::Ran(None, _))));
        assert_eq!(call("read line; exit 86").unwrap_err().kind, Violation::HANGS);
        let killed = call("read line; kill -9 $$").unwrap_err();
        assert_eq!((&*killed.kind, killed.message.contains("signal: 9")), (Violation::DIES, true), "{killed}");
        let panic = "read line; echo \"thread 'main' (7) panicked at src/a.rs:3:4:\" >&2; echo boom >&2; exit 101";
        let panicked = call(panic).unwrap_err();
        assert!(panicked.message.ends_with(": boom at src/a.rs:3:4"), "{panicked}");
    }
}
