//! The state that survives the nodes of a run: the wished roles, the messages on their way, and the observations of all nodes.
//!
//! It belongs to the one OS thread of the world, and is never borrowed across an operation of the environment.

use super::case::{NODES, Roles, Settings, Workload};
use super::ledger::{Ledger, Reached};
use super::wire::Message;
use crate::check::errors::Complaint;
use crate::net::SimNet;
use crate::profile::Counts;
use crate::{Fault, SimEnv};
use std::cell::RefCell;
use std::rc::Rc;

/// The plan and the state of a run.
#[derive(Clone)]
pub(super) struct Shared(Rc<(Workload, RefCell<State>)>);

/// The mutable state of a run.
pub(super) struct State {
    pub(super) roles: Roles,
    pub(super) ledger: Ledger,
    pub(super) nodes: [NodeState; NODES as usize],
    /// All messages. A frame has the number of one.
    messages: Vec<Message>,
    pub(super) complaints: Vec<Complaint>,
    pub(super) counts: Counts,
    /// Whether the clients are done, so that masters send no more `PING`.
    pub(super) is_healing: bool,
    /// Whether ended nodes stay down.
    pub(super) is_over: bool,
}

/// The knowledge about one node.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeState {
    /// The number of its directory. A node whose append-only file is damaged gets a new one.
    pub(super) disk: u32,
    /// The number of its last connection to a master, and of the last one that a master has accepted.
    pub(super) connection: u64,
    pub(super) accepted: u64,
    /// How often the operator has cut its power.
    pub(super) power_cuts: usize,
    /// Counts the beginnings and ends of copies, so it is odd while its data may be replaced.
    pub(super) copies: u64,
    /// Whether its append-only file may lack the last copy, or its position.
    pub(super) is_log_stale: bool,
    /// The positions that it must reach again after a crash, and after a power loss.
    pub(super) written: Option<Reached>,
    pub(super) synced: Option<Reached>,
    /// The offset from which its backlog must have all bytes.
    pub(super) backlog_from: Option<u64>,
    /// Its last position while it had its wished role, and its link was up.
    pub(super) settled: Option<Reached>,
    /// Whether its storage takes no more writes, so that it has to be restarted.
    pub(super) is_ailing: bool,
}

impl Shared {
    pub(super) fn new(workload: &Workload) -> Shared {
        let state = State {
            roles: workload.roles,
            ledger: Ledger::default(),
            nodes: Default::default(),
            messages: Vec::new(),
            complaints: Vec::new(),
            counts: Counts::default(),
            is_healing: false,
            is_over: false,
        };
        Shared(Rc::new((workload.clone(), RefCell::new(state))))
    }

    pub(super) fn workload(&self) -> &Workload {
        &self.0.0
    }

    pub(super) fn settings(&self, node: u8) -> Settings {
        self.workload().nodes[usize::from(node) - 1]
    }

    /// Runs `body` on the state.
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State) -> R) -> R {
        body(&mut self.0.1.borrow_mut())
    }

    /// Runs `body` on the knowledge about a node.
    pub(super) fn node<R>(&self, node: u8, body: impl FnOnce(&mut NodeState) -> R) -> R {
        self.with(|state| body(&mut state.nodes[usize::from(node) - 1]))
    }

    /// Sends a message, which may be lost.
    pub(super) fn post(&self, net: SimNet, to: u8, message: Message) {
        let number = self.with(|state| {
            state.messages.push(message);
            state.messages.len() - 1
        });
        net.post(to, number.to_string().into());
    }

    /// Waits for a message.
    pub(super) fn receive(&self, net: SimNet) -> Option<Message> {
        let number: usize = std::str::from_utf8(&net.receive(None)?.bytes).ok()?.parse().ok()?;
        Some(self.with(|state| state.messages[number].clone()))
    }
}

/// Returns whether an operation of any disk has failed so far.
pub(super) fn has_disk_failed(env: &SimEnv) -> bool {
    env.fired().iter().any(|event| {
        matches!(
            event.fault,
            Fault::SyncFail { .. } | Fault::WriteFail { .. } | Fault::NoSpace { .. } | Fault::ReadError { .. }
        )
    })
}
