//! The results directory. Each result is written atomically to a separate file, so an interrupted command loses little.
//!
//! | path | holds |
//! |---|---|
//! | `draw.json` | the sampling options and the sampled mutants |
//! | `copy`, `target` | the instrumented repository and its build output |
//! | `sim` | the simulator binary, once the build has finished |
//! | `surveys/NAME.json` | a profile's cases or a binary's tests, and the mutants that each reaches |
//! | `verdicts/NUMBER.json` | a mutant's latest verdict |

use crate::places::Site;
use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, io};

/// The profile names, as accepted by `sim sweep`.
pub const PROFILES: [&str; 9] = ["engine", "aof", "txn", "cluster", "replicated", "raft", "redis", "replica", "node"];
/// The profiles that are subsets of `node`.
pub const NODE_SUBSETS: [&str; 2] = ["redis", "replica"];
/// The file that marks a directory as a results directory. The running command holds a lock on it.
const LOCK: &str = "mutation.lock";

#[derive(Serialize, Deserialize)]
pub struct Draw {
    pub seed: u64,
    /// The number of mutants to test. Until the first build finishes, `mutants` also contains replacements for those
    /// that fail to compile.
    pub count: usize,
    /// The simulator profiles.
    pub profiles: Vec<String>,
    /// Whether the test suite is used instead of the simulator, and its binaries once they are built.
    pub uses_tests: bool,
    pub binaries: Vec<TestBinary>,
    pub is_debug: bool,
    /// The total number of sites that the mutants were sampled from.
    pub places: usize,
    pub mutants: Vec<Mutant>,
}

impl Draw {
    pub fn has_server(&self) -> bool {
        self.profiles.iter().any(|profile| profile == "node" || NODE_SUBSETS.contains(&profile.as_str()))
    }
}

#[derive(Serialize, Deserialize)]
pub struct Mutant {
    pub number: usize,
    pub place: Site,
}

#[derive(Serialize, Deserialize)]
pub struct TestBinary {
    /// The package directory and the target, such as `sim.test.it`.
    pub name: String,
    pub path: PathBuf,
    pub package: PathBuf,
}

/// The baseline runs of a profile or test binary, with no mutant enabled.
#[derive(Serialize, Deserialize)]
pub struct Survey {
    pub name: String,
    pub passed: Vec<SurveyedCase>,
    /// The cases that fail without a mutant, and why. They are not used to test mutants.
    pub failed: Vec<(String, String)>,
    pub cost: Duration,
}

impl Survey {
    pub fn new(name: &str) -> Survey {
        Survey { name: name.to_owned(), passed: Vec::new(), failed: Vec::new(), cost: Duration::ZERO }
    }

    pub fn runs(&self) -> usize {
        self.passed.len() + self.failed.len()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.passed.iter().any(|case| case.name == name) || self.failed.iter().any(|(failed, _)| failed == name)
    }

    pub fn reaching(&self, mutant: usize) -> impl Iterator<Item = &SurveyedCase> {
        self.passed.iter().filter(move |case| case.reached.binary_search(&mutant).is_ok())
    }
}

#[derive(Serialize, Deserialize)]
pub struct SurveyedCase {
    /// A profile and a seed, or the name of a test.
    pub name: String,
    /// The event hash of a simulator run.
    pub hash: String,
    pub cost: Duration,
    /// The mutants that would change this run, in ascending order.
    pub reached: Vec<usize>,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum Verdict {
    Killed {
        by: String,
        why: String,
        cost: Duration,
    },
    Survived {
        /// The number of surveyed cases that reach the mutant.
        cases: usize,
        runs: usize,
        /// The number of simulator runs whose events differ from those in the survey.
        changed_runs: Option<usize>,
        cost: Duration,
    },
    NotReached,
}

impl Verdict {
    /// Returns the runs, changed runs and CPU time from which a mutant's trial continues.
    pub fn progress(earlier: Option<Verdict>) -> (usize, usize, Duration) {
        match earlier {
            Some(Verdict::Survived { runs, changed_runs, cost, .. }) => (runs, changed_runs.unwrap_or(0), cost),
            _ => (0, 0, Duration::ZERO),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Killed { by, why, .. } => write!(f, "killed by {by}: {why}"),
            Verdict::Survived { cases, runs, changed_runs: None, cost } => {
                write!(f, "survived {runs} of {cases} tests in {cost:.1?}")
            }
            Verdict::Survived { cases, runs, changed_runs: Some(changed), cost } => {
                write!(f, "survived {runs} runs in {cost:.1?}; {cases} cases reach it, and it changed {changed}")
            }
            Verdict::NotReached => f.write_str("not reached"),
        }
    }
}

/// A handle to the results directory.
pub struct Store {
    dir: PathBuf,
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dir.display().fmt(f)
    }
}

impl Store {
    /// Opens or creates the results directory. Refuses a directory with unrelated files, because a build deletes files
    /// in it.
    pub fn open(dir: &Path) -> Result<Store> {
        let context = || format!("cannot use {}", dir.display());
        fs::create_dir_all(dir).with_context(context)?;
        let is_empty = fs::read_dir(dir).with_context(context)?.next().is_none();
        ensure!(is_empty || dir.join(LOCK).exists(), "{} has other files; give --dir a new directory", dir.display());
        Ok(Store { dir: dir.canonicalize().with_context(context)? })
    }

    /// Locks the directory against other commands until the returned file is dropped.
    pub fn lock(&self) -> Result<File> {
        let file = File::create(self.dir.join(LOCK)).with_context(|| format!("cannot write into {self}"))?;
        file.try_lock().with_context(|| format!("another command is using {self}; wait, or choose another --dir"))?;
        Ok(file)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn copy(&self) -> PathBuf {
        self.dir.join("copy")
    }

    pub fn program(&self) -> PathBuf {
        self.dir.join("sim")
    }

    pub fn save_program(&self, executable: &Path) -> Result<()> {
        write_atomically(&self.program(), |temporary| fs::copy(executable, temporary).map(drop))
    }

    pub fn draw(&self) -> Result<Draw> {
        self.read("draw.json")?.with_context(|| format!("{self} has no draw; run `cargo mutate draw`"))
    }

    pub fn save_draw(&self, draw: &Draw) -> Result<()> {
        self.write("draw.json", draw)
    }

    pub fn survey(&self, name: &str) -> Result<Option<Survey>> {
        self.read(&format!("surveys/{name}.json"))
    }

    pub fn save_survey(&self, survey: &Survey) -> Result<()> {
        self.write(&format!("surveys/{}.json", survey.name), survey)
    }

    pub fn verdict(&self, number: usize) -> Result<Option<Verdict>> {
        self.read(&format!("verdicts/{number}.json"))
    }

    pub fn save_verdict(&self, number: usize, verdict: &Verdict) -> Result<()> {
        self.write(&format!("verdicts/{number}.json"), verdict)
    }

    pub fn has_verdicts(&self) -> bool {
        self.dir.join("verdicts").exists()
    }

    pub fn remove_verdicts(&self) -> Result<()> {
        remove(&self.dir.join("verdicts"))
    }

    /// Deletes the simulator binary along with the surveys, which are only valid for that build.
    pub fn remove_build(&self) -> Result<()> {
        remove(&self.program())?;
        remove(&self.dir.join("surveys"))
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = self.dir.join(name);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{} is damaged; delete it", path.display()))
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<()> {
        let bytes = serde_json::to_vec(value)?;
        write_atomically(&self.dir.join(name), |temporary| fs::write(temporary, bytes))
    }
}

/// Calls `fill` to write a temporary file, and then renames it to `path`.
fn write_atomically(path: &Path, fill: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
    let context = || format!("cannot write {}", path.display());
    let temporary = path.with_extension("new");
    fs::create_dir_all(path.parent().expect("a stored file has a parent directory")).with_context(context)?;
    fill(&temporary).with_context(context)?;
    fs::rename(&temporary, path).with_context(context)
}

fn remove(path: &Path) -> Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}
