//! Impostors posing as cluster nodes. A node must answer their hello and send nothing else.

use super::client::{Client, Connection, deadline};
use super::supervisor::PORT;
use aidb::env::NodeId;
use aidb_consensus::cluster::frames::format::{
    FRAME_HEAD_BYTES, FrameKind, Greeting, Hello, VERSION, decode_frame_head, frame_head,
};
use aidb_sim::Simulated;

const LINK_PORT: u16 = PORT + 10_000;
/// How long an impostor waits for data.
const READ_TIMEOUT_MS: u32 = 500;

impl Client {
    /// Connects to a node as each kind of impostor.
    pub(super) fn intrude(&mut self, node: u8) {
        let peer = NodeId(self.shared.topology().node_after(node).into());
        let is_healthy = self.await_health();

        // Send a probe first, because the node's reply reveals both its own identity and its peer's.
        let probe =
            Hello { version: VERSION, node: peer, list: 0, identity: 0, is_new: false, receiver: 0, clock_ms: 0 };
        let Some(reply) = self.send_hello(node, Some(probe)) else { return };
        // A node without data accepts whatever identity a peer claims.
        if !is_healthy || reply.is_new || reply.receiver == 0 {
            return;
        }

        // Each impostor differs from the real peer in one field, or sends no hello.
        let genuine = Hello { node: peer, identity: reply.receiver, receiver: reply.identity, ..reply };
        let impostors = [
            None,
            Some(Hello { version: VERSION + 1, ..genuine }),
            Some(Hello { node: reply.node, ..genuine }),
            Some(Hello { node: NodeId(0), ..genuine }),
            Some(Hello { node: NodeId(u64::MAX), ..genuine }),
            Some(Hello { list: !genuine.list, ..genuine }),
            Some(Hello { identity: !genuine.identity, ..genuine }),
            Some(Hello { receiver: !genuine.receiver, ..genuine }),
        ];

        let starts = self.shared.starts(node);
        for hello in impostors {
            if self.shared.still_runs(node, starts) {
                self.send_hello(node, hello);
            }
        }
    }

    /// Sends an impostor's hello and a keep-alive. Returns the node's hello and checks that nothing follows it.
    fn send_hello(&self, node: u8, hello: Option<Hello>) -> Option<Hello> {
        let deadline_ns = deadline(READ_TIMEOUT_MS);
        let mut connection = Connection::open((node, LINK_PORT), deadline_ns).ok()?;

        let frame = |kind, body: &[u8]| [&frame_head(kind, body), body].concat();
        let first = hello.map_or(Vec::new(), |hello| {
            // Without a greeting, every impostor would be refused as a release that is too old.
            let mut body = hello.encode().to_vec();
            Greeting { speaks: Greeting::PROTOCOL_VERSION, ..Greeting::SILENT }.put(&mut body);
            frame(FrameKind::Hello, &body)
        });
        let keep_alive = frame(FrameKind::Raft, &[]);
        connection.write_bytes(&[first, keep_alive].concat(), deadline_ns).ok()?;

        let mut response = Vec::new();
        while let Ok(input) = connection.fill(deadline_ns) {
            input.clone_into(&mut response);
        }

        let (head, rest) = response.split_first_chunk::<FRAME_HEAD_BYTES>()?;
        let (_, hello_bytes) = decode_frame_head(head)?;
        if rest.len() > hello_bytes {
            self.env
                .violation("stranger-admitted", format!("a node sent data to an impostor; node {node} to {hello:?}"));
        }
        Hello::decode(rest)
    }
}
