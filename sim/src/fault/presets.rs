//! Seeded fault configurations for swarm testing.

use super::{FaultConfig, LossMode, Rate};
use crate::roll;

impl FaultConfig {
    /// Enables a random subset of fault kinds at random rates. One seed in eight has no faults.
    ///
    /// This includes at-rest corruption (`bit_rot`, `misdirected`, `lost_write`, `lost_file`) and disk failures. A workload that
    /// cannot check one of these should clear its rate afterwards.
    pub fn swarm(seed: u64) -> FaultConfig {
        let mut site = 0;
        let mut random = |n: u64| {
            site += 1;
            roll(seed, "swarm", site) % n
        };
        let mut config = FaultConfig { crash_power_percent: 70, crashes_max: 0, ..FaultConfig::default() };
        if random(8) == 0 {
            return config;
        }

        if random(8) != 0 {
            config.crash = Rate::one_in([20, 50, 100, 300, 1000][random(5) as usize]);
            config.crashes_max = 1 + random(6);
            config.crash_power_percent = [0, 50, 70, 100][random(4) as usize];
            let modes = [LossMode::All, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage, LossMode::Nothing];
            config.loss_modes.clear();
            for mode in modes {
                if random(2) == 0 {
                    config.loss_modes.push(mode);
                }
            }
        }

        let mut maybe_rate = |one_in: u64, rates: [u32; 3]| {
            if random(one_in) == 0 { Rate::one_in(rates[random(3) as usize]) } else { Rate(0) }
        };
        config.sync_fail = maybe_rate(6, [50, 200, 1000]);
        config.write_fail = maybe_rate(8, [100, 500, 2000]);
        config.no_space = maybe_rate(8, [100, 500, 2000]);
        config.read_error = maybe_rate(8, [50, 500, 5000]);
        config.read_short = maybe_rate(4, [4, 20, 200]);
        config.bit_rot = maybe_rate(12, [1, 2, 4]);
        config.misdirected = maybe_rate(16, [1, 2, 4]);
        config.lost_write = maybe_rate(16, [1, 2, 4]);
        config.stall = maybe_rate(4, [50, 300, 2000]);
        config.wall_step = maybe_rate(4, [10, 50, 200]);
        config.spurious_wakeup = maybe_rate(3, [3, 10, 50]);
        config.no_space_ios_max = 1 + random(60);
        config.read_error_sticky_percent = [0, 50, 100][random(3) as usize];
        config.stall_ns_max = [1_000_000, 100_000_000, 30_000_000_000][random(3) as usize];
        config.wall_step_us_max = [1_000, 10_000_000, 86_400_000_000][random(3) as usize];
        config.latency_ns_max = [0, 0, 50_000, 5_000_000][random(4) as usize];
        config.wall_drift_ppm = [0, 0, 200, -200, 50_000, -50_000][random(6) as usize];
        config.buggify = random(2) == 0;
        config.copy_on_write = random(3) == 0;
        config.behind = [Rate(0), Rate(0), Rate::one_in(5000), Rate::one_in(300), Rate::one_in(20)][random(5) as usize];
        config.behind_ns_max = [50_000, 500_000, 5_000_000][random(3) as usize];
        config.low_limits = random(2) == 0;
        config.lost_file = if random(16) == 0 { Rate::one_in([1, 2, 4][random(3) as usize]) } else { Rate(0) };
        config
    }

    /// The subset of [`swarm`](Self::swarm) faults that an application can survive with all its guarantees intact:
    /// crashes, power loss, and a temporarily failing or full disk. Excludes faults that lose or corrupt stored data.
    pub fn survivable(seed: u64) -> FaultConfig {
        FaultConfig { read_error_sticky_percent: 0, ..FaultConfig::swarm(seed).without_damage_at_rest() }
    }

    /// Disables at-rest corruption, for workloads that expect to read back every acknowledged byte.
    #[must_use]
    pub fn without_damage_at_rest(mut self) -> FaultConfig {
        self.bit_rot = Rate(0);
        self.misdirected = Rate(0);
        self.lost_write = Rate(0);
        self.lost_file = Rate(0);
        self
    }
}
