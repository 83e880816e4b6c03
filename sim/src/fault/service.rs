//! The faults that only applications' tests have, most of them in services, and their encoding as [`FaultEvent`]s.
//!
//! [`Fault`] and [`At`] are exhaustive public enums, so these faults reuse existing variants at a position that nothing
//! else uses: a frame from the affected node to node 0. They are then saved, shrunk and replayed like any other fault.
#![allow(dead_code, reason = "only some systems and features inject each of these faults")]

use super::describe::describe_jump;
use super::{At, Fault, FaultEvent, Faults, Rate};
use crate::base::chooser::roll_at;
use std::time::Duration;

/// The per-node event count that positions a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Counter {
    /// Steps in which the host exchanged a message or called its store.
    BusySteps,
    Starts,
    Reads,
    SystemTimeReads,
    FileWrites,
    TcpWrites,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceFault {
    Pause { ns: u64 },
    Isolate { ns: u64 },
    ResetConnections,
    Terminate,
    Downtime { ns: u64 },
    SplitRead { salt: u64 },
    ClockJump { micros: i64 },
    ShortFileWrite { salt: u64 },
    ShortTcpWrite { salt: u64 },
}

impl ServiceFault {
    fn counter(self) -> Counter {
        match self {
            ServiceFault::Downtime { .. } => Counter::Starts,
            ServiceFault::SplitRead { .. } => Counter::Reads,
            ServiceFault::ClockJump { .. } => Counter::SystemTimeReads,
            ServiceFault::ShortFileWrite { .. } => Counter::FileWrites,
            ServiceFault::ShortTcpWrite { .. } => Counter::TcpWrites,
            _ => Counter::BusySteps,
        }
    }

    fn encode(self, node: u8) -> Fault {
        match self {
            ServiceFault::Pause { ns } => Fault::Pause { node, steps: 0, ns },
            ServiceFault::Isolate { ns } => Fault::FrameLate { ns },
            ServiceFault::ResetConnections => Fault::FrameLost,
            ServiceFault::Terminate => Fault::Left { nodes: 0, dead: true },
            ServiceFault::Downtime { ns } => Fault::Behind { ns },
            ServiceFault::SplitRead { salt } => Fault::ReadShort { salt },
            ServiceFault::ClockJump { micros } => Fault::WallStep { micros },
            ServiceFault::ShortFileWrite { salt } => Fault::WriteFail { salt },
            ServiceFault::ShortTcpWrite { salt } => Fault::RemoteDamaged { salt },
        }
    }

    fn decode(fault: Fault) -> Option<ServiceFault> {
        Some(match fault {
            Fault::Pause { ns, .. } => ServiceFault::Pause { ns },
            Fault::FrameLate { ns } => ServiceFault::Isolate { ns },
            Fault::FrameLost => ServiceFault::ResetConnections,
            Fault::Left { .. } => ServiceFault::Terminate,
            Fault::Behind { ns } => ServiceFault::Downtime { ns },
            Fault::ReadShort { salt } => ServiceFault::SplitRead { salt },
            Fault::WallStep { micros } => ServiceFault::ClockJump { micros },
            Fault::WriteFail { salt } => ServiceFault::ShortFileWrite { salt },
            Fault::RemoteDamaged { salt } => ServiceFault::ShortTcpWrite { salt },
            _ => return None,
        })
    }
}

pub(crate) fn is_pause_or_partition(event: &FaultEvent) -> bool {
    matches!(event.at, At::Frame { to: 0, .. })
        && matches!(ServiceFault::decode(event.fault), Some(ServiceFault::Pause { .. } | ServiceFault::Isolate { .. }))
}

/// Returns the affected node and a description, if `event` encodes a service fault.
pub(super) fn describe(event: &FaultEvent) -> Option<(u8, String)> {
    let At::Frame { from, to: 0, n } = event.at else { return None };
    let time = Duration::from_nanos;
    let text = match ServiceFault::decode(event.fault)? {
        ServiceFault::Pause { ns } => format!("pause of {:.1?} after busy step {n}", time(ns)),
        ServiceFault::Isolate { ns } => format!("partition of {:.1?} after busy step {n}", time(ns)),
        ServiceFault::ResetConnections => format!("connections are reset after busy step {n}"),
        ServiceFault::Terminate => format!("SIGTERM after busy step {n}"),
        ServiceFault::Downtime { ns } => format!("restart {n} is delayed by {:.1?}", time(ns)),
        ServiceFault::SplitRead { .. } => format!("TCP read {n} returns only part of a write"),
        ServiceFault::ClockJump { micros } => format!("the clock {} at SystemTime reading {n}", describe_jump(micros)),
        ServiceFault::ShortFileWrite { .. } => format!("file write {n} accepts only part of its buffer"),
        ServiceFault::ShortTcpWrite { .. } => format!("TCP write {n} accepts only part of its buffer"),
    };
    Some((from, text))
}

impl Faults {
    /// Fires the fault listed for the `n`-th event of `counter` on `node`. A seeded plan fires `generated`.
    pub(crate) fn service_fault(
        &mut self,
        node: u8,
        (counter, n): (Counter, u64),
        generated: Option<ServiceFault>,
    ) -> Option<ServiceFault> {
        let at = At::Frame { from: node, to: 0, n };
        let listed = self.listed(at, |fault| ServiceFault::decode(*fault).is_some_and(|it| it.counter() == counter));
        let generated = if self.seeded && self.faults_on { generated } else { None };
        let fault = listed.and_then(ServiceFault::decode).or(generated)?;
        self.fire(at, fault.encode(node));
        Some(fault)
    }

    /// Counts an event, and fires what `generate` makes of 64 random bits if it is due.
    ///
    /// Unless `rate` is zero, the n-th event is hit with a chance of at least one in n + 4. A program then gets a few
    /// faults whether it has ten such events or a million.
    fn count_event(
        &mut self,
        node: u8,
        counter: Counter,
        rate: Rate,
        generate: impl FnOnce(u64) -> ServiceFault,
    ) -> Option<ServiceFault> {
        if !self.is_application_test {
            return None;
        }
        let count = self.event_counts.entry((node, counter)).or_default();
        let n = std::mem::replace(count, *count + 1);

        let site = self.sites.frame.rotate_left(32) ^ ((counter as u64) << 8 | u64::from(node)) << 40;
        let rate_min = Rate::one_in((n + 4).try_into().unwrap_or(u32::MAX));
        let is_due = rate != Rate(0) && rate.max(rate_min).hits(roll_at(site, n));
        self.service_fault(node, (counter, n), is_due.then(|| generate(roll_at(site ^ 1, n))))
    }

    /// Counts a reading of `SystemTime` on `node`, and returns the jump that precedes it, in microseconds.
    pub(crate) fn system_time_jump(&mut self, node: u8) -> Option<i64> {
        let micros_max = self.config.wall_step_us_max;
        let jump = |bits| ServiceFault::ClockJump { micros: super::jump_micros(bits, micros_max) };
        match self.count_event(node, Counter::SystemTimeReads, self.config.wall_step, jump)? {
            ServiceFault::ClockJump { micros } => Some(micros),
            _ => None,
        }
    }

    /// Counts a write of `length` bytes to a file or socket on `node`, and returns how many of them it accepts.
    pub(crate) fn accepted_bytes(&mut self, node: u8, counter: Counter, length: usize) -> usize {
        if length < 2 {
            return length;
        }
        let short = |salt| match counter {
            Counter::TcpWrites => ServiceFault::ShortTcpWrite { salt },
            _ => ServiceFault::ShortFileWrite { salt },
        };
        match self.count_event(node, counter, self.config.write_fail, short) {
            Some(ServiceFault::ShortFileWrite { salt } | ServiceFault::ShortTcpWrite { salt }) => {
                1 + (salt % (length as u64 - 1)) as usize
            }
            _ => length,
        }
    }
}
