//! Protocol version checks, which decide the releases that may connect to this node.
//!
//! A node with `compatible-with` advertises that release's protocol version, so its peers write nothing that it could
//! not read after a downgrade.
//!
//! A peer must run the previous release or a later one. An older one is refused but never told to stop, because it may
//! belong to the majority of a cluster in which one node has skipped a release.
//!
//! **Invariant:** no entry or snapshot is sent to a node whose release is too old for this node's data. Whether it is
//! joining or rejoining, such a node is rejected with an error that names it. **Tripped by** `gate_old_node_admitted`.

use std::io;
use std::sync::Arc;

use super::frame::own_version;
use super::link::Links;
use super::transport::broken;
use crate::cluster::frames::format::Status;
use crate::membership::Program;
use aidb_engine::Release;
use aidb_engine::base::needs::Needs;
use aidb_engine::base::release::Need;
use aidb_env::NodeId;
use aidb_env::planted;

/// The protocol version of the previous release.
pub(crate) const VERSION_MIN: u32 = Release::PREVIOUS.protocol();

/// Why a peer from before the previous release is refused.
pub(super) const UNSUPPORTED_PEER: &str = "the peer runs a release before 0.5.0, or names one in compatible-with: run \
                                           0.5.0 without that setting on all nodes before you upgrade any of them";

/// Returns whether a peer that speaks [`VERSION_MIN`] runs the previous release. The two releases before it speak the
/// same version, so only its `status` can tell.
pub(super) fn is_previous_release(program: Program, status: &Status) -> bool {
    let is_older = status.program.parse().is_ok_and(|release: Release| release < Release::PREVIOUS);
    !is_older && status.settings.contains_key(program.newest_offer())
}

/// Constraints on the protocol versions that a node's connections may use.
pub(crate) struct Versions {
    pub(crate) compatible_with: Option<Release>,
    /// The features that the node's data requires.
    pub(crate) needs: Arc<Needs>,
}

/// Returns the protocol version to advertise, given the `compatible_with` setting.
pub(crate) fn spoken_version(compatible_with: Option<Release>) -> u32 {
    own_version().min(compatible_with.map_or(u32::MAX, Release::protocol))
}

impl Links {
    /// Sets the version constraints. Must be called before [`start`](Self::start).
    pub(crate) fn bound_versions(&self, versions: Versions) {
        assert!(self.versions.set(versions).is_ok(), "the version bounds are set only once");
    }

    /// Returns the protocol version that this node advertises.
    pub fn own_version(&self) -> u32 {
        spoken_version(self.versions.get().and_then(|versions| versions.compatible_with))
    }

    /// Returns a feature that this node's data requires and a peer at `version` lacks.
    pub(super) fn unmet_need(&self, version: u32) -> Option<Need<'_>> {
        planted!("gate_old_node_admitted" => return None);
        self.versions.get()?.needs.highest().filter(|need| version < need.release.protocol())
    }

    /// Returns the rejection reason if a peer at `version` is too old for this node's data. A joining process has no
    /// `node` ID yet.
    pub(super) fn too_old(&self, node: NodeId, version: u32) -> Option<String> {
        let Need { release, feature } = self.unmet_need(version)?;
        let name = match self.members().address(node) {
            Some(address) => format!("node {node} at {address}"),
            None => "a new node".to_owned(),
        };
        Some(crate::membership::exits::TOO_OLD.fill(&[&name, &release, &feature, &release]))
    }

    /// Fails if a peer at `version` is too old for this release or for this node's data.
    pub(super) fn check_version(&self, node: NodeId, version: u32) -> io::Result<()> {
        if version < VERSION_MIN {
            return Err(broken(UNSUPPORTED_PEER));
        }
        self.too_old(node, version).map_or(Ok(()), |why| Err(broken(why)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_share_a_protocol_are_told_apart() {
        let status = |release: &str, offer: &str| Status {
            program: release.to_owned(),
            settings: [(offer.to_owned(), 0)].into(),
            ..Status::default()
        };
        assert!(is_previous_release(Program::Server, &status("0.5.0", "acl-corruption")));
        assert!(!is_previous_release(Program::Server, &status("0.4.0", "acl-corruption")));
        assert!(!is_previous_release(Program::Server, &status("0.5.0", "library-position")));
        assert!(is_previous_release(Program::Library, &status("", "typed-maps")));
        assert!(!is_previous_release(Program::Library, &Status::default()));
        assert!(UNSUPPORTED_PEER.contains(&Release::PREVIOUS.to_string()));
    }
}
