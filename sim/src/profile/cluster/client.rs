//! A client of the cluster: it finds the leader, sends its commands, and gets a reply or times out.

use super::process::{Request, Response, encode};
use super::shared::Shared;
use super::workload::ClusterOp;
use crate::SimEnv;
use crate::check::linear::{Call, Operation};
use crate::check::redis::reply::Reply;
use crate::profile::steps::StepId;
use crate::runtime::net::SimNet;
use aidb::env::Env;
use std::rc::Rc;
use std::time::Duration;

/// How long a client searches for the leader before it skips a step.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before trying another node.
const RETRY_DELAY: Duration = Duration::from_millis(40);

pub(super) struct Client {
    env: SimEnv,
    shared: Rc<Shared>,
    net: SimNet,
    /// The node to try next.
    node: u8,
}

impl Client {
    pub(super) fn new(env: &SimEnv, shared: &Rc<Shared>, address: u8) -> Client {
        let nodes = shared.shape.nodes;
        let net = SimNet::new(address, nodes);
        let node = 1 + address % nodes;
        Client { env: env.clone(), shared: shared.clone(), net, node }
    }

    /// Runs a step, waiting up to `timeout` for each reply.
    pub(super) fn step(&mut self, id: StepId, op: &ClusterOp, timeout: Duration) {
        self.env.sleep(Duration::from_millis(op.pause_ms.into()));
        self.ask(id, op.key, &op.calls, LEADER_SEARCH_TIMEOUT, timeout);
    }

    /// Sends `calls`, following redirects for up to `search`. Returns whether all of them are known to have executed.
    pub(super) fn ask(&mut self, step: StepId, key: u8, calls: &[Call], search: Duration, timeout: Duration) -> bool {
        let called = self.shared.tick();
        let deadline = self.env.now().after(search);
        while !deadline.since(self.env.now()).is_zero() {
            let response = self.request(key, calls, timeout);
            if let Some(Response::Elsewhere(leader)) = response {
                self.node = leader.map_or_else(|| self.shared.next_node(self.node), |leader| leader as u8);
                self.env.sleep(RETRY_DELAY);
                continue;
            }

            let (executed, answer) = match response {
                Some(Response::Done(replies)) => {
                    let (executed, replies) = drop_storage_errors(calls, &replies);
                    (executed, Some((self.shared.tick(), replies)))
                }
                _ => (calls.to_vec(), None),
            };
            let is_done = answer.is_some() && executed == calls;
            self.env.tell(|| format!("step {step}: {executed:?} on key {key}: {answer:?}"));
            let operation = Operation { step, calls: executed, called, answer };
            self.shared.with(|state| {
                state.counts.operations += 1;
                state.histories.entry(key).or_default().push(operation);
            });
            return is_done;
        }
        false
    }

    /// Sends a request to the current node. Returns `None` on timeout.
    fn request(&mut self, key: u8, calls: &[Call], timeout: Duration) -> Option<Response> {
        let request_id = self.shared.tick();
        let request = Request::Batch { number: request_id, key, calls: calls.to_vec() };
        self.net.post(self.node, encode(&request));
        let deadline = self.env.now().after(timeout);
        loop {
            let remaining = deadline.since(self.env.now());
            let Some(frame) = self.net.wait(Some(remaining)) else {
                self.node = self.shared.next_node(self.node);
                return None;
            };
            let (number, response): (u64, Response) =
                serde_json::from_slice(&frame.bytes).expect("nodes send valid responses");
            if number == request_id {
                return Some(response);
            }
        }
    }
}

/// Removes the commands that failed with a storage error, along with their replies. They wrote nothing, but the rest of
/// the batch still took effect.
fn drop_storage_errors(calls: &[Call], replies: &str) -> (Vec<Call>, String) {
    let mut rest = replies.as_bytes();
    let mut executed = Vec::new();
    let mut kept = String::new();
    for call in calls {
        let start = replies.len() - rest.len();
        if !Reply::read(&mut rest).expect("each command has a reply").is_storage_error() {
            executed.push(*call);
            kept.push_str(&replies[start..replies.len() - rest.len()]);
        }
    }
    (executed, kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_error_drops_only_the_failed_command() {
        let calls = [Call::Get, Call::Append(4), Call::Append(4), Call::Get];
        let (executed, replies) = drop_storage_errors(&calls, "$-1\r\n-ERR storage: cannot read\r\n:2\r\n$2\r\n,4\r\n");
        assert_eq!(executed, [Call::Get, Call::Append(4), Call::Get]);
        assert_eq!(replies, "$-1\r\n:2\r\n$2\r\n,4\r\n");
    }
}
