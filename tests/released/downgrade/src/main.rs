//! Checks that an application can upgrade the library from the last release, and downgrade it again.
//!
//! The `downgrade-library` step of `.ci/run` builds this program twice, against the last release and against this
//! checkout, so it may use only the API that both have. `NEW_BUILD OLD_BUILD DIR` runs the scenarios in the new
//! directory DIR. They start the two builds in turn, each time for one [action](act) on the same data.
#![allow(clippy::disallowed_methods, reason = "compares files from outside the database")]

mod application;
mod workload;

use aidb::Release;
use application::{Application, SETUPS};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result {
    let arguments: Vec<String> = env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["release"] => print!("{}", Release::CURRENT),
        [old, dir] => run_scenarios(Path::new(old), Path::new(dir))?,
        [action, dir, setup, rounds, ref compatible_with @ ..] => {
            let compatible_with = compatible_with.first().map(|release| release.parse()).transpose()?;
            act(action, Path::new(dir), setup, rounds.parse()?, compatible_with)?;
        }
        _ => return Err("usage: aidb-downgrade OLD_BUILD DIR".into()),
    }
    Ok(())
}

fn run_scenarios(old: &Path, dir: &Path) -> Result {
    let new = env::current_exe()?;
    let last_release: Release = String::from_utf8(Command::new(old).arg("release").output()?.stdout)?.parse()?;
    let old = Build { program: old, compatible_with: None };
    let compatible = Build { program: &new, compatible_with: Some(last_release) };
    let unrestricted = Build { program: &new, compatible_with: None };

    for ending in ["write-and-close", "write-and-crash"] {
        for setup in SETUPS {
            println!("{last_release} and {} take turns: {setup}, {ending}", Release::CURRENT);
            let mut data = Scenario { dir: dir.join(format!("{setup}-{ending}")), setup, ending, rounds: 0 };
            for (writer, reader) in [(old, compatible), (compatible, old), (old, compatible), (compatible, old)] {
                data.write(writer)?;
                data.run(reader, "verify-copies")?;
            }
            data.run(old, "verify")?;
        }

        // Later releases read compact WAL frames.
        if last_release == Release::V0_4_0 {
            println!("{last_release} refuses compact WAL frames until they are converted: {ending}");
            let mut data = Scenario { dir: dir.join(format!("compact-{ending}")), setup: "plain", ending, rounds: 0 };
            data.write(old)?;
            data.write(unrestricted)?;
            data.assert_refused(old, "needs release 0.5.0 or later, for the feature compact-wal")?;
            data.run(old, "verify-copies")?;

            data.run(compatible, "open-and-close")?;
            data.write(old)?;
            data.run(unrestricted, "verify")?;
        }
    }
    Ok(())
}

/// Runs in a child process, on data that has had `rounds` rounds of writes.
fn act(action: &str, dir: &Path, setup: &str, rounds: u32, compatible_with: Option<Release>) -> Result {
    let options = application::options(setup, compatible_with)?;
    if action == "verify-copies" {
        return application::verify_copies(dir, &options, rounds);
    }

    let application = Application::open(dir, options)?;
    match action {
        "open-and-close" => {}
        "verify" => application.verify(rounds)?,
        "write-and-close" | "write-and-crash" => {
            application.verify(rounds)?;
            application.write(rounds)?;
        }
        _ => return Err(format!("unknown action {action}").into()),
    }

    if action == "write-and-crash" {
        println!("written");
        io::stdin().read_to_end(&mut Vec::new())?;
        return Err("the parent exited without killing this process".into());
    }
    application.close()
}

/// One build of this program, and the setting that it runs with.
#[derive(Clone, Copy, Debug)]
struct Build<'a> {
    program: &'a Path,
    compatible_with: Option<Release>,
}

/// A data directory that the builds take turns to use.
struct Scenario {
    dir: PathBuf,
    setup: &'static str,
    /// The action that writes a round.
    ending: &'static str,
    rounds: u32,
}

impl Scenario {
    fn command(&self, build: Build, action: &str) -> Command {
        let mut command = Command::new(build.program);
        command.arg(action).arg(&self.dir).arg(self.setup).arg(self.rounds.to_string());
        command.args(build.compatible_with.map(|release| release.to_string()));
        command
    }

    fn run(&self, build: Build, action: &str) -> Result {
        let status = self.command(build, action).status()?;
        assert!(status.success(), "{action} failed after {} rounds in {build:?}", self.rounds);
        Ok(())
    }

    /// Has `build` verify the data and write the next round.
    fn write(&mut self, build: Build) -> Result {
        if self.ending == "write-and-crash" {
            let mut child = self.command(build, self.ending).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let mut line = String::new();
            BufReader::new(child.stdout.take().expect("is piped")).read_line(&mut line)?;
            child.kill()?;
            child.wait()?;
            assert_eq!(line, "written\n", "{} failed after {} rounds in {build:?}", self.ending, self.rounds);
        } else {
            self.run(build, self.ending)?;
        }
        self.rounds += 1;
        Ok(())
    }

    /// Asserts that `build` fails to open the data with `message`, and leaves every file as it was.
    fn assert_refused(&self, build: Build, message: &str) -> Result {
        let before = read_files(&self.dir)?;
        let output = self.command(build, "open-and-close").output()?;
        let error = String::from_utf8_lossy(&output.stderr);

        assert!(!output.status.success() && error.contains(message), "expected {message:?}, but got {error:?}");
        assert!(read_files(&self.dir)? == before, "the refused open changed {}", self.dir.display());
        Ok(())
    }
}

fn read_files(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(read_files(&path)?);
        } else {
            files.insert(path.clone(), fs::read(path)?);
        }
    }
    Ok(files)
}
