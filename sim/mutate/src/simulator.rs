//! Runs seeds in a `sim trials` child process, with time and memory limits.
//!
//! Time limits are measured in CPU time, so that machine load does not affect verdicts.

use anyhow::{Context, Result, bail};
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
/// The unit of CPU times in `/proc`.
const TICK: Duration = Duration::from_millis(10);
/// SIGHUP, SIGINT and SIGTERM, which come from the user and not from a mutant.
const STOP_SIGNALS: [i32; 3] = [1, 2, 15];
/// Maximum length of the violation text in a verdict.
const REASON_CHARS_MAX: usize = 160;

/// How a run ended.
pub enum RunOutcome {
    Passed {
        hash: String,
    },
    /// The run hit a violation, crashed or hung. The process must not be reused.
    Failed {
        why: String,
    },
}

/// A running `sim trials` child process.
pub struct Simulator {
    child: Child,
    requests: ChildStdin,
    responses: Receiver<String>,
    /// The child's total CPU time as of the last poll.
    cpu_time: Duration,
}

impl Simulator {
    /// Starts `program` with one of the environment variables that `switches.rs` reads.
    pub fn start(program: &Path, variable: &str, value: impl AsRef<OsStr>) -> Result<Simulator> {
        let mut command = Command::new(program);
        command.arg("trials").env_remove("AIDB_MUTANT").env_remove("AIDB_MUTANT_HITS").env(variable, value);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;

        let requests = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, responses) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Ok(Simulator { child, requests, responses, cpu_time: Duration::ZERO })
    }

    /// Runs a seed for at most `limit`. Returns the outcome and the CPU time used.
    pub fn run(&mut self, profile: &str, seed: u64, limit: Duration) -> Result<(RunOutcome, Duration)> {
        let before = self.cpu_time;
        // Ignore write errors, because a dead child is detected by EOF on its stdout.
        let _ = self.requests.write_all(format!("{profile} {seed}\n").as_bytes());
        let outcome = self.wait_for_outcome(before + limit)?;
        Ok((outcome, self.cpu_time - before))
    }

    fn wait_for_outcome(&mut self, cpu_time_max: Duration) -> Result<RunOutcome> {
        let failed = |why: &str| Ok(RunOutcome::Failed { why: why.chars().take(REASON_CHARS_MAX).collect() });
        let mut idle_polls = 0;
        loop {
            let response = self.responses.recv_timeout(POLL_INTERVAL);
            let cpu_time = self.read_cpu_time()?;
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
            if self.read_resident_kib()? > RESIDENT_KIB_MAX {
                return failed("exhausts the memory");
            }
        }
    }

    fn describe_death(&mut self) -> Result<String> {
        let status = self.child.wait().context("cannot wait for the simulator")?;
        if status.signal().is_some_and(|signal| STOP_SIGNALS.contains(&signal)) {
            bail!("the simulator was stopped ({status}); `cargo mutate run` resumes");
        }
        Ok(format!("crashes ({status})"))
    }

    fn read_proc(&self, name: &str) -> Result<String> {
        let path = format!("/proc/{}/{name}", self.child.id());
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    }

    fn read_cpu_time(&self) -> Result<Duration> {
        let stat = self.read_proc("stat")?;
        // `utime` and `stime` are the 12th and 13th fields after the process name, which may itself contain spaces.
        let (_, fields) = stat.rsplit_once(") ").context("/proc/PID/stat has no name")?;
        let ticks: Result<u32, _> = fields.split(' ').skip(11).take(2).map(str::parse::<u32>).sum();
        Ok(TICK * ticks.context("/proc/PID/stat has no times")?)
    }

    /// Returns the child's resident set size, or 0 if it has exited.
    fn read_resident_kib(&self) -> Result<u64> {
        let status = self.read_proc("status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        Ok(line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0))
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
