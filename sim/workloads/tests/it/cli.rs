//! Tests the `sim` CLI: its output, its exit codes, and the workflow from a failing seed to a shrunk case.
#![allow(clippy::disallowed_methods, reason = "reads what the program wrote")]

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Output, Stdio};

pub(crate) fn sim(dir: &Path, arguments: &[&str]) -> (Output, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).current_dir(dir).output().unwrap();
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    (output, String::from_utf8_lossy(&text).into_owned())
}

#[test]
fn usage_errors_suggest_a_fix() {
    let dir = tempfile::tempdir().unwrap();
    for (arguments, hint) in [
        (&["run", "--seed", "1", "--profile", "nothing"][..], "available: engine"),
        (&["run", "--seed", "1", "--planted", "nothing"], "available: aof_"),
        (&["swarm", "--seeds", "5..5"], "must be larger"),
        (&["swarm", "--seeds", "x"], "0..2000"),
        (&["swarm", "--time", "3d"], "90s or 10m"),
        (&["sweep", "--profile", "engine:7..5"], "must be larger"),
        (&["min", "nothing"], "neither a seed nor a .simcase"),
        (&["replay", "nothing.simcase"], "cannot read nothing.simcase"),
    ] {
        let (output, text) = sim(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(text.contains(hint), "{arguments:?}: {text}");
    }
}

#[test]
fn every_command_has_help() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["run", "swarm", "sweep", "enum", "check", "min", "replay", "diff", "trace", "mutants", "marks"] {
        let (output, text) = sim(dir.path(), &[command, "--help"]);
        assert!(output.status.success() && text.contains("Usage: sim"), "{command}: {text}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn failing_seed_can_be_replayed_and_shrunk() {
    let dir = tempfile::tempdir().unwrap();
    let planted = ["--planted", "table_dir_not_synced"];
    let (output, text) = sim(dir.path(), &[&["swarm", "--seeds", "0..200", "--jobs", "1"][..], &planted].concat());
    assert_eq!(output.status.code(), Some(1), "{text}");
    let line = text.lines().find(|line| line.contains("replay:")).unwrap();
    let seed = line.split("--seed ").nth(1).unwrap().split(' ').next().unwrap();
    let (output, text) = sim(dir.path(), &[&["run", "--seed", seed][..], &planted].concat());
    assert_eq!(output.status.code(), Some(1), "{text}");
    let case = text.lines().find_map(|line| line.trim().strip_prefix("case:")).unwrap().trim().to_owned();

    let (output, text) = sim(dir.path(), &["replay", &case]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains(": the same run"), "{text}");
    let (output, text) = sim(dir.path(), &["min", &case, "--runs", "400", "--output", "small.simcase"]);
    assert!(output.status.success(), "{text}");
    let (output, text) = sim(dir.path(), &["replay", "small.simcase"]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let size = |file: &str| std::fs::metadata(dir.path().join(file)).unwrap().len();
    assert!(size("small.simcase") < size(&case), "nothing was shrunk");
}

#[test]
#[ignore = "long: run with --ignored"]
fn sweep_continues_and_prints_one_case_per_violation() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["sweep", "--profile", "engine:0..12,txn:3..5", "--shrink", "1s", "--print-cases"];
    let (output, text) = sim(dir.path(), &[&arguments[..], &["--planted", "table_dir_not_synced"]].concat());
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("12 seeds") && text.contains("2 seeds") && !text.contains("resume:"), "{text}");
    let cases: Vec<&str> = text.lines().filter(|line| line.starts_with("{\"format\"")).collect();
    let new_violations = text.lines().filter(|line| line.starts_with("new: ")).count();
    assert!(new_violations > 0 && cases.len() == new_violations, "{text}");
    std::fs::write(dir.path().join("printed.simcase"), cases[0]).unwrap();
    let (output, text) = sim(dir.path(), &["replay", "printed.simcase"]);
    assert_eq!(output.status.code(), Some(1), "{text}");
}

#[test]
fn a_stopped_sweep_prints_its_resume_command() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    command.args(["sweep", "--profile", "txn", "--seeds", "7.."]).current_dir(dir.path());
    let mut sweep = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut out = BufReader::new(sweep.stdout.take().unwrap());
    let mut text = String::new();
    // The signal handler is installed by the time the first line is printed.
    out.read_line(&mut text).unwrap();
    assert!(Command::new("kill").args(["-TERM", &sweep.id().to_string()]).status().unwrap().success());
    out.read_to_string(&mut text).unwrap();
    assert_eq!(sweep.wait().unwrap().code(), Some(0), "{text}");
    assert!(text.contains("resume: cargo sim sweep --profile txn:"), "{text}");
}

#[test]
#[ignore = "long: run with --ignored"]
fn traces_can_be_diffed_and_rendered() {
    let dir = tempfile::tempdir().unwrap();
    let (output, _) = sim(dir.path(), &["trace", "--seed", "3", "--format", "jsonl"]);
    std::fs::write(dir.path().join("a.jsonl"), &output.stdout).unwrap();
    let (output, text) = sim(dir.path(), &["diff", "3", "a.jsonl"]);
    assert!(output.status.success() && text.contains("the runs are the same"), "{text}");
    let (output, text) = sim(dir.path(), &["diff", "3", "4"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text.contains("events are the same"), "{text}");
    let (_, text) = sim(dir.path(), &["trace", "--seed", "3", "--format", "html"]);
    assert!(text.starts_with("<!doctype html>") && text.contains("begins:"), "{}", &text[..500]);
}
