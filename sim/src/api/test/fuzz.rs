//! [`fuzz`]: lets a fuzzer's bytes choose the input, the faults and the schedule of one run.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 2 | the seed, which decides the details of faults and conditions such as latency |
//! | 2 | 1 | the scheduling policy |
//! | 3 | 1 | bit 0: a final power loss; bits 1 and 2 both set: the seed's random faults as well |
//! | 4 | 9 | three disk faults, each a kind and a position of two bytes among the operations of the fault-free run |
//! | 13 | | the [input](super::input) |
//!
//! Numbers are little-endian, and zeros mean no fault and no preemption. Each field has a fixed place, so that a
//! mutation changes one thing. LibFuzzer starts with four bytes and is slow to allow more, so the seed supplies the
//! fields that are missing. Their meaning may change in later versions.

use super::coverage::Coverage;
use super::failure::Failure;
use super::search::Search;
use super::{Test, test};
use crate::enumeration::spread;
use crate::{FaultEvent, FaultPlan, Loss, REPLAY, Schedule, WorldConfig, roll};
use std::path::Path;

const HEADER_BYTES: usize = 13;
const FINAL_POWER_LOSS: u8 = 0b001;
const RANDOM_FAULTS: u8 = 0b110;
/// How libFuzzer's names for the files that hold failing inputs begin.
const ARTIFACT_PREFIXES: [&str; 6] = ["crash-", "leak-", "minimized-from-", "oom-", "slow-unit-", "timeout-"];

/// Creates a crash test of one run, whose [input](Test::input), faults and schedule are chosen by `data`.
///
/// Use it in place of [`test`](test()) in a `cargo fuzz` target. A failure is shrunk and saved as usual, and replays in
/// the same test under `cargo test`, as does the artifact that libFuzzer writes. If you set [`Test::faults`], `data`
/// chooses only their seed. A hermetic test runs in the fuzzer's process, so its statics outlive each run.
///
/// # Example
/// ```
/// fn crash_test(test: aidb_sim::Test) {
///     test.input::<Vec<u8>>().run(|_env, _ops, _: &()| Ok::<_, String>(()), |_env, _ops, _| Ok(()));
/// }
///
/// // The target is `libfuzzer_sys::fuzz_target!(|data: &[u8]| crash_test(aidb_sim::fuzz(data)));`
/// crash_test(aidb_sim::fuzz(b"any bytes"));
/// ```
pub fn fuzz(data: &[u8]) -> Test {
    Test { fuzz_data: Some(data.to_vec()), ..test(0..0) }
}

/// A fuzz target's binary is named after it.
pub(super) fn target_name() -> String {
    match super::test_name() {
        name if name != "main" && name != "test" => name,
        name => std::env::current_exe().ok().and_then(|path| Some(path.file_stem()?.to_str()?.into())).unwrap_or(name),
    }
}

/// Returns the contents of `file` if libFuzzer has written it.
#[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
pub(super) fn read_artifact(file: &str) -> Option<Vec<u8>> {
    let name = Path::new(file).file_name()?.to_str()?;
    let is_artifact = !name.contains('.') && ARTIFACT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    is_artifact.then(|| std::fs::read(file).unwrap_or_else(|error| panic!("{REPLAY}: cannot read {file}: {error}")))
}

impl Search<'_> {
    /// Executes the run that `data` describes, and returns its report if it fails.
    pub(super) fn fuzz(&self, data: &[u8]) -> Option<String> {
        let (start, input_bytes) = data.split_at(data.len().min(HEADER_BYTES));
        let byte = |at: usize| data.get(at).copied().unwrap_or(0);
        let seed = u16::from_le_bytes([byte(0), byte(1)]).into();
        let mut header: [u8; HEADER_BYTES] = std::array::from_fn(|at| roll(seed, "fuzz header", at as u64) as u8);
        header[..start.len()].copy_from_slice(start);
        let [_, _, policy, flags, slots @ ..] = header;

        let mut world = WorldConfig { schedule: schedule(policy), ..self.test.world(seed) };
        if let Some(input) = self.test.input {
            let bytes = if input_bytes.is_empty() { input.generate(seed) } else { input.trim(input_bytes)? };
            world.input = Some(bytes);
        }

        let mut coverage = Coverage::start();
        let result = self.add_faults(&mut world, flags, &slots).and_then(|()| {
            let outcome = self.runner.run(&world);
            coverage.add(&outcome);
            Failure::check(&world, &outcome)
        });
        match result {
            Ok(()) => coverage.check_single_run().err(),
            Err(failure) => Some(self.explain(*failure)),
        }
    }

    fn add_faults(&self, world: &mut WorldConfig, flags: u8, slots: &[u8]) -> Result<(), Box<Failure>> {
        if !self.test.has_default_faults() {
            return Ok(());
        }
        let points = self.measure(world)?.points;
        for &[kind, low, high] in slots.as_chunks().0 {
            world.also.extend(spread::chosen(world.seed, &points, kind, u16::from_le_bytes([low, high]).into()));
        }
        if flags & FINAL_POWER_LOSS != 0 {
            world.also.push(FaultEvent::final_power_loss(Loss::ALL));
        }
        if flags & RANDOM_FAULTS != RANDOM_FAULTS {
            world.plan = FaultPlan::Explicit(Vec::new());
        }
        Ok(())
    }
}

fn schedule(policy: u8) -> Schedule {
    let parameter = u32::from(policy / 4);
    match policy % 4 {
        0 => Schedule::Calm,
        1 => Schedule::BySeed,
        2 => Schedule::Random { one_in: 1 + parameter },
        _ => Schedule::Priority { changes: 1 + parameter % 4, horizon: 16 << (parameter / 4) },
    }
}
