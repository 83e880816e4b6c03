//! The default fault mix of a service test.

use crate::base::chooser::Salted;
use crate::{FaultConfig, Rate};

impl FaultConfig {
    /// The default faults of [`Test::services`](crate::Test::services): a random subset of crashes, power losses, disk
    /// errors and stalls, full disks, wall clock jumps, delayed or lost messages, and partitions.
    ///
    /// The rates suit a test of a few dozen requests. Synced data is never corrupted.
    pub fn survivable_by_services(seed: u64) -> FaultConfig {
        let mut random = Salted::new(seed ^ 0x7365_7276_6963_6573);
        let mut pick = |choices: [u32; 4]| choices[random.below(4) as usize];
        FaultConfig {
            crash: Rate::one_in(pick([0, 30, 60, 200])),
            crashes_max: pick([1, 2, 4, 6]).into(),
            crash_power_percent: 70,
            outage_percent: 10,
            sync_fail: Rate::one_in(pick([0, 0, 0, 80])),
            write_fail: Rate::one_in(pick([0, 0, 0, 150])),
            no_space: Rate::one_in(pick([0, 0, 0, 150])),
            no_space_ios_max: 10,
            copy_on_write: pick([0, 0, 1, 1]) == 1,
            read_error: Rate::one_in(pick([0, 0, 0, 300])),
            stall: Rate::one_in(pick([0, 0, 60, 300])),
            stall_ns_max: pick([20_000_000, 300_000_000, 1_000_000_000, 2_000_000_000]).into(),
            latency_ns_max: pick([0, 0, 50_000, 2_000_000]).into(),
            wall_step: Rate::one_in(pick([0, 0, 0, 50])),
            wall_step_us_max: 10_000_000,
            frame_latency_ns_max: pick([0, 0, 8_000_000, 15_000_000]).into(),
            frame_lost: Rate::one_in(pick([0, 0, 0, 50])),
            frame_late: Rate::one_in(pick([0, 0, 20, 100])),
            frame_late_ns_max: pick([20_000_000, 100_000_000, 500_000_000, 2_000_000_000]).into(),
            cut: Rate::one_in(pick([0, 0, 3, 8])),
            cut_seconds_max: pick([1, 1, 2, 3]).into(),
            slow: Rate::one_in(pick([0, 0, 0, 6])),
            ..FaultConfig::default()
        }
    }
}
