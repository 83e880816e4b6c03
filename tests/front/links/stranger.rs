//! A stranger: a process that connects to a node without being part of the cluster.

use std::time::Duration;

use aidb::cluster::bus::format::{FRAME_HEAD_BYTES, FrameKind, Hello, VERSION, frame_head};
use aidb::env::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use turmoil::net::TcpStream;

use super::wire::host;

/// The time within which a node must close the connection.
const PATIENCE: Duration = Duration::from_secs(5);

/// Sends `hello`, if there is one, then `message`. Returns the answer after the node has closed the connection.
async fn speak(port: u16, hello: Option<Hello>, message: &[u8]) -> std::io::Result<Option<Hello>> {
    let mut stream = TcpStream::connect((host(port), port)).await?;
    let hello = hello.map(|hello| hello.encode()).map(|body| [&frame_head(FrameKind::Hello, &body), &*body].concat());
    let bytes = [&*hello.unwrap_or_default(), &frame_head(FrameKind::Raft, message), message].concat();
    stream.write_all(&bytes).await?;
    let mut answer = Vec::new();
    // The connection may end with a reset, because the node does not read to the end.
    let _ = timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("the node ends the connection");
    Ok(answer.get(FRAME_HEAD_BYTES..).and_then(Hello::decode))
}

/// Connects to the node at `port` as every kind of stranger, and sends it `message`.
pub(super) async fn intrude(port: u16, own: NodeId, other: NodeId, message: Vec<u8>) -> turmoil::Result {
    let nobody = Hello { version: VERSION, node: other, list: 0, identity: 0, is_new: false, receiver: 0, clock_ms: 0 };
    let known = speak(port, Some(nobody), &message).await?.expect("whoever says hello gets an answer");
    let like = Hello { node: other, identity: known.receiver, receiver: known.identity, ..known };
    for hello in [
        None,
        Some(Hello { version: VERSION + 1, ..like }),
        Some(Hello { node: own, ..like }),
        Some(Hello { node: NodeId(0), ..like }),
        Some(Hello { node: NodeId(u64::MAX), ..like }),
        Some(Hello { list: like.list + 1, ..like }),
        Some(Hello { identity: like.identity + 1, ..like }),
        Some(Hello { receiver: like.receiver + 1, ..like }),
    ] {
        speak(port, hello, &message).await?;
    }
    Ok(())
}
