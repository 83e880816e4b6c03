//! Faults: what can fail, when it fails, and how a run is configured.
//!
//! A fault is a pure function of (seed, kind, index), where the index counts mutating disk operations, all disk
//! operations, restarts or wall-clock reads (see [`At`]). Because faults share no random stream, removing one does not
//! affect the others, which is what makes shrinking possible. Every fault that had an effect is recorded in
//! [`crate::Outcome::fired`] as a [`FaultEvent`], and passing that list to [`FaultPlan::Explicit`] reproduces the run.
//!
//! A campaign builds the configuration, usually with [`FaultConfig::swarm`], and the world reads it on its own thread.

mod clock;
mod describe;
mod network;
mod pause;
mod presets;
pub(crate) mod service;
mod thread_delay;

pub use network::Cut;

use crate::base::chooser::{Salted, roll, roll_at};
use crate::base::trace::mix;
use aidb_engine::base::hash::hash64;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::mem::discriminant;
use thread_delay::ThreadDelays;

/// A probability in parts per million. Zero disables the fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rate(pub u32);

impl Rate {
    /// Returns a probability of one in `n`.
    pub const fn one_in(n: u32) -> Rate {
        Rate(if n == 0 { 0 } else { 1_000_000u32.div_ceil(n) })
    }

    /// Returns whether the uniform 64-bit number `roll` falls within this probability.
    #[inline]
    pub fn hits(self, roll: u64) -> bool {
        self.0 != 0 && (u128::from(roll) * 1_000_000) >> 64 < u128::from(self.0)
    }
}

/// The point in a run at which a fault is injected. Indices start at 0 and keep counting across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum At {
    /// The n-th mutating disk operation: create, write, truncate, sync, rename, link, remove, mkdir, directory sync.
    Io(u64),
    /// The n-th disk operation of any kind.
    Op(u64),
    /// Before the n-th restart of the process (the first restart is 0).
    Restart(u64),
    /// The n-th wall-clock read.
    WallRead(u64),
    /// The n-th archive operation.
    Remote(u64),
    /// The n-th switch point, or the first one after it that a thread reaches. A switch point is a call where the
    /// scheduler may switch threads.
    Point(u64),
    /// The n-th frame that one node sends to another.
    Frame {
        /// The sending node.
        from: u8,
        /// The receiving node.
        to: u8,
        /// The frame index, counted separately for each sender-receiver pair.
        n: u64,
    },
    /// The start of the n-th simulated second.
    Second(u64),
    /// The end of the fault phase.
    End,
}

/// The unsynced data that survives a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LossMode {
    /// Every unsynced write is lost.
    All,
    /// No write is lost: the system wrote everything back just in time.
    Nothing,
    /// Operations up to some point in time survive, across all files and directories. The last one may be torn at any
    /// byte.
    Prefix,
    /// Any subset of 512-byte sectors and of directory operations survives, in any order.
    Sectors,
    /// Like `Sectors`, but some of the lost sectors contain garbage instead of their old content.
    Garbage,
}

/// The outcome of one power loss: its mode, and a salt that decides the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The pattern of data loss.
    pub mode: LossMode,
    /// Determines exactly which sectors, bytes or prefix survive.
    pub salt: u64,
}

impl Loss {
    /// Every unsynced write is lost.
    pub const ALL: Loss = Loss { mode: LossMode::All, salt: 0 };
}

/// One fault with its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The process dies. If `power` is set, the page cache is lost too. Injected at [`At::Io`], or when a message is
    /// sent with [`SimNet::send`](crate::SimNet::send).
    Crash {
        /// True for a power loss, false for a process crash, which keeps the page cache.
        power: bool,
        /// True if the operation still took effect.
        after: bool,
        /// Which unsynced data survives. Only used for a power loss.
        loss: Loss,
    },
    /// Every node in the cluster loses power. Injected at any node's [`At::Io`].
    Outage {
        /// True if the operation still took effect.
        after: bool,
        /// Which unsynced data survives.
        loss: Loss,
    },
    /// A file or directory sync fails, leaving its pages marked clean but not durable. Injected at [`At::Io`].
    SyncFail {
        /// True if the error is "no space" (delayed allocation), false for an I/O error.
        no_space: bool,
        /// Decides which sectors reached the disk despite the error.
        salt: u64,
    },
    /// A write fails partway with an I/O error. Injected at [`At::Io`].
    WriteFail {
        /// Decides how much is written.
        salt: u64,
    },
    /// The disk is full for the next `ios` mutating operations, and the first write is short. Injected at [`At::Io`].
    NoSpace {
        /// How many mutating operations the disk stays full for.
        ios: u64,
        /// Decides how much of each write fits.
        salt: u64,
    },
    /// A read fails. Injected at [`At::Op`].
    ReadError {
        /// True if these sectors stay unreadable until they are written again.
        sticky: bool,
    },
    /// A read returns fewer bytes than requested, at least one. Injected at [`At::Op`].
    ReadShort {
        /// Decides how many bytes are returned.
        salt: u64,
    },
    /// An operation hangs. Injected at [`At::Op`].
    Stall {
        /// The duration, in simulated nanoseconds.
        ns: u64,
    },
    /// Bits flip in a file at rest. Injected at [`At::Restart`].
    BitRot {
        /// Decides the file and the position.
        salt: u64,
        /// The number of flipped bits, within 64 bytes.
        bits: u8,
    },
    /// A sector's content is also written to another sector. Injected at [`At::Restart`].
    Misdirected {
        /// Decides the sectors.
        salt: u64,
    },
    /// A synced sector reverts to its previous contents or to zeros. Injected at [`At::Restart`].
    LostWrite {
        /// Decides the sector.
        salt: u64,
    },
    /// A file is removed or loses its end, as by an operator's mistake or an incomplete copy. Injected at
    /// [`At::Restart`].
    LostFile {
        /// Decides the file, and how much of it is left.
        salt: u64,
    },
    /// The wall clock jumps. Injected at [`At::WallRead`].
    WallStep {
        /// The size of the jump in microseconds, negative for a jump backwards.
        micros: i64,
    },
    /// A thread is delayed while the others run. Injected at [`At::Point`].
    Behind {
        /// The duration, in simulated nanoseconds.
        ns: u64,
    },
    /// An archive request fails without taking effect. All `Remote*` faults are injected at [`At::Remote`].
    RemoteFail,
    /// The archive executes the request, but the response is lost.
    RemoteLost,
    /// A put or delete is reported as failed and executed later, perhaps after a restart.
    RemoteLate {
        /// The number of further archive operations before it is executed.
        after: u64,
    },
    /// A put fails with an "already exists" response (HTTP 409 or 412).
    RemoteConflict {
        /// True if an object with different contents exists afterwards, false if nothing was stored.
        foreign: bool,
        /// Determines the stored bytes.
        salt: u64,
    },
    /// A put stores corrupted data.
    RemoteDamaged {
        /// Determines the stored bytes.
        salt: u64,
    },
    /// An object is permanently lost when it is accessed.
    RemoteGone,
    /// An object is permanently corrupted when it is read.
    RemoteRot {
        /// Decides which bytes are corrupted.
        salt: u64,
    },
    /// An archive operation hangs.
    RemoteStall {
        /// The duration, in simulated nanoseconds.
        ns: u64,
    },
    /// A frame is lost. All `Frame*` faults are injected at [`At::Frame`].
    FrameLost,
    /// A frame arrives twice.
    FrameTwice {
        /// The delay of the second copy, in simulated nanoseconds.
        ns: u64,
    },
    /// A frame is late, and arrives after frames that were sent later.
    FrameLate {
        /// The delay, in simulated nanoseconds.
        ns: u64,
    },
    /// The network is partitioned. Injected at [`At::Second`].
    Cut {
        /// The affected links.
        cut: Cut,
        /// How long the partition lasts.
        seconds: u64,
    },
    /// Every message to or from a node is delayed. Injected at [`At::Second`].
    Slow {
        /// The node.
        node: u8,
        /// The delay, in simulated nanoseconds.
        ns: u64,
        /// How long the node stays slow.
        seconds: u64,
    },
    /// All threads on a node are suspended while time keeps advancing. Injected at [`At::Second`].
    Pause {
        /// The node.
        node: u8,
        /// How many steps the node takes before the pause begins.
        steps: u32,
        /// The duration, in simulated nanoseconds.
        ns: u64,
    },
    /// A node's clock jumps and changes speed. Injected at [`At::Second`].
    Clock {
        /// The node.
        node: u8,
        /// The new clock drift, in parts per million.
        drift_ppm: i32,
        /// How far the wall clock jumps ahead, in microseconds.
        ahead_us: i64,
    },
    /// A majority of the nodes recovers, and the others stay unavailable. Injected at [`At::End`].
    Left {
        /// A bitmask of the unavailable nodes, with bit `n` for node `n`.
        nodes: u8,
        /// True if they are dead, false if they are unreachable.
        dead: bool,
    },
}

impl Fault {
    /// Returns whether this is a crash that lets the operation take effect.
    pub(crate) fn crashes_after_operation(self) -> bool {
        matches!(self, Fault::Crash { after: true, .. } | Fault::Outage { after: true, .. })
    }
}

/// A fault and its position in the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// When the fault is injected.
    pub at: At,
    /// The fault to inject.
    pub fault: Fault,
}

impl FaultEvent {
    /// Creates a power loss just before or after mutating operation `io` takes effect.
    pub const fn power_loss(io: u64, after: bool, loss: Loss) -> FaultEvent {
        FaultEvent { at: At::Io(io), fault: Fault::Crash { power: true, after, loss } }
    }

    /// Creates the power loss that hits every node between a test's workload and its check.
    pub(crate) const fn final_power_loss(loss: Loss) -> FaultEvent {
        FaultEvent { at: At::End, fault: Fault::Outage { after: true, loss } }
    }

    /// Returns a hash that identifies this event in the trace.
    pub(crate) fn hash(&self) -> u64 {
        let at = match self.at {
            At::Io(index) => (1, index),
            At::Op(index) => (2, index),
            At::Restart(index) => (3, index),
            At::WallRead(index) => (4, index),
            At::Remote(index) => (5, index),
            At::Point(index) => (6, index),
            At::Frame { from, to, n } => (7 | u64::from(from) << 8 | u64::from(to) << 16, n),
            At::Second(index) => (8, index),
            At::End => (9, 0),
        };

        let fault = match self.fault {
            Fault::Crash { power, after, loss } => {
                (10 + u64::from(power) * 2 + u64::from(after), loss.salt ^ loss.mode as u64)
            }
            Fault::SyncFail { no_space, salt } => (20 + u64::from(no_space), salt),
            Fault::WriteFail { salt } => (30, salt),
            Fault::NoSpace { ios, salt } => (40, salt ^ ios),
            Fault::ReadError { sticky } => (50, u64::from(sticky)),
            Fault::ReadShort { salt } => (60, salt),
            Fault::Stall { ns } => (70, ns),
            Fault::BitRot { salt, bits } => (80, salt ^ u64::from(bits)),
            Fault::Misdirected { salt } => (90, salt),
            Fault::LostWrite { salt } => (100, salt),
            Fault::LostFile { salt } => (105, salt),
            Fault::WallStep { micros } => (110, micros as u64),
            Fault::RemoteFail => (120, 0),
            Fault::RemoteLost => (130, 0),
            Fault::RemoteLate { after } => (140, after),
            Fault::RemoteConflict { foreign, salt } => (150 + u64::from(foreign), salt),
            Fault::RemoteDamaged { salt } => (160, salt),
            Fault::RemoteGone => (170, 0),
            Fault::RemoteRot { salt } => (180, salt),
            Fault::RemoteStall { ns } => (190, ns),
            Fault::Behind { ns } => (200, ns),
            Fault::Outage { after, loss } => (210 + u64::from(after), loss.salt ^ loss.mode as u64),
            Fault::FrameLost => (220, 0),
            Fault::FrameTwice { ns } => (230, ns),
            Fault::FrameLate { ns } => (240, ns),
            Fault::Cut { cut, seconds } => (250, hash64(cut.to_string().as_bytes(), seconds)),
            Fault::Slow { node, ns, seconds } => (260 + u64::from(node), ns ^ seconds << 48),
            Fault::Pause { node, steps, ns } => (270 + u64::from(node), ns ^ u64::from(steps) << 40),
            Fault::Clock { node, drift_ppm, ahead_us } => {
                (290 + u64::from(node), mix(drift_ppm as u64, ahead_us as u64))
            }
            Fault::Left { nodes, dead } => (280 + u64::from(dead), nodes.into()),
        };
        [at.0, at.1, fault.0, fault.1].into_iter().fold(0, mix)
    }

    /// Creates a process crash just before or after mutating operation `io` takes effect. The page cache survives.
    pub const fn process_crash(io: u64, after: bool) -> FaultEvent {
        FaultEvent { at: At::Io(io), fault: Fault::Crash { power: false, after, loss: Loss::ALL } }
    }
}

/// Where a run's faults come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultPlan {
    /// Generates faults from the seed, at the rates in [`FaultConfig`].
    Seeded,
    /// Injects exactly these events, ignoring the rates in [`FaultConfig`]. They can be taken from another run's
    /// [`crate::Outcome::fired`] or written by hand.
    Explicit(Vec<FaultEvent>),
}

/// Fault rates and conditions that last for the whole run. `Default` disables all faults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultConfig {
    // Fault rates, which apply only under `FaultPlan::Seeded`.
    /// Probability of a crash, per mutating operation.
    pub crash: Rate,
    /// The maximum number of crashes in a run.
    pub crashes_max: u64,
    /// The percentage of crashes that are power losses; the others keep the page cache.
    pub crash_power_percent: u8,
    /// The loss modes to choose from. If empty, all modes are used.
    pub loss_modes: Vec<LossMode>,
    /// Probability that a file or directory sync fails.
    pub sync_fail: Rate,
    /// Probability that a write fails. Any rate also makes `write` on an application's files and sockets short at
    /// times.
    pub write_fail: Rate,
    /// Probability that the disk becomes full, per mutating operation.
    pub no_space: Rate,
    /// The longest the disk stays full, in mutating operations.
    pub no_space_ios_max: u64,
    /// Probability that a read fails.
    pub read_error: Rate,
    /// The percentage of failing reads that fail permanently.
    pub read_error_sticky_percent: u8,
    /// Probability that a read is short.
    pub read_short: Rate,
    /// Probability of bit rot, per restart.
    pub bit_rot: Rate,
    /// Probability of a misdirected write, per restart.
    pub misdirected: Rate,
    /// Probability of a lost write, per restart.
    pub lost_write: Rate,
    /// Probability that a file is removed or shortened, per restart.
    pub lost_file: Rate,
    /// Probability that a disk operation stalls.
    pub stall: Rate,
    /// The longest stall, in simulated nanoseconds.
    pub stall_ns_max: u64,
    /// Probability that the wall clock jumps, per clock read.
    pub wall_step: Rate,
    /// The largest wall-clock jump, in microseconds.
    pub wall_step_us_max: u64,
    /// Probability that a thread is delayed, per switch point.
    pub behind: Rate,
    /// The longest thread delay, in simulated nanoseconds.
    pub behind_ns_max: u64,
    /// Probability that an archive operation fails without taking effect.
    pub remote_fail: Rate,
    /// Probability that an archive response is lost.
    pub remote_lost: Rate,
    /// Probability that a put or delete is executed late.
    pub remote_late: Rate,
    /// Probability that a put fails with an "already exists" conflict.
    pub remote_conflict: Rate,
    /// Probability that a put stores corrupted data.
    pub remote_damaged: Rate,
    /// Probability that an object is lost, per access.
    pub remote_gone: Rate,
    /// Probability that an object is corrupted, per read.
    pub remote_rot: Rate,
    /// Probability that an archive operation stalls.
    pub remote_stall: Rate,
    /// The percentage of power losses that affect every node of a cluster.
    pub outage_percent: u8,
    /// Probability that a frame is lost.
    pub frame_lost: Rate,
    /// Probability that a frame between nodes is duplicated.
    pub frame_twice: Rate,
    /// Probability that a frame is delayed.
    pub frame_late: Rate,
    /// The longest frame delay, in simulated nanoseconds.
    pub frame_late_ns_max: u64,
    /// Probability of a network partition, per simulated second.
    pub cut: Rate,
    /// The longest partition, in seconds.
    pub cut_seconds_max: u64,
    /// Probability that a node's network becomes slow, per simulated second.
    pub slow: Rate,
    /// Probability that a node is paused, per simulated second.
    pub pause: Rate,
    /// The longest pause, in simulated nanoseconds.
    pub pause_ns_max: u64,
    /// Probability that a node's clock jumps and changes speed, per simulated second. The jump is limited to
    /// `wall_step_us_max`.
    pub clock: Rate,
    /// Probability that some nodes stay unavailable after the fault phase, per run.
    pub left: Rate,

    // Whole-run conditions, which apply under every plan.
    /// The maximum disk latency in nanoseconds. Latencies are uniformly distributed, and 0 disables them.
    pub latency_ns_max: u64,
    /// The maximum archive latency in nanoseconds. Latencies are uniformly distributed, and 0 disables them.
    pub remote_latency_ns_max: u64,
    /// The maximum network latency in nanoseconds. Latencies are uniformly distributed, and 0 disables them.
    pub frame_latency_ns_max: u64,
    /// Whether the file system is copy-on-write, like btrfs and ZFS. If so, even overwrites fail on a full disk.
    pub copy_on_write: bool,
    /// Whether appended data reaches the disk in order. If so, a power loss preserves a prefix of the appended bytes.
    /// Zeros may follow that prefix, as on ext4, where the new file length can reach the disk before the data.
    pub grows_in_order: bool,
    /// The capacity of the disk in bytes; `None` for no limit. Removing files frees space.
    pub capacity_bytes: Option<u64>,
    /// Probability of a spurious wakeup, per condition variable wait.
    pub spurious_wakeup: Rate,
    /// The wall-clock drift, in parts per million.
    pub wall_drift_ppm: i32,
    /// Whether `hooks::buggify` sites may fire. In AiDb's own workloads, it also lowers a few limits.
    pub buggify: bool,
    /// Whether the seed may lower internal limits so that small data sets reach them. See `hooks::limit`.
    pub low_limits: bool,
}

impl FaultConfig {
    /// Returns a [`Loss`] whose mode `salt` picks from the configured modes.
    pub(crate) fn loss(&self, salt: u64) -> Loss {
        const ALL_MODES: [LossMode; 5] =
            [LossMode::All, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage, LossMode::Nothing];
        let modes = if self.loss_modes.is_empty() { &ALL_MODES[..] } else { &self.loss_modes };
        Loss { mode: modes[Salted::new(salt).below(modes.len() as u64) as usize], salt }
    }
}

/// Turns random bits into a jump of the wall clock in either direction.
fn jump_micros(bits: u64, micros_max: u64) -> i64 {
    let magnitude = 1 + (bits >> 1) % micros_max.max(1);
    if bits & 1 == 0 { magnitude as i64 } else { -(magnitude as i64) }
}

/// The kind of archive operation, which determines the faults that can apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RemoteOp {
    Put,
    Head,
    Read,
    List,
    Delete,
}

/// One seed for each kind of fault, so that their rolls are independent.
#[derive(Clone, Copy, Debug, Default)]
struct Sites {
    crash: u64,
    sync_fail: u64,
    write_fail: u64,
    no_space: u64,
    read_error: u64,
    read_short: u64,
    bit_rot: u64,
    misdirected: u64,
    lost_write: u64,
    lost_file: u64,
    stall: u64,
    wall_step: u64,
    latency: u64,
    spurious: u64,
    notify: u64,
    remote: [u64; 8],
    remote_latency: u64,
    frame: u64,
    second: u64,
    left: u64,
}

/// The fault injector for one run. It counts operations, decides which ones fail, and records the faults that fired.
#[derive(Debug, Default)]
pub struct Faults {
    pub config: FaultConfig,
    seeded: bool,
    /// False while the test has disabled crashes.
    pub(crate) crashes_on: bool,
    /// False while the test has disabled faults.
    pub(crate) faults_on: bool,
    /// Whether this is a service test.
    pub(crate) is_service: bool,
    /// Whether this is an application's test.
    pub(crate) is_application_test: bool,
    /// True while a service test holds back seeded disk errors and crashes at disk operations.
    pub(crate) spares_disk: bool,
    listed: BTreeMap<At, Vec<Fault>>,
    /// A fault that a workload has requested for the next applicable operation.
    pub ordered: Option<Fault>,
    sites: Sites,
    pub(crate) ios: u64,
    pub(crate) ops: u64,
    pub(crate) restarts: u64,
    pub(crate) crashes: u64,
    wall_reads: u64,
    /// The counts behind the faults of `service.rs` that the injector places itself, for each node.
    event_counts: BTreeMap<(u8, service::Counter), u64>,
    remote_ops: u64,
    waits: u64,
    notifications: u64,
    thread_delays: ThreadDelays,
    links: network::Links,
    pause: Option<pause::PendingPause>,
    /// Each node's clock, indexed by node number.
    pub clocks: Vec<clock::Clock>,
    no_space_until: u64,
    no_space_salt: u64,
    pub fired: Vec<FaultEvent>,
}

impl Faults {
    pub(crate) fn new(seed: u64, config: &FaultConfig, plan: &FaultPlan, also: &[FaultEvent], nodes: usize) -> Faults {
        let site = |name: &str| roll(seed, name, 0);
        let mut listed: BTreeMap<At, Vec<Fault>> = BTreeMap::new();
        let explicit: &[FaultEvent] = match plan {
            FaultPlan::Seeded => &[],
            FaultPlan::Explicit(events) => events,
        };
        for event in explicit.iter().chain(also) {
            listed.entry(event.at).or_default().push(event.fault);
        }

        Faults {
            config: config.clone(),
            seeded: *plan == FaultPlan::Seeded,
            crashes_on: true,
            faults_on: true,
            listed,
            clocks: vec![clock::Clock::default(); nodes + 1],
            sites: Sites {
                crash: site("crash"),
                sync_fail: site("sync fail"),
                write_fail: site("write fail"),
                no_space: site("no space"),
                read_error: site("read error"),
                read_short: site("read short"),
                bit_rot: site("bit rot"),
                misdirected: site("misdirected"),
                lost_write: site("lost write"),
                lost_file: site("lost file"),
                stall: site("stall"),
                wall_step: site("wall step"),
                latency: site("latency"),
                spurious: site("spurious"),
                notify: site("notify"),
                remote: std::array::from_fn(|kind| roll(seed, "remote", kind as u64)),
                remote_latency: site("remote latency"),
                frame: site("frame"),
                second: site("second"),
                left: site("left"),
            },
            thread_delays: ThreadDelays::new(config, plan, roll(seed, "behind", 0), explicit.iter().chain(also)),
            ..Faults::default()
        }
    }

    /// Records that the thread at switch point `point` is reading shared state that other threads may replace.
    pub(crate) fn race_at(&mut self, point: u64) {
        self.thread_delays.race_at(point);
    }

    /// Returns how long to delay the thread that reaches switch point `point`, if at all.
    #[inline]
    pub(crate) fn injected_delay(&mut self, point: u64) -> Option<u64> {
        let ns = self.thread_delays.at(point)?;
        if !self.faults_on {
            return None;
        }
        self.fire(At::Point(point), Fault::Behind { ns });
        Some(ns)
    }

    fn listed(&self, at: At, is_match: impl Fn(&Fault) -> bool) -> Option<Fault> {
        if self.faults_on { self.listed.get(&at)?.iter().copied().find(is_match) } else { None }
    }

    fn hits(&self, rate: Rate, site: u64, index: u64) -> bool {
        self.seeded && self.faults_on && rate.0 != 0 && rate.hits(roll_at(site, index)) && !self.is_spared(site)
    }

    fn is_spared(&self, site: u64) -> bool {
        let Sites { crash, sync_fail, write_fail, no_space, read_error, .. } = self.sites;
        self.spares_disk && [crash, sync_fail, write_fail, no_space, read_error].contains(&site)
    }

    /// Records that a fault had an effect.
    pub(crate) fn fire(&mut self, at: At, fault: Fault) -> Fault {
        self.fired.push(FaultEvent { at, fault });
        fault
    }

    /// Fires a fault of the same kind as `generated` if one is planned at `at` or was requested by the workload.
    /// Otherwise fires `generated` itself if `hits` is true.
    fn inject(&mut self, at: At, generated: Fault, hits: bool) -> Option<Fault> {
        let is_match = |fault: &Fault| discriminant(fault) == discriminant(&generated);
        let ordered = self.ordered.take_if(|fault| self.faults_on && is_match(fault));
        self.listed(at, is_match).or(ordered).or(hits.then_some(generated)).map(|fault| self.fire(at, fault))
    }

    /// Counts a mutating operation, and returns its index and any crash scheduled for it. The caller must fire the
    /// crash.
    pub(crate) fn begin_io(&mut self) -> (u64, Option<Fault>) {
        let io = self.ios;
        self.ios += 1;
        (io, self.crash_at(At::Io(io), self.sites.crash, io))
    }

    /// Returns the crash scheduled for `at`, if any. A seeded crash is derived from `site` and `index`.
    fn crash_at(&self, at: At, site: u64, index: u64) -> Option<Fault> {
        if !self.crashes_on {
            return None;
        }
        let listed = self.listed(at, |fault| matches!(fault, Fault::Crash { .. } | Fault::Outage { .. }));
        if listed.is_some() || self.crashes >= self.config.crashes_max || !self.hits(self.config.crash, site, index) {
            return listed;
        }

        let mut salted = Salted::new(site.wrapping_add(index));
        let power = salted.below(100) < u64::from(self.config.crash_power_percent);
        let after = salted.below(2) == 1;
        let loss = self.loss(salted.bits());
        if power && salted.below(100) < u64::from(self.config.outage_percent) {
            return Some(Fault::Outage { after, loss });
        }
        Some(Fault::Crash { power, after, loss })
    }

    /// Returns the final power loss that the seed chooses for a service test, which half of the seeds have.
    #[cfg(feature = "turmoil")]
    pub(crate) fn final_loss_of_service(&self) -> Option<Loss> {
        let bits = roll_at(self.sites.crash, u64::MAX);
        let is_enabled = self.config.crash != Rate(0) && self.config.crash_power_percent > 0;
        (is_enabled && bits.is_multiple_of(2)).then(|| self.loss(bits))
    }

    /// Fires the power loss that precedes a test's check, which exposes acknowledged writes that were not synced. A
    /// seeded plan fires `generated`.
    pub(crate) fn final_outage(&mut self, generated: Option<Loss>) -> Option<Loss> {
        let listed = self.listed.get(&At::End).into_iter().flatten().find_map(|fault| match fault {
            Fault::Outage { loss, .. } => Some(*loss),
            _ => None,
        });
        let loss = if self.seeded { listed.or(generated) } else { listed }?;
        let event = FaultEvent::final_power_loss(loss);
        self.fire(event.at, event.fault);
        Some(loss)
    }

    /// Returns a [`Loss`] whose mode `salt` picks from the configured modes.
    pub(crate) fn loss(&self, salt: u64) -> Loss {
        self.config.loss(salt)
    }

    /// Returns the sync failure to inject at mutating operation `io`, if any.
    pub(crate) fn sync_fail(&mut self, io: u64) -> Option<Fault> {
        let salt = roll_at(self.sites.sync_fail ^ 1, io);
        let hits = self.hits(self.config.sync_fail, self.sites.sync_fail, io);
        self.inject(At::Io(io), Fault::SyncFail { no_space: salt.is_multiple_of(4), salt }, hits)
    }

    /// Returns the fault's salt if the write at mutating operation `io` should fail.
    pub(crate) fn write_fail(&mut self, io: u64) -> Option<u64> {
        let generated = Fault::WriteFail { salt: roll_at(self.sites.write_fail ^ 1, io) };
        let hits = self.hits(self.config.write_fail, self.sites.write_fail, io);
        if let Fault::WriteFail { salt } = self.inject(At::Io(io), generated, hits)? { Some(salt) } else { None }
    }

    /// Returns a salt for the failure if the disk is full at mutating operation `io`. It is if the workload has
    /// denied the caller any space.
    pub(crate) fn no_space(&mut self, io: u64, is_denied: bool) -> Option<u64> {
        if io < self.no_space_until && self.faults_on {
            return Some(self.no_space_salt.wrapping_add(io));
        }
        let salt = roll_at(self.sites.no_space ^ 1, io);
        let generated = match is_denied {
            true => Fault::NoSpace { ios: 1, salt: 0 },
            false => Fault::NoSpace { ios: 1 + salt % self.config.no_space_ios_max.max(1), salt },
        };
        let hits = is_denied || self.hits(self.config.no_space, self.sites.no_space, io);
        let Fault::NoSpace { ios, salt } = self.inject(At::Io(io), generated, hits)? else { return None };
        self.no_space_until = io + ios;
        self.no_space_salt = salt;
        Some(salt.wrapping_add(io))
    }

    /// Returns the read fault to inject at disk operation `op`, if any.
    pub(crate) fn read(&mut self, op: u64) -> Option<Fault> {
        let at = At::Op(op);
        let is_match = |fault: &Fault| matches!(fault, Fault::ReadError { .. } | Fault::ReadShort { .. });
        let fault = self.listed(at, is_match).or_else(|| {
            if self.hits(self.config.read_error, self.sites.read_error, op) {
                let sticky =
                    roll_at(self.sites.read_error ^ 1, op) % 100 < u64::from(self.config.read_error_sticky_percent);
                return Some(Fault::ReadError { sticky });
            }
            self.hits(self.config.read_short, self.sites.read_short, op)
                .then(|| Fault::ReadShort { salt: roll_at(self.sites.read_short ^ 1, op) })
        })?;
        Some(self.fire(at, fault))
    }

    /// Returns the duration of disk operation `op`.
    pub(crate) fn delay_ns(&mut self, op: u64) -> u64 {
        let ns = 1 + roll_at(self.sites.stall ^ 1, op) % self.config.stall_ns_max.max(1);
        let latency = roll_at(self.sites.latency, op) % self.config.latency_ns_max.max(1);
        match self.inject(At::Op(op), Fault::Stall { ns }, self.hits(self.config.stall, self.sites.stall, op)) {
            Some(Fault::Stall { ns }) => latency.saturating_add(ns),
            _ => latency,
        }
    }

    /// Returns the at-rest corruption to inject before restart `restart`. The caller fires the faults that had an
    /// effect.
    pub(crate) fn at_rest(&self, restart: u64) -> Vec<Fault> {
        let at = At::Restart(restart);
        let mut faults = if self.faults_on { self.listed.get(&at).cloned().unwrap_or_default() } else { Vec::new() };
        let salt = |site: u64| roll_at(site ^ 1, restart);
        if self.hits(self.config.bit_rot, self.sites.bit_rot, restart) {
            let salt = salt(self.sites.bit_rot);
            faults.push(Fault::BitRot { salt, bits: 1 + (salt % 5) as u8 });
        }
        if self.hits(self.config.misdirected, self.sites.misdirected, restart) {
            faults.push(Fault::Misdirected { salt: salt(self.sites.misdirected) });
        }

        if self.hits(self.config.lost_write, self.sites.lost_write, restart) {
            faults.push(Fault::LostWrite { salt: salt(self.sites.lost_write) });
        }
        if self.hits(self.config.lost_file, self.sites.lost_file, restart) {
            faults.push(Fault::LostFile { salt: salt(self.sites.lost_file) });
        }
        faults
    }

    /// Returns whether lost writes can happen, so that the disk must keep previous contents.
    pub(crate) fn keeps_history(&self) -> bool {
        self.config.lost_write.0 != 0
            || self.listed.values().flatten().any(|fault| matches!(fault, Fault::LostWrite { .. }))
    }

    /// Counts a wall-clock read, and returns the jump to inject, if any, in microseconds.
    pub(crate) fn wall_step(&mut self) -> Option<i64> {
        let index = self.wall_reads;
        self.wall_reads += 1;
        let micros = jump_micros(roll_at(self.sites.wall_step ^ 1, index), self.config.wall_step_us_max);
        let hits = self.hits(self.config.wall_step, self.sites.wall_step, index);
        let fault = self.inject(At::WallRead(index), Fault::WallStep { micros }, hits)?;
        if let Fault::WallStep { micros } = fault { Some(micros) } else { None }
    }

    /// Counts an archive operation, and returns its index and its duration in nanoseconds.
    pub(crate) fn begin_remote(&mut self) -> (u64, u64) {
        let op = self.remote_ops;
        self.remote_ops += 1;
        let ns = 1 + roll_at(self.sites.remote[7] ^ 1, op) % self.config.stall_ns_max.max(1);
        let hits = self.hits(self.config.remote_stall, self.sites.remote[7], op);
        let latency = roll_at(self.sites.remote_latency, op) % self.config.remote_latency_ns_max.max(1);
        match self.inject(At::Remote(op), Fault::RemoteStall { ns }, hits) {
            Some(Fault::RemoteStall { ns }) => (op, latency.saturating_add(ns)),
            _ => (op, latency),
        }
    }

    /// Returns the fault to inject at archive operation `op`, if any. `exists` is whether the target object exists.
    pub(crate) fn remote(&mut self, op: u64, kind: RemoteOp, exists: bool) -> Option<Fault> {
        use RemoteOp::{Delete, Head, Put, Read};
        let is_applicable = |fault: &Fault| match fault {
            Fault::RemoteFail | Fault::RemoteLost => true,
            Fault::RemoteLate { .. } => matches!(kind, Put | Delete),
            Fault::RemoteConflict { .. } | Fault::RemoteDamaged { .. } => kind == Put,
            Fault::RemoteGone => exists && matches!(kind, Head | Read),
            Fault::RemoteRot { .. } => exists && kind == Read,
            _ => false,
        };

        let at = At::Remote(op);
        let config = &self.config;
        let salt = |index: usize| roll_at(self.sites.remote[index] ^ 1, op);
        let seeded = [
            (config.remote_fail, Fault::RemoteFail),
            (config.remote_lost, Fault::RemoteLost),
            (config.remote_late, Fault::RemoteLate { after: salt(2) % 12 }),
            (config.remote_conflict, Fault::RemoteConflict { foreign: salt(3).is_multiple_of(2), salt: salt(3) >> 1 }),
            (config.remote_damaged, Fault::RemoteDamaged { salt: salt(4) }),
            (config.remote_gone, Fault::RemoteGone),
            (config.remote_rot, Fault::RemoteRot { salt: salt(6) }),
        ];

        let listed = self.listed(at, is_applicable);
        let fault = listed.or_else(|| {
            let hit = |(index, (rate, fault)): (usize, &(Rate, Fault))| {
                (is_applicable(fault) && self.hits(*rate, self.sites.remote[index], op)).then_some(*fault)
            };
            seeded.iter().enumerate().find_map(hit)
        })?;
        Some(self.fire(at, fault))
    }

    /// If this wait should end in a spurious wakeup, returns the delay until then in nanoseconds.
    pub(crate) fn spurious_wakeup(&mut self) -> Option<u64> {
        let index = self.waits;
        self.waits += 1;
        let rate = self.config.spurious_wakeup;
        (rate.0 != 0 && rate.hits(roll_at(self.sites.spurious, index)))
            .then(|| roll_at(self.sites.spurious ^ 1, index) % 1_000_000)
    }

    /// Returns the index of the waiter that a notification wakes.
    pub(crate) fn notified(&mut self, waiters: usize) -> usize {
        let index = self.notifications;
        self.notifications += 1;
        // Usually wake the first waiter, but not always, because condition variables do not guarantee any order.
        let bits = roll_at(self.sites.notify, index);
        if bits & 3 != 0 { 0 } else { ((bits >> 2) % waiters as u64) as usize }
    }
}
