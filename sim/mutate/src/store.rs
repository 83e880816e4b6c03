//! The results directory. Each result is written atomically to a separate file, so an interrupted command loses little.
//!
//! | path | holds |
//! |---|---|
//! | `draw.json` | the sampling options and the sampled mutants |
//! | `copy`, `target` | the instrumented repository and its build output |
//! | `sim-node` or `sim` | the simulator binary, once the build has finished |
//! | `surveys/PROFILE.json` | a profile's seeds, and the mutants that each reaches |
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
pub const PROFILES: [&str; 8] = ["engine", "aof", "txn", "cluster", "replicated", "redis", "replica", "node"];
const SERVER_PROFILES: [&str; 3] = ["redis", "replica", "node"];
/// The file that marks a directory as a results directory. The running command holds a lock on it.
const LOCK: &str = "mutation.lock";

#[derive(Serialize, Deserialize)]
pub struct Draw {
    pub seed: u64,
    /// The number of mutants to test. Until the first build finishes, `mutants` also contains replacements for those
    /// that fail to compile.
    pub count: usize,
    pub profiles: Vec<String>,
    pub is_debug: bool,
    /// The total number of sites that the mutants were sampled from.
    pub places: usize,
    pub mutants: Vec<Mutant>,
}

impl Draw {
    pub fn has_server(&self) -> bool {
        self.profiles.iter().any(|profile| SERVER_PROFILES.contains(&profile.as_str()))
    }

    pub fn program_name(&self) -> &'static str {
        if self.has_server() { "sim-node" } else { "sim" }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Mutant {
    pub number: usize,
    pub place: Site,
}

/// A profile's baseline runs, with no mutant enabled.
#[derive(Serialize, Deserialize)]
pub struct Survey {
    pub profile: String,
    pub passed: Vec<SurveyedSeed>,
    /// The seeds that fail without a mutant, and why. They are not used to test mutants.
    pub failed: Vec<(u64, String)>,
    pub cost: Duration,
}

#[derive(Serialize, Deserialize)]
pub struct SurveyedSeed {
    pub seed: u64,
    /// The run's event hash.
    pub hash: String,
    pub cost: Duration,
    /// The mutants that would change this run, in ascending order.
    pub reached: Vec<usize>,
}

#[derive(Serialize, Deserialize)]
pub enum Verdict {
    Killed {
        profile: String,
        seed: u64,
        why: String,
        cost: Duration,
    },
    Survived {
        /// The number of surveyed seeds that reach the mutant.
        seeds: usize,
        runs: usize,
        /// The number of runs whose events differ from those in the survey (the baseline pass without mutants).
        changed_runs: usize,
        cost: Duration,
    },
    NotReached,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Killed { profile, seed, why, .. } => write!(f, "killed by {profile} {seed}: {why}"),
            Verdict::Survived { seeds, runs, changed_runs, .. } => {
                write!(f, "survived {runs} of {seeds} seeds, and changed the events of {changed_runs}")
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

    pub fn program(&self, draw: &Draw) -> PathBuf {
        self.dir.join(draw.program_name())
    }

    pub fn save_program(&self, draw: &Draw, executable: &Path) -> Result<()> {
        write_atomically(&self.program(draw), |temporary| fs::copy(executable, temporary).map(drop))
    }

    pub fn draw(&self) -> Result<Draw> {
        self.read("draw.json")?.with_context(|| format!("{self} has no draw; run `cargo mutate draw`"))
    }

    pub fn save_draw(&self, draw: &Draw) -> Result<()> {
        self.write("draw.json", draw)
    }

    pub fn survey(&self, profile: &str) -> Result<Option<Survey>> {
        self.read(&format!("surveys/{profile}.json"))
    }

    pub fn save_survey(&self, survey: &Survey) -> Result<()> {
        self.write(&format!("surveys/{}.json", survey.profile), survey)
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
    pub fn remove_build(&self, draw: &Draw) -> Result<()> {
        remove(&self.program(draw))?;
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
