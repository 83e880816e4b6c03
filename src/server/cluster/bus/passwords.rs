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
use crate::server::table::CommandTable;
use crate::server::user::set::{UserSet, admin_hashes};

/// The refusal of a server that proves no password.
pub(crate) const UNPROVEN: &str = "the cluster has a password: give this server the same --requirepass or users, or all nodes a --cluster-secret-file";

/// The hashes of the passwords that let a server in; `None` if it needs none.
#[derive(Default)]
pub(crate) struct Passwords(Option<Vec<[u8; 32]>>);

fn proof(hash: &[u8; 32], sender: &Hello) -> Proof {
    let mut text = [&b"aidb node 1"[..], hash].concat();
    [sender.node.0, sender.identity].iter().for_each(|number| put_u64(&mut text, *number));
    *Sha256::digest(text).first_chunk().expect("a digest has 32 bytes")
}

impl Passwords {
    pub(crate) fn of(commands: &CommandTable, users: &UserSet) -> Passwords {
        Passwords(admin_hashes(commands, users))
    }

    /// Returns the proofs for a HELLO of this server.
    pub(crate) fn proofs(&self, own: &Hello) -> Vec<Proof> {
        self.0.iter().flatten().map(|hash| proof(hash, own)).collect()
    }

    /// Returns whether the sender of a HELLO knows a password, or needs none.
    pub(crate) fn admit(&self, sender: &Hello, proofs: &[Proof]) -> bool {
        self.0.as_ref().is_none_or(|hashes| hashes.iter().any(|hash| proofs.contains(&proof(hash, sender))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::NodeId;
    use crate::server::commands::COMMANDS;
    use crate::server::user::set::parse_shared;

    fn passwords(lines: &str) -> Passwords {
        Passwords::of(&COMMANDS, &parse_shared(&COMMANDS, lines.as_bytes()).unwrap())
    }

    #[test]
    fn only_an_administrator_adds_a_node() {
        let hello = Hello { version: 1, node: NodeId(0), list: 0, identity: 7, is_new: true, receiver: 0, clock_ms: 0 };
        let with = |password: &str| passwords(&format!("user default on >{password} ~* &* +@all")).proofs(&hello);
        let cluster =
            passwords("user default on nopass +ping\nuser app on >weak ~* +@read\nuser root on >strong +@all");
        assert!(cluster.admit(&hello, &with("strong")));
        assert!(!cluster.admit(&hello, &with("weak")) && !cluster.admit(&hello, &[]));
        assert!(!cluster.admit(&Hello { identity: 8, ..hello }, &with("strong")), "a proof names its sender");
        assert!(passwords("user default on nopass ~* &* +@all").admit(&hello, &[]));
        let without_admin = passwords("user default off\nuser app on >weak ~* +@read");
        assert!(without_admin.admit(&hello, &with("weak")) && !without_admin.admit(&hello, &[]));
    }
}
