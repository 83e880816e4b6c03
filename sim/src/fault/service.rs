//! The faults that only service tests have, and their encoding as [`FaultEvent`]s.
//!
//! [`Fault`] and [`At`] are exhaustive public enums, so these faults reuse existing variants at a position that nothing
//! else uses: a frame from the affected node to node 0. They are then saved, shrunk and replayed like any other fault.
#![cfg_attr(not(feature = "turmoil"), allow(dead_code, reason = "only service tests inject these faults"))]

use super::{At, Fault, FaultEvent, Faults};
use std::time::Duration;

/// The per-node event count that positions a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counter {
    /// Steps in which the host exchanged a message or called its store.
    BusySteps,
    Starts,
    Reads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServiceFault {
    Pause { ns: u64 },
    Isolate { ns: u64 },
    ResetConnections,
    Terminate,
    Downtime { ns: u64 },
    SplitRead { salt: u64 },
}

impl ServiceFault {
    fn counter(self) -> Counter {
        match self {
            ServiceFault::Downtime { .. } => Counter::Starts,
            ServiceFault::SplitRead { .. } => Counter::Reads,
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
}
