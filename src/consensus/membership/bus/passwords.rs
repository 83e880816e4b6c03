//! [`Passwords`]: password authentication for nodes in a cluster that has no `cluster-secret-file`.
//!
//! Such a cluster runs on one machine, where any process can reach the bus ports. Because a node has access to all
//! data, a server must know an administrator's password to become one. It proves this in its HELLO when it asks to join
//! or first contacts a node. After that its credential is its *log identity*, the unique ID of its Raft log, which is
//! never revealed to untrusted peers. Changing the password therefore does not lock nodes out.
//!
//! ```text
//! proof = the first 16 bytes of SHA-256("aidb node 1" | SHA-256 of the password | sender's number | sender's identity)
//! ```
//!
//! **Limits:** a process listening on a stopped node's port receives proofs and identities. A node that is in the
//! metadata but has never contacted this one is trusted, because older releases send no proof. Only a shared secret
//! closes both gaps.

use sha2::{Digest, Sha256};

use crate::cluster::frames::format::Hello;
use crate::cluster::frames::gossip::format::Proof;
use aidb_engine::base::coding::put_u64;

/// The rejection message for a server without a valid password proof.
pub const UNPROVEN: &str = "the cluster has a password: give this server the same --requirepass or users, or all nodes a --cluster-secret-file";

/// Hashes of the passwords that admit a server, or `None` if no password is required.
#[derive(Default)]
pub struct Passwords(pub Option<Vec<[u8; 32]>>);

fn proof(hash: &[u8; 32], sender: &Hello) -> Proof {
    let mut text = [&b"aidb node 1"[..], hash].concat();
    for number in &[sender.node.0, sender.identity] {
        put_u64(&mut text, *number);
    }
    *Sha256::digest(text).first_chunk().expect("a digest has 32 bytes")
}

impl Passwords {
    /// Returns the proofs to include in this server's HELLO.
    pub fn proofs(&self, hello: &Hello) -> Vec<Proof> {
        self.0.iter().flatten().map(|hash| proof(hash, hello)).collect()
    }

    /// Returns true if `sender` has proved that it knows a password, or if none is required.
    pub fn admit(&self, sender: &Hello, proofs: &[Proof]) -> bool {
        self.0.as_ref().is_none_or(|hashes| hashes.iter().any(|hash| proofs.contains(&proof(hash, sender))))
    }
}
