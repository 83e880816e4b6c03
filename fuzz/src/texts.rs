//! A cluster node's text formats: secrets, join messages, and the files that record its peers.

use super::scratch::Scratch;
use aidb_env::Env;
use aikv::{ClusterSecrets, PeerIdentities, rewrite_joining};

/// Parses `input` as a `MEMBER` file, a join request and a secret file.
pub fn cluster(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    // Reading drops a carriage return at the end of a line.
    if let Some(written) = rewrite_joining(&text).filter(|written| !written.contains("\r\n")) {
        assert_eq!(rewrite_joining(&written), Some(written));
    }
    if let Ok(secrets) = ClusterSecrets::parse(&text) {
        assert!(secrets.client_config().is_none() || secrets.server_config().is_some());
    }
}

/// Splits `input` at its first zero byte into the `NODES` and `STARTS` files. A node that accepts them must be able to
/// restart.
pub fn node_files(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let dir = Scratch::with("node", &["NODES", "STARTS"].map(|name| (name, parts.next().unwrap_or_default())));
    let open = || PeerIdentities::open(Env::current(), &dir.0, 1, || false).map(drop);
    match open() {
        Ok(()) => assert_eq!(open(), Ok(())),
        Err(message) => assert!(message.contains(" is damaged: "), "{message}"),
    }
}
