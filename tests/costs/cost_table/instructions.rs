//! Instruction counts per request, measured by callgrind. No other column reveals a linear search.
//!
//! The test starts its own binary again under callgrind, which writes a file after each call of [`counted`]. Figures
//! are percent of a `GET` in memory, so that they depend little on the CPU and the compiler. They hold for the profile
//! of `cargo test`.

use super::commands::{Bench, Storage, borrowed};
use super::figures_path;
use super::sheet::{Column, Sheet};
use super::workloads::{self, Workload};
use std::path::{Path, PathBuf};
use std::process::Command;

const COLUMNS: &[Column] = &[Column { name: "% of GET", factor: 1.15, allowance: 10.0 }];
/// The environment variable that passes the path prefix of callgrind's dumps to the child process.
const DUMPS: &str = "AIDB_CALLGRIND_FILES";
const STEPS: usize = 2;

/// The largest packed size of each type, plus a split size for sorted sets.
const MEASURED: &[(&str, &Workload, usize)] = &[
    ("counter", &workloads::COUNTER, 1),
    ("hash", &workloads::HASH, 400),
    ("set", &workloads::SET, 120),
    ("integers", &workloads::INTEGERS, 500),
    ("zset", &workloads::SORTED_SET, 120),
    ("zset", &workloads::SORTED_SET, 300),
    ("list", &workloads::LIST, 120),
];

#[inline(never)]
fn counted(bench: &mut Bench, requests: &[Vec<&[u8]>]) {
    bench.run(requests);
}

/// Returns a callgrind command that writes the file `stem.N` after the Nth call of `function`.
pub(super) fn callgrind(function: &str, stem: &Path) -> Command {
    let mut command = Command::new("valgrind");
    command
        .args(["--quiet", "--tool=callgrind", "--dump-line=no", "--vgdb=no"])
        .args([format!("--toggle-collect={function}"), format!("--dump-after={function}")])
        .arg(format!("--callgrind-out-file={}", stem.display()));
    command
}

/// Reads callgrind's files in order.
pub(super) struct Dumps {
    stem: PathBuf,
    read: usize,
}

impl Dumps {
    pub(super) fn new(stem: PathBuf) -> Dumps {
        Dumps { stem, read: 0 }
    }

    /// Returns the instructions counted since the previous call, and deletes their files.
    pub(super) fn take(&mut self) -> u64 {
        let mut instructions = 0;
        loop {
            let path = self.stem.with_extension((self.read + 1).to_string());
            let Ok(dump) = std::fs::read_to_string(&path) else { break };
            std::fs::remove_file(path).unwrap();
            self.read += 1;

            let totals = dump.lines().rev().find_map(|line| line.strip_prefix("totals: ")).expect("a complete file");
            instructions += totals.parse::<u64>().unwrap();
        }
        assert!(instructions > 0, "callgrind counted nothing: was the function renamed, inlined or stripped?");
        instructions
    }

    /// Returns the instructions of the cheapest step of a line.
    fn count(&mut self, bench: &mut Bench, line: &str, writes: bool) -> f64 {
        let steps: Vec<_> = (0..STEPS).map(|step| bench.requests(line, step)).collect();
        bench.prepare(line, writes);

        let mut least = f64::MAX;
        for requests in &steps {
            counted(bench, &borrowed(requests));
            least = least.min(self.take() as f64);
        }
        least
    }
}

fn measure(stem: String) -> Sheet {
    let mut dumps = Dumps::new(stem.into());
    let unit = dumps.count(&mut Bench::new(Storage::Memory, &workloads::COUNTER, 1, 0), "GET key", false);

    let mut sheet = Sheet::new(COLUMNS);
    for (storage, place) in [(Storage::Memory, "memory"), (Storage::Disk, "disk")] {
        for &(name, workload, size) in MEASURED {
            let mut bench = Bench::new(storage, workload, size, 0);
            for (lines, writes) in [(workload.reads, false), (workload.writes, true)] {
                for line in lines {
                    let mut instructions = dumps.count(&mut bench, line, writes);
                    if writes && storage == Storage::Disk {
                        // Some writes pay for amortized work, such as growing the log, and timers decide which ones.
                        instructions = instructions.min(dumps.count(&mut bench, line, writes));
                    }
                    let percent = 100.0 * instructions / unit;
                    sheet.add(format!("{place} {name} {size}: {line}"), &[percent.round()]);
                }
            }
        }
    }
    sheet
}

#[test]
#[ignore = "needs valgrind: run `.ci/run instructions`"]
fn instructions() {
    if let Ok(stem) = std::env::var(DUMPS) {
        measure(stem.clone()).hold(&figures_path("instructions"));
        std::fs::write(Path::new(&stem).with_extension("done"), "").unwrap();
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let stem = dir.path().join("count");
    let function = format!("{}::counted", module_path!());
    let status = callgrind(&function, &stem)
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "cost_table::instructions::instructions"])
        .env(DUMPS, &stem)
        .status()
        .expect("valgrind is installed");
    assert!(status.success(), "the instructions differ, as printed above");
    assert!(stem.with_extension("done").exists(), "the inner test did not run: was it renamed?");
}
