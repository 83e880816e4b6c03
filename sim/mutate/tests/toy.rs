//! End-to-end tests that run `cargo mutate` on a toy repository with one mutant for each possible verdict.

use std::fs;
use std::path::Path;
use std::process::Command;

const WORKSPACE: &str = r#"
[workspace]
members = ["sim"]

[package]
name = "aidb"
edition = "2024"

[profile.sim]
inherits = "dev"
"#;

const SIMULATOR_MANIFEST: &str = r#"
[package]
name = "aidb-workloads"
edition = "2024"

[features]
simulator = []

[dependencies]
aidb = { path = ".." }
"#;

const PRODUCT: &str = "\
pub fn work(seed: u64, log: &mut Vec<u64>, notes: &mut Vec<u64>) {
    log.push(seed);
    notes.push(seed);
    let mut waiting = vec![seed];
    while !waiting.is_empty() {
        waiting.pop();
    }
    let mut ready = Vec::new();
    ready.push(seed);
    assert_eq!(ready, [seed]);
    let Some(_) = seed.checked_add(1) else {
        std::process::abort();
    };
    for _ in u64::MAX - 1..seed {
        log.clear();
    }
}
";

/// A fake simulator that checks `log` but ignores `notes`. Seed 0 fails even without a mutant.
const SIMULATOR: &str = r#"
fn main() {
    for line in std::io::stdin().lines() {
        let seed: u64 = line.unwrap().split(' ').nth(1).unwrap().parse().unwrap();
        let mut log = Vec::new();
        let mut notes = Vec::new();
        aidb::toy::work(seed, &mut log, &mut notes);
        match seed != 0 && log == [seed] {
            true => println!("passed {}", notes.len()),
            false => println!("failed lost-write"),
        }
    }
}
"#;

fn toy() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let files = [
        ("Cargo.toml", WORKSPACE),
        (".gitignore", "/target"),
        ("src/lib.rs", "pub mod toy;"),
        ("src/toy.rs", PRODUCT),
        ("sim/Cargo.toml", SIMULATOR_MANIFEST),
        ("sim/src/main.rs", SIMULATOR),
    ];
    for (name, text) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    assert!(Command::new("git").args(["init", "--quiet"]).current_dir(&root).status().unwrap().success());
    root
}

/// Runs `cargo mutate`, and returns its stdout on success or its stderr on failure.
fn mutate(root: &Path, arguments: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mutate"));
    let output = command.args(arguments.split(' ')).current_dir(root).output().unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

#[track_caller]
fn assert_contains_all(text: &str, parts: &[&str]) {
    let mut words: Vec<&str> = text.split_whitespace().collect();
    // The cheapest seed kills a mutant, and which one that is varies.
    for at in 2..words.len() {
        if words[at - 2..at] == ["by", "engine"] {
            words[at] = "N:";
        }
    }
    for part in parts {
        assert!(words.join(" ").contains(part), "'{part}' is not in:\n{text}");
    }
}

#[test]
fn each_mutant_gets_a_verdict_and_a_new_checker_kills_the_survivor() {
    let toy = toy();
    let root = toy.path();
    let draw_output = mutate(root, "draw --profile engine").unwrap();
    assert_contains_all(&draw_output, &["since it does not compile", "src/toy.rs:12 in work", "5 mutants of 6 places"]);
    assert_eq!(fs::read_to_string(root.join("src/toy.rs")).unwrap(), PRODUCT);

    let report = mutate(root, "run --survey 0.01 --seconds 0.1").unwrap();
    let verdicts = [
        "src/toy.rs:2: killed by engine N: lost-write",
        "src/toy.rs:6: killed by engine N: hangs",
        "src/toy.rs:9: killed by engine N: crashes",
        "src/toy.rs:3 in work, left out: notes.push(seed); survived",
        "src/toy.rs:15: not reached",
        "toy 5 3 1 1 60% 75%",
        "fails without a mutant: engine 0: lost-write",
    ];
    assert_contains_all(&report, &verdicts);

    // A second run has nothing left to do, and a new draw refuses to delete the results without `--replace`.
    assert_eq!(mutate(root, "run --seconds 0.1").unwrap(), mutate(root, "report").unwrap());
    assert_contains_all(&mutate(root, "draw --profile engine").unwrap_err(), &["--replace"]);
    assert_contains_all(&mutate(root, "run 99").unwrap_err(), &["there is no mutant 99"]);

    // Mutants keep their numbers when their source lines move.
    let survivor = report.lines().find(|line| line.contains("src/toy.rs:3:")).unwrap();
    let number = survivor.split_whitespace().next().unwrap();
    fs::write(root.join("src/toy.rs"), format!("\n{PRODUCT}")).unwrap();
    fs::write(root.join("sim/src/main.rs"), SIMULATOR.replace("log == [seed]", "log == notes")).unwrap();
    mutate(root, "build").unwrap();
    let report = mutate(root, &format!("run {number} --survey 0.1")).unwrap();
    assert_contains_all(&report, &[&format!("{number} src/toy.rs:4: killed by engine N:"), "all 5 4 0 1 80% 100%"]);
}

#[test]
fn a_mutant_runs_only_the_passing_tests_that_reach_it() {
    let toy = toy();
    let root = toy.path();
    let tests = "pub mod toy;
        #[cfg(test)] mod tests {
            fn log() -> Vec<u64> { let mut log = Vec::new(); crate::toy::work(1, &mut log, &mut Vec::new()); log }
            #[test] fn logs() { assert_eq!(log(), [1]); }
            #[test] fn broken() { assert_eq!(log(), [2]); }
            #[test] fn unrelated() {}
        }";
    fs::write(root.join("src/lib.rs"), tests).unwrap();
    fs::write(root.join("src/toy.rs"), PRODUCT.replace("waiting.pop();", "waiting = Vec::new();")).unwrap();

    mutate(root, "draw --tests --scope rest").unwrap();
    let verdicts = [
        "src/toy.rs:2: killed by root.lib.aidb tests::logs: fails",
        "src/toy.rs:3: survived 1 of 1 tests",
        "src/toy.rs:15: not reached",
        "fails without a mutant: tests::broken",
    ];
    assert_contains_all(&mutate(root, "run").unwrap(), &verdicts);
}

#[test]
fn build_resumes_after_unrelated_compile_error_is_fixed() {
    let toy = toy();
    let root = toy.path();
    fs::write(root.join("sim/src/main.rs"), "fn main() { missing(); }").unwrap();
    let error = mutate(root, "draw --profile engine --count 2 --debug").unwrap_err();
    assert_contains_all(&error, &["no switch explains this error", "cannot find function `missing`"]);
    assert_contains_all(&mutate(root, "run").unwrap_err(), &["cargo mutate build"]);

    fs::write(root.join("sim/src/main.rs"), SIMULATOR).unwrap();
    assert_contains_all(&mutate(root, "build").unwrap(), &["2 mutants of 6 places"]);
}

#[test]
fn usage_errors_suggest_a_fix() {
    let toy = toy();
    let cases = [
        ("run", "cargo mutate draw"),
        ("run --seconds 0", "such as 4"),
        ("draw --profile engine --only src/none", "--only"),
        ("draw --dir src", "has other files"),
    ];
    for (arguments, advice) in cases {
        assert_contains_all(&mutate(toy.path(), arguments).unwrap_err(), &[advice]);
    }
}
