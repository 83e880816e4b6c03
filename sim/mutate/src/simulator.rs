//! Runs seeds in a `sim trials` child process, with time and memory limits.
//!
//! Time limits are measured in CPU time, so that machine load does not affect verdicts.

use anyhow::{Context, Result, bail, ensure};
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

/// How often to check a run against its limits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A run hangs if it gets no CPU time for this many polls (one minute). Time spent suspended counts as one poll.
const IDLE_POLLS_MAX: u32 = 3000;
/// The memory limit, which keeps a mutant that allocates forever from exhausting the machine.
const RESIDENT_KIB_MAX: u64 = 3 << 20;
/// The CPU time after which any run counts as hung.
pub const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// SIGHUP, SIGINT and SIGTERM, which come from the user and not from a mutant.
const STOP_SIGNALS: [i32; 3] = [1, 2, 15];
/// The simulator's exit code for an invalid request.
const USAGE_ERROR: i32 = 2;

/// How a run ended.
pub enum RunOutcome {
    Passed {
        /// The hash of the run's events.
        hash: String,
    },
    /// The run hit a violation, crashed or hung.
    Failed { why: String },
}

/// A `sim trials` child process, which starts on demand and is replaced after each failure.
pub struct Simulator {
    command: Command,
    process: Option<Process>,
}

impl Simulator {
    pub fn new(program: &Path) -> Simulator {
        let mut command = Command::new(program);
        command.arg("trials").env_remove("AIDB_MUTANT").env_remove("AIDB_MUTANT_HITS");
        command.env("RUST_BACKTRACE", "0").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        Simulator { command, process: None }
    }

    pub fn env(mut self, variable: &str, value: impl AsRef<OsStr>) -> Simulator {
        self.command.env(variable, value);
        self
    }

    /// Runs `request`, a profile and a seed, for at most `limit`. Returns the outcome and the CPU time used.
    pub fn run(&mut self, request: &str, limit: Duration) -> Result<(RunOutcome, Duration)> {
        let mut process = self.process.take().map_or_else(|| Process::start(&mut self.command), Ok)?;
        let before = process.cpu_time;
        // Ignore write errors, because a dead child is detected by EOF on its stdout.
        let _ = process.requests.write_all(format!("{request}\n").as_bytes());
        let outcome = process.wait_for_outcome(before + limit).with_context(|| format!("cannot run '{request}'"))?;

        let cost = process.cpu_time - before;
        if matches!(outcome, RunOutcome::Passed { .. }) {
            self.process = Some(process);
        }
        Ok((outcome, cost))
    }
}

struct Process {
    child: Child,
    requests: ChildStdin,
    responses: Receiver<String>,
    /// The child's total CPU time as of the last poll.
    cpu_time: Duration,
}

impl Process {
    fn start(command: &mut Command) -> Result<Process> {
        let mut child = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let requests = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped"));

        let (sender, responses) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Ok(Process { child, requests, responses, cpu_time: Duration::ZERO })
    }

    fn wait_for_outcome(&mut self, cpu_time_max: Duration) -> Result<RunOutcome> {
        let failed = |why: &str| Ok(RunOutcome::Failed { why: why.to_owned() });
        let mut idle_polls = 0;
        loop {
            let response = self.responses.recv_timeout(POLL_INTERVAL);
            let cpu_time = self.read_cpu_time().unwrap_or(self.cpu_time);
            idle_polls = if cpu_time == self.cpu_time { idle_polls + 1 } else { 0 };
            self.cpu_time = cpu_time;

            match response {
                Ok(line) => match line.split_once(' ') {
                    Some(("passed", hash)) => return Ok(RunOutcome::Passed { hash: hash.to_owned() }),
                    Some(("failed", why)) => return failed(why),
                    // Any other line was printed by the code under test.
                    _ => {}
                },
                Err(RecvTimeoutError::Disconnected) => return failed(&self.describe_death()?),
                Err(RecvTimeoutError::Timeout) => {}
            }

            if cpu_time > cpu_time_max || idle_polls > IDLE_POLLS_MAX {
                return failed("hangs");
            }
            if exceeds_memory_limit(&std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))?) {
                return failed("exhausts the memory");
            }
        }
    }

    fn describe_death(&mut self) -> Result<String> {
        let status = self.child.wait().context("cannot wait for the simulator")?;
        if status.signal().is_some_and(|signal| STOP_SIGNALS.contains(&signal)) {
            bail!("the simulator was stopped ({status}); repeat the command to resume");
        }
        ensure!(status.code() != Some(USAGE_ERROR), "the simulator rejects it; pass it to `sim run` to see why");
        Ok(format!("crashes ({status})"))
    }

    /// May return `None` once the child has exited.
    fn read_cpu_time(&self) -> Option<Duration> {
        let mut clock = 0;
        // SAFETY: the pointer is valid for the call.
        let error = unsafe { libc::clock_getcpuclockid(self.child.id().cast_signed(), &mut clock) };
        if error == 0 { read_clock(clock) } else { None }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns whether the process with this `/proc/PID/status` uses too much memory.
pub fn exceeds_memory_limit(status: &str) -> bool {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()) > Some(RESIDENT_KIB_MAX)
}

fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    let error = unsafe { libc::clock_gettime(clock, &mut time) };
    (error == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
