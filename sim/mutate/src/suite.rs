//! Tests mutants against the test suite instead of the simulator.
//!
//! The survey runs each test in its own process and records the mutants that it reaches, including in the servers that
//! it starts. Each mutant then runs only those tests.

use crate::RunOptions;
use crate::hits::HitsFile;
use crate::store::{Draw, Mutant, Store, Survey, SurveyedCase, TestBinary, Verdict};
use crate::trials::{SLOWDOWN_MAX, in_parallel};
use anyhow::{Context, Result, ensure};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

/// Tests wait for timers and for other processes, so their timeouts are in elapsed time.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(600);
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Mutants are numbered from 1.
const NO_MUTANT: usize = 0;

/// Makes every run end with an error once it is set.
static STOPPED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

struct TestRun {
    failure: Option<&'static str>,
    /// The CPU time of the test, and of the processes that it waited for.
    cost: Duration,
}

/// Returns each binary's survey, after adding the tests that it still lacks.
pub fn survey_all(store: &Store, draw: &Draw, options: &RunOptions) -> Result<Vec<Survey>> {
    // Ctrl-C does not reach the tests, which have their own process groups.
    for signal in [libc::SIGINT, libc::SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&STOPPED))?;
    }

    let mut surveys = Vec::new();
    for binary in &draw.binaries {
        let survey = store.survey(&binary.name)?.unwrap_or_else(|| Survey::new(&binary.name));
        let mut tests = selected_tests(binary, options)?;
        tests.retain(|test| !survey.contains(test));

        let survey = Mutex::new(survey);
        in_parallel(&tests, crate::jobs(options.jobs), |test| {
            let hits = HitsFile::create(store, draw)?;
            let mut command = test_command(binary, test, NO_MUTANT);
            let TestRun { failure, cost } = run(command.env("AIDB_MUTANT_HITS", &hits.path), SURVEY_TIMEOUT)?;

            let mut survey = survey.lock().expect("lock poisoned");
            survey.cost += cost;
            match failure {
                Some(why) => survey.failed.push((test.clone(), why.to_owned())),
                None => survey.passed.push(SurveyedCase {
                    name: test.clone(),
                    hash: String::new(),
                    cost,
                    reached: hits.take()?,
                }),
            }
            store.save_survey(&survey)
        })?;

        if !tests.is_empty() {
            println!("surveyed {} tests of {}", tests.len(), binary.name);
        }
        surveys.push(survey.into_inner().expect("lock poisoned"));
    }
    Ok(surveys)
}

fn selected_tests(binary: &TestBinary, options: &RunOptions) -> Result<Vec<String>> {
    let list = |filter: &str| -> Result<Vec<String>> {
        let output = Command::new(&binary.path).args(["--list", filter]).output();
        let output = output.with_context(|| format!("cannot start {}", binary.path.display()))?;
        ensure!(output.status.success(), "{} cannot list its tests", binary.name);
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    };
    let matches =
        |test: &str, parts: &[String]| parts.iter().any(|part| format!("{} {test}", binary.name).contains(part));

    let ignored = list("--ignored")?;
    let mut tests = list("--include-ignored")?;
    tests.retain(|test| !matches(test, &options.skip) && (!ignored.contains(test) || matches(test, &options.ignored)));
    Ok(tests)
}

/// Runs the tests that reach a mutant until one fails or `budget` is spent, continuing after an `earlier` verdict.
pub fn try_mutant(
    draw: &Draw,
    surveys: &[Survey],
    mutant: &Mutant,
    budget: Duration,
    earlier: Option<Verdict>,
) -> Result<Verdict> {
    let mut tests = Vec::new();
    for (binary, survey) in draw.binaries.iter().zip(surveys) {
        tests.extend(survey.reaching(mutant.number).map(|test| (binary, test)));
    }
    if tests.is_empty() {
        return Ok(Verdict::NotReached);
    }

    // Start with the cheap tests, and with those that are named after the mutated code.
    let place = format!("{}/{}", mutant.place.file, mutant.place.function);
    let words: Vec<&str> = place.split(['/', '_', '.']).filter(|word| word.len() > 3).collect();
    tests.sort_by_cached_key(|(_, test)| {
        test.cost.as_micros() >> (2 * words.iter().filter(|word| test.name.contains(**word)).count())
    });

    let (mut runs, _, mut cost) = Verdict::progress(earlier);
    while cost < budget
        && let Some((binary, test)) = tests.get(runs)
    {
        let timeout = TIMEOUT_MIN + test.cost * SLOWDOWN_MAX;
        let mut attempt = |number| -> Result<Option<&str>> {
            let result = run(&mut test_command(binary, &test.name, number), timeout)?;
            cost += result.cost;
            Ok(result.failure)
        };

        // A flaky test must not count as a kill.
        if attempt(mutant.number)?.is_some()
            && attempt(NO_MUTANT)?.is_none()
            && let Some(why) = attempt(mutant.number)?
        {
            return Ok(Verdict::Killed { by: format!("{} {}", binary.name, test.name), why: why.to_owned(), cost });
        }
        runs += 1;
    }
    Ok(Verdict::Survived { cases: tests.len(), runs, changed_runs: None, cost })
}

fn test_command(binary: &TestBinary, test: &str, mutant: usize) -> Command {
    let mut command = Command::new(&binary.path);
    command.args(["--include-ignored", "--exact", test]).current_dir(&binary.package);
    command.env("CARGO_MANIFEST_DIR", &binary.package).env("AIDB_MUTANT", mutant.to_string());
    // Nobody reads the failure, so do not spend time on explaining or saving it.
    command.envs([("RUST_BACKTRACE", "0"), ("PROPTEST_MAX_SHRINK_ITERS", "0")]);
    command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
    command
}

/// Runs a test, and then kills any processes that it has left behind.
fn run(command: &mut Command, timeout: Duration) -> Result<TestRun> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let id = command.spawn().context("cannot start a test")?.id();
    let start = Instant::now();

    // The test is reaped only after the kill, so that its ID cannot have been reused by then.
    let mut failure = None;
    while failure.is_none() && !STOPPED.load(Relaxed) {
        let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
        if status.contains("State:\tZ") {
            break;
        } else if start.elapsed() > timeout {
            failure = Some("hangs");
        } else if crate::simulator::exceeds_memory_limit(&status) {
            failure = Some("exhausts the memory");
        }
        std::thread::sleep(POLL_INTERVAL.max(start.elapsed() / 50));
    }

    let mut status = 0;
    // SAFETY: `rusage` consists of integers, and both pointers are valid for the call.
    let (reaped, usage) = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::killpg(id.cast_signed(), libc::SIGKILL);
        (libc::wait4(id.cast_signed(), &mut status, 0, &mut usage), usage)
    };
    ensure!(!STOPPED.load(Relaxed), "interrupted; repeat the command to resume");
    ensure!(reaped > 0, "cannot wait for a test: {}", std::io::Error::last_os_error());

    let duration = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    let failure = failure.or((status != 0).then_some("fails"));
    Ok(TestRun { failure, cost: duration(usage.ru_utime) + duration(usage.ru_stime) })
}
