//! Builds a seed's fault configuration. The table decides which faults occur, and their intensity is random.

use super::Combination;
use aidb_sim::base::chooser::Salted;
use aidb_sim::{FaultConfig, LossMode, Rate, roll};

impl Combination {
    /// Returns the faults. One for which the profile has no row never occurs.
    pub(in crate::profile) fn faults(&self) -> FaultConfig {
        let mut random = Salted::new(roll(self.seed, "fault intensity", 0));
        let mut loss_modes =
            vec![LossMode::All, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage, LossMode::Nothing];
        loss_modes.retain(|_| random.one_in(2));

        FaultConfig {
            crash: self.rate("crash", &[20, 50, 100, 300, 1000]),
            crashes_max: 1 + random.below(6),
            crash_power_percent: self.get("crash_power_percent") as u8,
            loss_modes,
            sync_fail: self.rate("sync_fail", &[50, 200, 1000]),
            write_fail: self.rate("write_fail", &[100, 500, 2000]),
            no_space: self.rate("no_space", &[100, 500, 2000]),
            no_space_ios_max: 1 + random.below(60),
            read_error: self.rate("read_error", &[50, 500, 5000]),
            read_error_sticky_percent: self.find("read_error_sticky_percent").unwrap_or(0) as u8,
            read_short: self.rate("read_short", &[4, 20, 200]),
            bit_rot: self.rate("bit_rot", &[1, 2, 4]),
            misdirected: self.rate("misdirected", &[1, 2, 4]),
            lost_write: self.rate("lost_write", &[1, 2, 4]),
            lost_file: self.rate("lost_file", &[1, 2, 4]),
            stall: self.rate("stall", &[50, 300, 2000]),
            stall_ns_max: random.pick(&[1_000_000, 100_000_000, 30_000_000_000]),
            wall_step: self.rate("wall_step", &[2, 10, 50, 200]),
            wall_step_us_max: random.pick(&[1_000, 10_000_000, 86_400_000_000]),
            wall_drift_ppm: if self.has("wall_drift_ppm") { random.pick(&[200, -200, 50_000, -50_000]) } else { 0 },
            spurious_wakeup: self.rate("spurious_wakeup", &[3, 10, 50]),
            behind: self.rate("behind", &[20, 300, 5000]),
            behind_ns_max: random.pick(&[50_000, 500_000, 5_000_000]),
            latency_ns_max: self.get("latency_ns_max"),
            buggify: self.has("buggify"),
            copy_on_write: self.has("copy_on_write"),
            low_limits: self.has("low_limits"),
            remote_latency_ns_max: self.find("remote_latency_ns_max").unwrap_or(0),
            remote_fail: self.rate("remote_fail", &[1, 2, 6, 30]),
            remote_lost: self.rate("remote_lost", &[1, 3, 10, 30]),
            remote_late: self.rate("remote_late", &[1, 2, 6, 30]),
            remote_conflict: self.rate("remote_conflict", &[1, 2, 6, 30]),
            remote_damaged: self.rate("remote_damaged", &[1, 2, 6, 30]),
            remote_gone: self.rate("remote_gone", &[10, 40, 200]),
            remote_rot: self.rate("remote_rot", &[10, 40, 200]),
            remote_stall: self.rate("remote_stall", &[10, 50, 200]),
            frame_lost: self.rate("frame_lost", &[300, 3000]),
            frame_late: self.rate("frame_late", &[300]),
            cut: self.rate("cut", &[4, 10]),
            slow: self.rate("slow", &[10]),
            pause: self.rate("pause", &[4, 15]),
            clock: self.rate("clock", &[3]),
            ..FaultConfig::default()
        }
    }

    /// Picks one of the inverse probabilities if the fault is enabled.
    pub(in crate::profile) fn rate(&self, name: &str, one_in: &[u32]) -> Rate {
        match self.find(name) {
            None | Some(0) => Rate(0),
            Some(_) => Rate::one_in(Salted::new(roll(self.seed, name, 2)).pick(one_in)),
        }
    }
}
