//! Strangers that pose as nodes of a cluster. A node answers their hello, and nothing else.

use super::client::{Client, Connection, deadline};
use super::supervisor::PORT;
use aidb::cluster::bus::format::{FRAME_HEAD_BYTES, FrameKind, Hello, VERSION, decode_frame_head, frame_head};
use aidb::env::NodeId;

const LINK_PORT: u16 = PORT + 10_000;

impl Client {
    /// Connects to a node as each kind of stranger.
    pub(super) fn intrude(&mut self, node: u8) {
        let other = NodeId(u64::from(node % self.shared.topology().nodes()) + 1);
        let nobody =
            Hello { version: VERSION, node: other, list: 0, identity: 0, is_new: false, receiver: 0, clock_ms: 0 };
        // A node without data takes any peer's word for their identities.
        let is_well = self.await_health();
        let Some(known) =
            self.greet(node, Some(nobody)).filter(|known| is_well && !known.is_new && known.receiver != 0)
        else {
            return;
        };
        let like = Hello { node: other, identity: known.receiver, receiver: known.identity, ..known };
        let starts = self.shared.node(node, |of| of.starts);

        for hello in [
            None,
            Some(Hello { version: VERSION + 1, ..like }),
            Some(Hello { node: known.node, ..like }),
            Some(Hello { node: NodeId(0), ..like }),
            Some(Hello { node: NodeId(u64::MAX), ..like }),
            Some(Hello { list: !like.list, ..like }),
            Some(Hello { identity: !like.identity, ..like }),
            Some(Hello { receiver: !like.receiver, ..like }),
        ] {
            if self.shared.node(node, |of| of.is_running && of.starts == starts) {
                self.greet(node, hello);
            }
        }
    }

    /// Sends a stranger's hello, and a keep-alive. Returns the node's hello, after which it must send nothing.
    fn greet(&self, node: u8, hello: Option<Hello>) -> Option<Hello> {
        let until = deadline(500);
        let mut answer = Vec::new();
        let mut connection = Connection::open((node, LINK_PORT), until).ok()?;
        let frame = |kind, body: &[u8]| [&frame_head(kind, body), body].concat();
        let first = hello.map_or(Vec::new(), |hello| frame(FrameKind::Hello, &hello.encode()));
        connection.write_bytes(&[first, frame(FrameKind::Raft, &[])].concat(), until).ok()?;
        while let Ok(input) = connection.fill(until) {
            input.clone_into(&mut answer);
        }

        let (head, rest) = answer.split_first_chunk::<FRAME_HEAD_BYTES>()?;
        if rest.len() > decode_frame_head(head)?.1 {
            self.env.violation("stranger-admitted", format!("a node talks to a stranger; node {node} to {hello:?}"));
        }
        Hello::decode(rest)
    }
}
