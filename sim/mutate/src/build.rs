//! Builds the simulator or the tests from the instrumented copy, dropping mutants whose switches do not compile.
//!
//! A switch is the runtime check that enables one mutant. It can break the build by hiding from the compiler that a
//! call never returns or that a branch moves a value. Such a build fails before code generation, and cargo caches the
//! crates that succeeded, so each retry costs no more than a `cargo check` and every crate is optimised only once.

use crate::copy::Sources;
use crate::places::Site;
use crate::store::{Draw, Mutant, Store, TestBinary};
use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// One line of cargo's JSON output.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CargoLine {
    message: Option<Diagnostic>,
    executable: Option<PathBuf>,
    manifest_path: PathBuf,
    target: serde_json::Value,
    profile: serde_json::Value,
}

impl CargoLine {
    fn into_test_binary(self) -> Option<TestBinary> {
        let package = self.manifest_path.parent()?.to_owned();
        let dir = package.file_name()?.to_str()?.replace("copy", "root");
        let name = format!("{dir}.{}.{}", self.target["kind"][0].as_str()?, self.target["name"].as_str()?);
        (self.profile["test"] == true).then_some(TestBinary { name, path: self.executable?, package })
    }
}

#[derive(Deserialize)]
struct Diagnostic {
    level: String,
    rendered: Option<String>,
    spans: Vec<SourceSpan>,
    children: Vec<Diagnostic>,
}

#[derive(Deserialize)]
struct SourceSpan {
    file_name: String,
    line_start: usize,
    line_end: usize,
}

impl Diagnostic {
    /// Returns whether this diagnostic or one of its notes points to `lines` in `file`.
    fn points_to(&self, file: &str, lines: &RangeInclusive<usize>) -> bool {
        let overlaps = |span: &SourceSpan| {
            span.file_name == file && span.line_start <= *lines.end() && *lines.start() <= span.line_end
        };
        self.spans.iter().any(overlaps) || self.children.iter().any(|note| note.points_to(file, lines))
    }
}

/// Builds the mutants in `draw`, and saves the first `draw.count` of them that compile.
pub fn build(root: &Path, store: &Store, mut draw: Draw) -> Result<()> {
    let sources = Sources::read(root, store.dir())?;
    store.remove_build()?;
    draw.binaries.clear();

    let mut executables = loop {
        // Save before each attempt, so that an interrupted build resumes with the remaining sites.
        store.save_draw(&draw)?;
        sources.write(&store.copy(), &draw.mutants)?;
        match compile(store, &draw)? {
            Ok(executables) => break executables,
            Err(errors) => drop_suspects(&mut draw.mutants, &errors)?,
        }
    };

    // The surplus mutants stay compiled into the binary, but are never enabled.
    draw.mutants.truncate(draw.count);
    draw.count = draw.mutants.len();
    if draw.uses_tests {
        draw.binaries = executables.into_iter().filter_map(CargoLine::into_test_binary).collect();
        draw.binaries.sort_by(|a, b| a.name.cmp(&b.name));
        store.save_draw(&draw)?;
    } else {
        let executable = executables.pop().and_then(|line| line.executable).context("cargo produced no executable")?;
        store.save_draw(&draw)?;
        store.save_program(&executable)?;
    }
    println!("{} mutants of {} places are built in {store}", draw.count, draw.places);
    Ok(())
}

/// Returns a cargo command that works on the instrumented copy.
fn cargo(store: &Store, subcommand: &str) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // A target directory from the environment would mix mutants into the user's own builds.
    cargo.arg(subcommand).arg("--target-dir").arg(store.dir().join("target")).current_dir(store.copy());
    cargo
}

/// Returns the lines that announce executables, or the compiler errors.
fn compile(store: &Store, draw: &Draw) -> Result<Result<Vec<CargoLine>, Vec<Diagnostic>>> {
    let mut cargo = cargo(store, if draw.uses_tests { "test" } else { "build" });
    if draw.uses_tests {
        cargo.args(["--no-run", "--workspace"]);
    } else {
        cargo.args(["--package", "aidb-workloads", "--features", "simulator"]);
    }
    if !draw.is_debug {
        cargo.arg("--profile=sim");
    }
    cargo.arg("--message-format=json").stderr(Stdio::inherit());
    let output = cargo.output().context("cannot start cargo")?;

    let mut executables = Vec::new();
    let mut errors = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let line: CargoLine = serde_json::from_str(line).with_context(|| format!("unexpected cargo output: {line}"))?;
        if line.executable.is_some() {
            executables.push(line);
        } else {
            errors.extend(line.message.filter(|message| message.level == "error"));
        }
    }

    if output.status.success() {
        return Ok(Ok(executables));
    }
    ensure!(!errors.is_empty(), "cargo failed; fix the error and run `cargo mutate build`");
    Ok(Err(errors))
}

/// Drops the mutants that may have caused `errors`.
fn drop_suspects(mutants: &mut Vec<Mutant>, errors: &[Diagnostic]) -> Result<()> {
    let suspects: BTreeSet<usize> = errors.iter().flat_map(|error| suspects(mutants, error)).collect();
    if suspects.is_empty() {
        let rendered = errors[0].rendered.as_deref().unwrap_or_default();
        bail!("no switch explains this error; make the simulator compile, and run `cargo mutate build`\n{rendered}");
    }

    for Mutant { number, place } in mutants.extract_if(.., |mutant| suspects.contains(&mutant.number)) {
        println!("dropped, since it does not compile: {number} {place}");
    }
    Ok(())
}

/// Returns the mutants on the lines that `error` points to, falling back to all mutants in the enclosing functions.
fn suspects(mutants: &[Mutant], error: &Diagnostic) -> Vec<usize> {
    let within = |lines: fn(&Site) -> &RangeInclusive<usize>| -> Vec<usize> {
        let matching = mutants.iter().filter(|mutant| error.points_to(&mutant.place.file, lines(&mutant.place)));
        matching.map(|mutant| mutant.number).collect()
    };

    let in_lines = within(|place| &place.lines);
    if in_lines.is_empty() { within(|place| &place.function_lines) } else { in_lines }
}
