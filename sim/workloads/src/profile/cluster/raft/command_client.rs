//! [`CommandClient`]: finds a group's leader, sends it a batch of commands, and records the reply or a timeout.

use super::commands::Response;
use super::process::Request;
use super::shared::Shared;
use crate::check::linear::{Call, Operation};
use crate::check::redis::reply::Reply;
use crate::profile::steps::StepId;
use aidb::env::Env;
use aidb_sim::Simulated;
use aidb_sim::runtime::net::SimNet;
use std::rc::Rc;
use std::time::Duration;

/// How long a client searches for the leader before it skips a step.
pub(super) const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before trying another node.
const RETRY_DELAY: Duration = Duration::from_millis(40);

pub(super) struct CommandClient {
    env: Env,
    shared: Rc<Shared>,
    address: u8,
    net: SimNet,
    /// The node to try next.
    node: u8,
}

impl CommandClient {
    pub(super) fn new(env: &Env, shared: &Rc<Shared>, address: u8) -> CommandClient {
        let node = 1 + address % shared.shape.nodes;
        CommandClient { env: env.clone(), shared: shared.clone(), address, net: shared.net(address), node }
    }

    fn try_next_node(&mut self) {
        self.node = self.node % self.shared.shape.nodes + 1;
    }

    /// Sends `calls`, following redirects for up to `search`. Returns whether all of them are known to have executed.
    pub(super) fn ask(&mut self, step: StepId, key: u8, calls: &[Call], search: Duration, timeout: Duration) -> bool {
        let called = self.shared.acknowledged.tick();
        let deadline = self.env.now().after(search);
        while !deadline.since(self.env.now()).is_zero() {
            let response = self.request(key, calls, timeout);
            if let Some(Response::Elsewhere(leader)) = response {
                match leader {
                    Some(leader) => self.node = leader as u8,
                    None => self.try_next_node(),
                }
                self.env.sleep(RETRY_DELAY);
                continue;
            }

            let (executed, answer) = match response {
                Some(Response::Done(replies)) => {
                    let (executed, replies) = drop_storage_errors(calls, &replies);
                    (executed, Some((self.shared.acknowledged.tick(), replies)))
                }
                _ => (calls.to_vec(), None),
            };
            let is_done = answer.is_some() && executed == calls;
            self.env.tell(|| format!("step {step}: {executed:?} on key {key}: {answer:?}"));
            let operation = Operation { step, calls: executed, called, answer };
            self.shared.with(|state| state.histories.entry(key).or_default().push(operation));
            return is_done;
        }
        false
    }

    /// Sends a request to the current node. Returns `None` on timeout.
    fn request(&mut self, key: u8, calls: &[Call], timeout: Duration) -> Option<Response> {
        let request_id = self.shared.acknowledged.tick();
        Request::Batch { client: self.address, number: request_id, key, calls: calls.to_vec() }
            .send(self.net, self.node);
        let deadline = self.env.now().after(timeout);
        loop {
            let remaining = deadline.since(self.env.now());
            let Some(frame) = self.net.wait(Some(remaining)) else {
                self.try_next_node();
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
