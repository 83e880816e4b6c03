//! Descriptions of fault events, for the report of a failing run.

use crate::{At, Fault, FaultEvent, Loss, LossMode};
use std::fmt;
use std::time::Duration;

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            At::Io(at) => write!(f, "disk change {at}"),
            At::Op(at) => write!(f, "disk operation {at}"),
            At::Restart(at) => write!(f, "restart {at}"),
            At::WallRead(at) => write!(f, "reading {at} of the wall clock"),
            At::Remote(at) => write!(f, "operation {at} of the archive"),
            At::Point(at) => write!(f, "switch point {at}"),
            At::Frame { from, to, n } => write!(f, "frame {n} from {from} to {to}"),
            At::Second(at) => write!(f, "second {at}"),
            At::End => f.write_str("the end of the faults"),
        }
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at;
        let side = |after: bool| if after { "after" } else { "before" };
        match self.fault {
            Fault::Crash { power: false, after, .. } => write!(f, "the process dies {} {at}", side(after)),
            Fault::Crash { after, loss, .. } => write!(f, "the power goes {} {at}: {}", side(after), left(loss)),
            Fault::Outage { after, loss } => {
                write!(f, "the power goes everywhere {} {at}: {}", side(after), left(loss))
            }
            Fault::SyncFail { no_space: true, .. } => write!(f, "the sync of {at} finds no space"),
            Fault::SyncFail { .. } => write!(f, "the sync of {at} fails"),
            Fault::WriteFail { .. } => write!(f, "the write of {at} fails on the way"),
            Fault::NoSpace { ios, .. } => write!(f, "the disk is full from {at} on, for {ios} changes"),
            Fault::ReadError { sticky: true } => write!(f, "the read of {at} fails, and ever after"),
            Fault::ReadError { .. } => write!(f, "the read of {at} fails"),
            Fault::ReadShort { .. } => write!(f, "the read of {at} gives less than asked for"),
            Fault::Stall { ns } | Fault::RemoteStall { ns } => {
                write!(f, "{at} takes {:?}", Duration::from_nanos(ns))
            }
            Fault::BitRot { bits, .. } => write!(f, "{bits} bits of a file flip before {at}"),
            Fault::Misdirected { .. } => write!(f, "a sector lies at a second place too before {at}"),
            Fault::LostWrite { .. } => write!(f, "a synced sector is as it was before, at {at}"),
            Fault::WallStep { micros } if micros < 0 => {
                write!(f, "the clock goes back by {:?} at {at}", Duration::from_micros(micros.unsigned_abs()))
            }
            Fault::WallStep { micros } => {
                write!(f, "the clock leaps ahead by {:?} at {at}", Duration::from_micros(micros.unsigned_abs()))
            }
            Fault::Behind { ns } => write!(f, "a thread falls {:?} behind at {at}", Duration::from_nanos(ns)),
            Fault::FrameLost => write!(f, "{at} is lost"),
            Fault::FrameTwice { ns } => write!(f, "{at} arrives again after {:?}", Duration::from_nanos(ns)),
            Fault::FrameLate { ns } => write!(f, "{at} is {:?} late", Duration::from_nanos(ns)),
            Fault::Cut { cut, seconds } => write!(f, "{cut} from {at} on, for {seconds} s"),
            Fault::Slow { node, ns, seconds } => {
                let late = Duration::from_nanos(ns);
                write!(f, "frames from and to node {node} are {late:?} late from {at} on, for {seconds} s")
            }
            Fault::Pause { node, steps, ns } => {
                let still = Duration::from_nanos(ns);
                write!(f, "node {node} stands still for {still:?}, {steps} of its steps behind the begin of {at}")
            }
            Fault::Clock { node, drift_ppm, ahead_us } => {
                let speed = if drift_ppm < 0 { "slower" } else { "faster" };
                let date = if ahead_us < 0 { "back" } else { "ahead" };
                let drift = drift_ppm.unsigned_abs();
                let leap = Duration::from_micros(ahead_us.unsigned_abs());
                write!(
                    f,
                    "from {at} on the clock of node {node} runs {drift} ppm {speed}, and is set {date} by {leap:?}"
                )
            }
            Fault::Left { nodes, dead } => {
                let left: Vec<String> =
                    (0..8).filter(|node| nodes >> node & 1 == 1).map(|node| node.to_string()).collect();
                let how = if dead { "dead" } else { "cut off" };
                write!(f, "node {} is {how} behind {at}, until the others have done without", left.join(" and "))
            }
            Fault::RemoteFail => write!(f, "{at} fails"),
            Fault::RemoteLost => write!(f, "the answer to {at} is lost"),
            Fault::RemoteLate { after } => write!(f, "{at} fails, and takes effect {after} operations later"),
            Fault::RemoteConflict { foreign: true, .. } => write!(f, "{at} meets an object of somebody else"),
            Fault::RemoteConflict { .. } => write!(f, "{at} is told of an object that is not there"),
            Fault::RemoteDamaged { .. } => write!(f, "{at} stores other bytes"),
            Fault::RemoteGone => write!(f, "the object of {at} is gone"),
            Fault::RemoteRot { .. } => write!(f, "the object of {at} is damaged"),
        }
    }
}

/// Describes the unsynced data that survives a power loss.
fn left(loss: Loss) -> &'static str {
    match loss.mode {
        LossMode::All => "all that was not synced is lost",
        LossMode::Nothing => "nothing is lost",
        LossMode::Prefix => "the last of what was not synced is lost",
        LossMode::Sectors => "some sectors of what was not synced are lost",
        LossMode::Garbage => "some sectors of what was not synced are lost, others hold garbage",
    }
}
