//! Human-readable descriptions of fault events, for failure reports.

use crate::{At, Cut, Fault, FaultEvent, Loss, LossMode};
use std::fmt;
use std::time::Duration;

/// Node names, starting with node 1. Unnamed nodes are shown by number.
#[derive(Clone, Copy)]
struct Names<'a>(&'a [String]);

impl Names<'_> {
    fn node(self, node: u8) -> String {
        let name = usize::from(node).checked_sub(1).and_then(|index| self.0.get(index));
        name.cloned().unwrap_or_else(|| format!("node {node}"))
    }

    fn list(self, nodes: impl Iterator<Item = u8>) -> String {
        nodes.map(|node| self.node(node)).collect::<Vec<_>>().join(", ")
    }

    fn position(self, at: At) -> String {
        match at {
            At::Io(at) => format!("disk change {at}"),
            At::Op(at) => format!("disk operation {at}"),
            At::Restart(at) => format!("restart {at}"),
            At::WallRead(at) => format!("wall clock reading {at}"),
            At::Remote(at) => format!("archive operation {at}"),
            At::Point(at) => format!("switch point {at}"),
            At::Frame { from, to, n } => format!("message {n} from {} to {}", self.node(from), self.node(to)),
            At::Second(at) => format!("second {at}"),
            At::End => "the fault phase".to_owned(),
        }
    }

    /// Describes a partition. The `Display` text of a [`Cut`] is part of a run's hash, so it cannot contain names.
    fn partition(self, cut: Cut) -> String {
        match cut {
            Cut::Alone(node) => format!("{} is cut off", self.node(node)),
            Cut::Mute(node) => format!("{} cannot send", self.node(node)),
            Cut::Deaf(node) => format!("{} cannot receive", self.node(node)),
            Cut::Halves(last) => format!("{} cannot reach the rest", self.list(1..=last)),
            Cut::Bridge(node) => format!("only {} is reachable", self.node(node)),
            Cut::Ring => "each node reaches only its two neighbours".to_owned(),
        }
    }
}

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Names(&[]).position(*self))
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(0, &[]))
    }
}

impl FaultEvent {
    /// Describes a fault that hit a thread on `node`, using `names` to refer to nodes.
    pub(crate) fn describe(&self, node: u8, names: &[String]) -> String {
        // Without names, this may be one of AiDb's own workloads, in which node 0 does receive frames.
        if (!names.is_empty() || matches!(self.fault, Fault::WallStep { .. } | Fault::WriteFail { .. }))
            && let Some((victim, text)) = super::service::describe(self)
        {
            return if victim == 0 { text } else { format!("{}: {text}", Names(names).node(victim)) };
        }
        let victim = match (self.at, self.fault) {
            (At::Frame { from, .. }, Fault::Crash { .. }) => from,
            _ => node,
        };
        let text = self.effect(Names(names));
        if victim == 0 || names.is_empty() { text } else { format!("{}: {text}", Names(names).node(victim)) }
    }

    fn effect(&self, names: Names<'_>) -> String {
        let at = names.position(self.at);
        let side = |after: bool| if after { "after" } else { "before" };
        let time = |ns: u64| format!("{:.1?}", Duration::from_nanos(ns));

        match self.fault {
            Fault::Crash { power: false, after, .. } => format!("process crash {} {at}", side(after)),
            Fault::Crash { after, loss, .. } => format!("power loss {} {at}: {}", side(after), describe_loss(loss)),
            Fault::Outage { loss, .. } if self.at == At::End => {
                format!("power loss after the workload: {}", describe_loss(loss))
            }
            Fault::Outage { after, loss } => {
                format!("power loss everywhere {} {at}: {}", side(after), describe_loss(loss))
            }
            Fault::SyncFail { no_space: true, .. } => format!("sync runs out of space at {at}"),
            Fault::SyncFail { .. } => format!("sync fails at {at}"),
            Fault::WriteFail { .. } => format!("write fails partway at {at}"),
            Fault::NoSpace { ios, .. } => format!("disk full at {at}, for {ios} changes"),
            Fault::ReadError { sticky: true } => format!("permanent read error at {at}"),
            Fault::ReadError { .. } => format!("read error at {at}"),
            Fault::ReadShort { .. } => format!("short read at {at}"),
            Fault::Stall { ns } | Fault::RemoteStall { ns } => format!("{at} stalls for {}", time(ns)),
            Fault::BitRot { bits, .. } => format!("{bits} bits of a file flip before {at}"),
            Fault::Misdirected { .. } => format!("misdirected write before {at}"),
            Fault::LostWrite { .. } => format!("a synced write is lost before {at}"),
            Fault::LostFile { .. } => format!("a file is removed or shortened before {at}"),
            Fault::WallStep { micros } => format!("the clock {} at {at}", describe_jump(micros)),
            Fault::Behind { ns } => format!("a thread is delayed by {} at {at}", time(ns)),
            Fault::FrameLost => format!("{at} is lost"),
            Fault::FrameTwice { ns } => format!("{at} arrives again after {}", time(ns)),
            Fault::FrameLate { ns } => format!("{at} is {} late", time(ns)),
            Fault::Cut { cut, seconds } => format!("partition at {at}, for {seconds} s: {}", names.partition(cut)),
            Fault::Slow { node, ns, seconds } => {
                format!("slow network at {at}, for {seconds} s: traffic of {} is {} late", names.node(node), time(ns))
            }
            Fault::Pause { node, steps, ns } => {
                format!("{} pauses for {}, {steps} steps into {at}", names.node(node), time(ns))
            }
            Fault::Clock { node, drift_ppm, ahead_us } => {
                format!(
                    "the clock of {} {} at {at}, then drifts by {drift_ppm} ppm",
                    names.node(node),
                    describe_jump(ahead_us)
                )
            }
            Fault::Left { nodes, dead } => {
                let status = if dead { "down" } else { "unreachable" };
                format!("still {status} after {at}: {}", names.list((0..8).filter(|node| nodes >> node & 1 == 1)))
            }
            Fault::RemoteFail => format!("{at} fails"),
            Fault::RemoteLost => format!("the response to {at} is lost"),
            Fault::RemoteLate { after } => format!("{at} fails, and takes effect {after} operations later"),
            Fault::RemoteConflict { foreign: true, .. } => format!("{at} conflicts with another writer's object"),
            Fault::RemoteConflict { .. } => format!("{at} reports a spurious conflict"),
            Fault::RemoteDamaged { .. } => format!("{at} stores corrupt data"),
            Fault::RemoteGone => format!("{at} finds its object missing"),
            Fault::RemoteRot { .. } => format!("{at} finds its object corrupt"),
        }
    }
}

pub(super) fn describe_jump(micros: i64) -> String {
    let direction = if micros < 0 { "back" } else { "ahead" };
    format!("jumps {direction} by {:?}", Duration::from_micros(micros.unsigned_abs()))
}

/// Describes what a power loss does to unsynced data.
fn describe_loss(loss: Loss) -> &'static str {
    match loss.mode {
        LossMode::All => "all unsynced data is lost",
        LossMode::Nothing => "nothing is lost",
        LossMode::Prefix => "the newest unsynced data is lost",
        LossMode::Sectors => "some unsynced sectors are lost",
        LossMode::Garbage => "some unsynced sectors are lost or hold garbage",
    }
}
