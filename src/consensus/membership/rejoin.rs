//! Treats a corrupt Raft log or node state file as a lost disk, because the node no longer knows its votes and
//! acknowledgements.
//!
//! The node rejoins under a new ID, as if its directory were empty, and its old files stay [quarantined](SetAside)
//! until it has all its replicas. A removed node does the same if its settings allow it.
//!
//! **Invariant:** no file is moved until a majority has admitted the new node. If most directories are corrupt, they
//! are all left untouched and no empty cluster replaces them. **Checked by**
//! `a_lost_directory_stays_without_a_majority`.
//!
//! Corruption counts only if it is seen again after a delay, so a node whose log fails at runtime first reopens it.
//!
//! The `LOST` file records the error for the next startup. It begins with `for good` if reopening would not detect the
//! corruption.

use std::sync::Arc;

use super::address::ListedNode;
use super::bus::peer_ids;
use super::join::{Applicant, unless_stopped};
use super::node_dir::{CHECKED, NodeDir, NodeFile, checked_text};
use super::node_list::Admission;
use super::recovery::RECOVERED;
use super::{Failure, Membership, NodeSettings};
use crate::cluster::node::LOG_DIR;
use crate::failure;
use crate::runtime::tasks::{Latch, run_blocking};
use aidb_engine::base::{Error, logging};
use aidb_engine::lsm::second_look::open_patiently;
use aidb_engine::lsm::set_aside::SetAside;
use aidb_env::hooks;

const PERMANENT_PREFIX: &str = "for good: ";

/// Returns whether `error` reports corruption in the Raft log in `dir`.
pub(super) fn is_log_corruption(dir: &NodeDir, error: &Error) -> bool {
    let absolute = |path| dir.env().disk().absolute(path);
    let log = dir.0.join(LOG_DIR);
    error.damaged_file().is_some_and(|file| absolute(file).starts_with(absolute(&log)))
}

/// Returns the reason, if any, why the node must abandon this directory and rejoin.
pub(super) fn finding(dir: &NodeDir, stopping: &Latch) -> Option<String> {
    if dir.has(NodeFile::Lost) {
        let text = dir.read(NodeFile::Lost, |text| Some(text.to_owned()));
        return text.unwrap_or_else(|why| Some(format!("{PERMANENT_PREFIX}{why}")));
    }
    if !dir.has(NodeFile::Engine) || dir.has(NodeFile::Replaced) {
        return None;
    }

    let log = dir.0.join(LOG_DIR);
    let lacks_log = dir.env().disk().list(&log).map_or_else(
        |error| error.kind() == std::io::ErrorKind::NotFound,
        |files| !files.iter().any(|file| file.name.to_string_lossy().ends_with(".log")),
    );
    if lacks_log && dir.has(NodeFile::Incarnations) {
        return Some(format!("the log in {} is missing", log.display()));
    }

    CHECKED
        .into_iter()
        .find(|file| is_damaged(dir, *file, stopping))
        .map(|file| format!("{} is damaged", dir.path(file).display()))
}

fn is_damaged(dir: &NodeDir, file: NodeFile, stopping: &Latch) -> bool {
    let is_valid = |text: &str| match file {
        NodeFile::Member | NodeFile::Addresses => Admission::parse(text).is_some(),
        _ => peer_ids::parse(text).is_some_and(|lines| !lines.is_empty()),
    };
    let path = dir.path(file);
    let check = || match dir.read_bytes(file) {
        Ok(Some(bytes)) if !checked_text(&bytes).is_some_and(is_valid) => {
            Err(Error::corruption(&path, 0, "checksum mismatch or invalid content"))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(Error::read(&path, error)),
    };
    open_patiently(dir.env(), || stopping.is_set(), check).is_err_and(|error| error.damaged_file().is_some())
}

/// Collects peer addresses from the settings and from any state files that are still readable.
fn contacts(dir: &NodeDir, settings: &dyn NodeSettings) -> Result<Vec<ListedNode>, Failure> {
    let mut contacts = settings.contacts()?;
    for file in [NodeFile::Addresses, NodeFile::Member] {
        let Ok(Some(Admission { own, nodes, .. })) = dir.read(file, Admission::parse) else { continue };
        let others = nodes.iter().filter(|(node, ..)| *node != own);
        contacts.extend(others.filter_map(|(_, address, _)| settings.program().address(address).ok()));
    }
    Ok(contacts)
}

/// Joins the cluster as a new node and quarantines the old node's files. Blocks.
pub(super) fn replace(
    dir: &NodeDir,
    quarantine: &SetAside,
    finding: &str,
    settings: &Arc<dyn NodeSettings>,
    applicant: &Applicant<'_>,
    stopping: &Latch,
) -> Result<Admission, Failure> {
    let why = finding.trim_start_matches(PERMANENT_PREFIX);
    let lock = dir.env().disk().lock_dir(&dir.0).map_err(|error| failure!("cannot lock {dir}: {error}"))?;
    if settings.first_nodes()?.len() == 1 && contacts(dir, &**settings)?.len() == 1 {
        return Err(failure!(
            "{why}, and the cluster has no other node to repair it from: put it back, or restore a backup"
        ));
    }

    logging::error!(reason = %why, "rejoining the cluster as a new node to repair the data directory");
    let apply = async {
        let contacts = contacts(dir, &**settings)?;
        let contact = applicant.find_cluster(&contacts).await.or(contacts.first()).ok_or("no other node is known")?;
        applicant.apply(Some(contact.clone())).await?.ok_or_else(|| "no cluster was found".into())
    };
    let admission = unless_stopped(stopping, apply).map_err(|refusal| {
        if why == finding {
            // Errors are ignored because the file may not exist.
            let _ = dir.remove(NodeFile::Lost);
        }
        let rescue = settings.program().names().rescue;
        failure!(
            "{why}, and this node cannot rejoin: {refusal}. Restart it while a majority of healthy nodes is \
             running. If there is no such majority, restore a backup; {rescue} can rescue the data on a healthy \
             node"
        )
    })?;

    dir.write(NodeFile::Lost, format!("{PERMANENT_PREFIX}{why}"))?;
    drop(lock);
    quarantine.move_all(|name| {
        [NodeFile::Lost.name(), NodeFile::Repairs.name(), RECOVERED].iter().all(|kept| name != *kept)
    })?;
    admission.write(dir)?;
    dir.remove(NodeFile::Lost)?;
    hooks::reached("server.lost_directory_replaced");
    Ok(admission)
}

impl Membership {
    /// Rejoins as a new node if this one was removed before it started and the settings allow it.
    pub(super) fn check_rejoin(&self) {
        let was_removed = self.links.dismissal().is_some_and(|dismissal| !dismissal.is_orderly);
        if !was_removed || !self.service().is_some_and(|service| service.settings().rejoins()) {
            return;
        }

        let mut is_replaced = self.is_replaced.lock();
        if !*is_replaced {
            let finding = "the cluster will not readmit this node with its current directory";
            *is_replaced = run_blocking(|| self.dir.write(NodeFile::Lost, finding)).is_ok();
        }
        if *is_replaced {
            self.stopping.set();
        }
    }

    /// Reopens the node if log corruption stopped it. If the corruption persists, it rejoins as a new node.
    pub(super) fn check_log(&self) {
        let Some(error) = self.node.failure().filter(|error| is_log_corruption(&self.dir, error)) else { return };
        let mut is_replaced = self.is_replaced.lock();
        if !*is_replaced && self.links.cluster() != 0 && self.links.members().len() > 1 {
            // A lost log tail is reported against the directory. Record it, because reopening would mistake it for a
            // crash.
            if error.damaged_file().is_some_and(|file| file.ends_with(LOG_DIR)) {
                let written = run_blocking(|| self.dir.write(NodeFile::Lost, format!("{PERMANENT_PREFIX}{error}")));
                *is_replaced = written.is_ok();
            } else {
                logging::error!(%error, "reopening the node to reread its Raft log");
                *is_replaced = true;
            }
        }

        if *is_replaced {
            self.stopping.set();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn marker_text_is_frozen() {
        assert_eq!(PERMANENT_PREFIX, "for good: ");
    }
}
