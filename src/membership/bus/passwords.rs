//! [`Passwords`]: keeps servers without the password out of a cluster that has no `cluster-secret-file`.
//!
//! Such a cluster is on one machine, where any process reaches the ports for nodes. A node has all data, so a server must know the password
//! of an administrator to become one. It proves that in its HELLO, when it asks to join or first meets a node. From then on the identity of
//! its log is its proof: nodes tell their identities to no stranger. So a change of the password locks no node out.
//!
//! ```text
//! proof = the first 16 bytes of SHA-256("aidb node 1" | SHA-256 of the password | sender's number | sender's identity)
//! ```
//!
//! **Limits:** a process that listens at the port of a stopped node receives proofs and identities. A node in the metadata that this one
//! has never met is trusted, since released versions prove nothing. Only a secret excludes both.

use sha2::{Digest, Sha256};

use crate::base::coding::put_u64;
use crate::cluster::bus::format::Hello;
use crate::cluster::bus::gossip::format::Proof;

/// The refusal of a server that proves no password.
pub const UNPROVEN: &str = "the cluster has a password: give this server the same --requirepass or users, or all nodes a --cluster-secret-file";

/// The hashes of the passwords that let a server in; `None` if it needs none.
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
    /// Returns the proofs for a HELLO of this server.
    pub fn proofs(&self, own: &Hello) -> Vec<Proof> {
        self.0.iter().flatten().map(|hash| proof(hash, own)).collect()
    }

    /// Returns whether the sender of a HELLO knows a password, or needs none.
    pub fn admit(&self, sender: &Hello, proofs: &[Proof]) -> bool {
        self.0.as_ref().is_none_or(|hashes| hashes.iter().any(|hash| proofs.contains(&proof(hash, sender))))
    }
}
