//! Checks that an application can upgrade the library from the last release, and downgrade it again.
//!
//! The `downgrade-library` step of `.ci/run` builds this program twice, against the last release and against this
//! checkout, so it may use only the API that both have. `NEW_BUILD OLD_BUILD DIR` runs the scenarios in the new
//! directory DIR. They start the two builds in turn, each time for one [action](act) on the same data.

mod application;
mod workload;

use aidb::Release;
use application::{Application, SETUPS};
use std::env;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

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
}
