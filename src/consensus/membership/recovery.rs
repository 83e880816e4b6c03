//! Recovery from permanent quorum loss: one survivor re-creates the cluster in place, and the other nodes start empty.
//!
//! ```text
//! NODE              is read as a stopped node, together with the directories of further survivors
//! NODE.recovering   gets the latest copy of each group, and the former metadata. The file RECOVERED comes last
//! NODE -> NODE.former, NODE.recovering -> NODE
//! ```
//!
//! The new cluster starts like one with seed data (see [`Bootstrap`]), and its initial metadata inherits the settings
//! and users. It gets a new cluster ID, and its `former-clusters` setting locks out nodes from earlier clusters, which
//! stop when they contact it (see `split_brain`).
//!
//! **Invariants:**
//! - Nothing is deleted. After a crash, either the node has its old data or the next startup completes the renames.
//! - Recovery is refused while the survivor and the responsive nodes form a majority, or if some group has no replica.
//! - Leaving the setting enabled does not repeat the recovery. `RECOVERED` lists the previous cluster IDs and is kept
//!   until the node starts without the setting.
//!
//! **Checked by** `one_survivor_bootstraps_a_new_cluster`, `recoveries_at_several_nodes_say_how_to_undo_them` and
//! `a_cluster_recovers_from_a_repaired_survivor_with_the_right_count`.

use crate::membership::knobs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::join::{Applicant, unless_stopped};
use super::node_dir::{NodeDir, NodeFile};
use super::node_list::NodeList;
use super::repair::try_restore_quarantined;
use super::settings::SettingNames;
use super::{Failure, Program};
use crate::cluster::format::{APPLIED, Applied, CUT};
use crate::cluster::metadata::format::{self, FIRST, FIRST_FORMER};
use crate::cluster::metadata::{ClusterMetadata, stored};
use crate::cluster::unquarantine::Losses;
use crate::cluster::{Bootstrap, Stopped, find_node};
use crate::failure;
use crate::raft::NodeConfig;
use crate::runtime::tasks::Latch;
use aidb_engine::base::file_check::exists;
use aidb_engine::base::logging;
use aidb_engine::lsm::set_aside::SetAside;
use aidb_engine::lsm::{Options, WriteBatch};
use aidb_engine::store::Store;
use aidb_engine::store::key_layout::{RECEIPT_KEYS, slots_of};
use aidb_env::disk::is_absent;
use aidb_env::planted;
use aidb_env::{Env, hooks, read_file, write_file_atomic};

pub(super) const RECOVERED: &str = "RECOVERED";
/// The setting that lists the IDs of clusters replaced by recoveries, in hexadecimal, oldest first.
const FORMER_CLUSTERS: &str = "former-clusters";
/// No store key begins with this byte.
const KEYS_END: &[u8] = b"\xff";

/// An operator's request to recover from quorum loss.
pub struct Recovery<'r> {
    /// This node's directory, and those of other stopped survivors.
    pub dir: &'r NodeDir,
    pub others: Vec<PathBuf>,
    pub options: Options,
    /// The new cluster's initial nodes.
    pub members: NodeList,
    pub log_bytes: u64,
    /// Used to check whether the old cluster's nodes are running.
    pub applicant: &'r Applicant<'r>,
}

/// A group's most up-to-date store and its last log index.
type LatestCopy = (Arc<dyn Store>, u64);

/// Adapts a group's recovered data, given its last index and whether a repair has dropped entries from it.
/// May return the index at which the new log has to start.
pub type Reseed<'a> = &'a dyn Fn(&dyn Store, u64, bool) -> aidb_engine::Result<Option<u64>>;

fn sibling_dir(dir: &NodeDir, suffix: &str) -> NodeDir {
    let mut name = dir.0.as_os_str().to_owned();
    name.push(suffix);
    NodeDir::in_env(dir.env().clone(), name)
}

fn is_recovered(dir: &NodeDir) -> aidb_engine::Result<bool> {
    exists(dir.env(), &dir.0.join(RECOVERED))
}

fn rename(from: &NodeDir, to: &NodeDir) -> Result<(), Failure> {
    let env = to.env();
    let parent = to.0.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let renamed = env.disk().rename(&from.0, &to.0).and_then(|()| env.disk().sync_dir(parent));
    renamed.map_err(|error| failure!("cannot rename {from} to {to}: {error}"))
}

fn parse_cluster_ids(text: &str) -> Vec<u64> {
    text.split_whitespace().filter_map(|word| u64::from_str_radix(word, 16).ok()).collect()
}

/// Completes a recovery that was interrupted by a crash. Call it first at every startup. `is_requested` is whether the
/// recovery setting is enabled.
///
/// # Errors
/// The disk fails.
pub fn tidy_up(dir: &NodeDir, is_requested: bool) -> Result<(), Failure> {
    if !dir.has_cluster() {
        let new = sibling_dir(dir, ".recovering");
        return if is_recovered(&new)? { rename(&new, dir) } else { Ok(()) };
    }
    // Until the new cluster has formed, this file is the only record of its predecessors.
    if !is_requested && is_recovered(dir)? && dir.has(NodeFile::Addresses) {
        let path = dir.0.join(RECOVERED);
        dir.env().disk().remove(&path).map_err(|error| failure!("cannot remove {}: {error}", path.display()))?;
    }
    Ok(())
}

/// Returns an error that explains what to do when several nodes have each recovered into a separate cluster.
pub(super) fn several_have_recovered(dir: &NodeDir, names: &SettingNames) -> Failure {
    failure!(
        "several nodes have recovered, and their data may differ. Stop all nodes. On each recovered node, \
         replace {dir} with the newest {}, which holds its previous data. Then start them without {}. If \
         they do not form a majority, recover on one node only, with {} for the others",
        sibling_dir(dir, ".former"),
        names.recover,
        names.recover_with
    )
}

/// Lists the predecessor cluster IDs that a recovery recorded in `dir`.
pub(super) fn former_clusters(dir: &NodeDir) -> aidb_engine::Result<Vec<u64>> {
    let path = dir.0.join(RECOVERED);
    match read_file(dir.env().disk(), &path) {
        Ok(bytes) => Ok(parse_cluster_ids(&String::from_utf8_lossy(&bytes))),
        Err(error) if is_absent(&error) => Ok(Vec::new()),
        Err(error) => Err(aidb_engine::Error::io("read", &path, error)),
    }
}

/// Lists the clusters that the one in `metadata` has replaced, oldest first.
pub fn predecessors(metadata: &ClusterMetadata) -> Vec<u64> {
    metadata.settings.get(FORMER_CLUSTERS).map(|text| parse_cluster_ids(text)).unwrap_or_default()
}

/// Returns the value of [`FORMER_CLUSTERS`] for the successor of a cluster.
fn lineage(former: &ClusterMetadata) -> String {
    let numbers = predecessors(former).into_iter().chain([former.cluster]);
    numbers.map(|number| format!("{number:016x}")).collect::<Vec<_>>().join(" ")
}

/// Copies the settings and users that a recovery saved in `store` into the new cluster's initial metadata.
pub(super) fn inherit(first: &mut ClusterMetadata, store: &dyn Store) -> Result<(), Failure> {
    let mut entries = Vec::new();
    let mut walk = store.walk(FIRST_FORMER, &[FIRST_FORMER, KEYS_END].concat(), false)?;
    while let Some(key) = walk.key() {
        entries.push((key[FIRST_FORMER.len()..].to_vec(), walk.value()?.to_vec()));
        walk.next()?;
    }

    if entries.is_empty() {
        return Ok(());
    }

    let former = format::decode(entries.iter().map(|(key, value)| (&key[..], &value[..])));
    let former = former.ok_or("this cluster was recovered by a newer version: upgrade this node")?;
    for (name, value) in &former.settings {
        first.set(name, Some(value));
    }

    first.set(FORMER_CLUSTERS, Some(&lineage(&former)));
    if let Some(users) = former.users {
        first.set_users(users.lines);
    }
    Ok(())
}

impl Recovery<'_> {
    /// Re-creates the cluster, unless this node has already recovered, and lets the application `reseed` each group.
    pub fn run(self, reseed: Reseed<'_>) -> Result<(), Failure> {
        let setting = self.applicant.settings.program().names().recover;
        if is_recovered(self.dir)? {
            logging::warn!(
                %setting,
                "the setting has no effect because this node has already recovered: start it once without the setting"
            );
            return Ok(());
        }
        self.recover(reseed).map_err(|why| why.about(setting))
    }

    fn recover(&self, reseed: Reseed<'_>) -> Result<(), Failure> {
        let env = Env::current();
        let dir = self.dir;
        if !dir.has(NodeFile::Engine) {
            return Err(failure!("{dir} contains no node data: use this setting only on the surviving node"));
        }

        if self.options.cold.is_some() {
            return Err(
                "two clusters cannot share a cold directory: use `replicated::rescue` and Cluster::bootstrap_from"
                    .into(),
            );
        }

        try_restore_quarantined(
            dir,
            &SetAside::of(env.clone(), &dir.0, &self.options),
            &self.options,
            Losses::Accepted,
        )?;
        let mut nodes = vec![Stopped::open(&env, &dir.0, self.options.clone())?];
        for other in &self.others {
            let found = find_node(&env, other).ok_or_else(|| failure!("{} contains no node data", other.display()))?;
            nodes.push(Stopped::open(&env, &found, self.options.clone())?);
        }

        let (meta, _) = Stopped::latest_store(&nodes, self.members.groups)?
            .ok_or_else(|| self.missing_data_error("the metadata"))?;
        let former = stored::read(&*meta)?.ok_or_else(|| self.missing_data_error("the metadata"))?;
        self.check_no_majority(&former, &*meta)?;
        let copies = self.latest_copies(&nodes)?;

        let is_lossy = nodes.iter().any(|node| node.is_lossy);
        let new = sibling_dir(dir, ".recovering");
        // Check again, because the other nodes may have come back during the copy.
        let filled = self
            .fill(&new, &copies, is_lossy, &*meta, &former, reseed)
            .and_then(|()| self.check_no_majority(&former, &*meta));
        if filled.is_err() {
            // Ignore the result: the first error is the one to report.
            let _ = new.clear(&[]);
        }
        filled?;
        write_file_atomic(env.disk(), &new.0.join(RECOVERED), lineage(&former).as_bytes())?;

        let last_entries: Vec<String> = copies.iter().map(|(_, last)| last.to_string()).collect();
        drop((copies, meta));
        for node in nodes {
            node.close()?;
        }

        let suffixes = (1..).map(|number| if number == 1 { ".former".to_owned() } else { format!(".former{number}") });
        let mut candidates = suffixes.map(|suffix| sibling_dir(dir, &suffix));
        let previous_dir =
            candidates.find(|candidate| env.disk().list(&candidate.0).is_err()).expect("some name is free");
        rename(dir, &previous_dir)?;
        rename(&new, dir)?;
        hooks::reached("server.recovered");
        logging::warn!(
            last_entries = %last_entries.join(" "),
            previous_data = %previous_dir,
            "recovering the cluster from this node. Writes after each group's last entry are lost, even if \
             they were acknowledged, and unacknowledged writes may be present. Start all other nodes with empty \
             directories, and delete the previous data once the cluster is serving"
        );
        Ok(())
    }

    fn missing_data_error(&self, what: &str) -> Failure {
        let names = self.applicant.settings.program().names();
        failure!(
            "this node lacks {what}: add the directories of other stopped nodes with {}. If there are none, {} \
             can rescue the remaining data",
            names.recover_with,
            names.rescue
        )
    }

    fn latest_copies(&self, nodes: &[Stopped]) -> Result<Vec<LatestCopy>, Failure> {
        let groups = self.members.groups;
        let mut copies = Vec::new();
        let mut missing = Vec::new();
        for group in 0..groups {
            let slots = slots_of(group, groups);
            match Stopped::latest_store(nodes, group)? {
                Some(copy) => copies.push(copy),
                None => missing.push(format!("{}-{}", slots.start, slots.end - 1)),
            }
        }

        match (missing.is_empty(), groups) {
            (true, _) => Ok(copies),
            (false, 1) => Err(self.missing_data_error("a copy of the data")),
            (false, _) => Err(self.missing_data_error(&format!("the slots {}", missing.join(" ")))),
        }
    }

    /// Fails if the `former` cluster would still have a quorum with this node. `meta` is its meta group's store.
    fn check_no_majority(&self, former: &ClusterMetadata, meta: &dyn Store) -> Result<(), Failure> {
        let applied = meta.get(APPLIED)?.and_then(|stored| Applied::decode(&stored));
        let votes = |node| applied.as_ref().is_none_or(|of| of.members.voters().any(|voter| voter.node() == node));
        let program = self.applicant.settings.program();

        let mut running = Vec::new();
        let mut running_voters = 0;
        for (node, member) in former.present() {
            let address = program.address(&member.address)?;
            let ask = async { Ok(self.applicant.cluster_at(&address).await) };
            if unless_stopped(&Latch::default(), ask)? == Some(former.cluster) {
                running.push(member.address.as_str());
                running_voters += usize::from(votes(node));
            }
        }

        if running.is_empty() {
            return Ok(());
        }

        let running = running.join(" and ");
        let voters = former.present().filter(|(node, _)| votes(*node)).count();
        if running_voters > 0 && running_voters + 1 > voters / 2 {
            return Err(failure!(
                "with {running}, this node has a majority: start it without this setting. To recover anyway, stop \
                 the others first"
            ));
        }

        logging::warn!(
            nodes = %running,
            "the previous cluster is still running; its nodes will stop when they contact the new one"
        );
        Ok(())
    }

    /// Durably writes the new cluster's data to `new`.
    fn fill(
        &self,
        new: &NodeDir,
        copies: &[LatestCopy],
        is_lossy: bool,
        meta: &dyn Store,
        former: &ClusterMetadata,
        reseed: Reseed<'_>,
    ) -> Result<(), Failure> {
        let env = Env::current();
        new.clear(&[])?;
        if let Some(groups) = self.dir.read_bytes(NodeFile::Groups)? {
            new.write(NodeFile::Groups, groups)?;
        }

        let bootstrap = Bootstrap::begin(env.clone(), &new.0, self.options.clone(), copies.len() + 1)?;
        let is_log_position_key = |key: &[u8]| key == APPLIED || key == CUT;
        let is_server = self.applicant.settings.program() == Program::Server;
        // No client connection outlives its cluster.
        let is_obsolete = |key: &[u8]| is_log_position_key(key) || is_server && key.starts_with(RECEIPT_KEYS.0);
        let mut first_index = None;
        for (group, (store, last)) in copies.iter().enumerate() {
            let new_store = bootstrap.store(group);
            copy(&**store, &*new_store, is_obsolete).map_err(|error| self.with_remedy(error))?;
            first_index = first_index.max(reseed(&*new_store, *last, is_lossy)?);
        }

        // The meta group also holds the function libraries.
        let new_meta = bootstrap.store(copies.len());
        copy(meta, &*new_meta, |key| {
            is_log_position_key(key) || key.starts_with(format::KEYS.0) || key.starts_with(FIRST)
        })?;
        let mut batch = WriteBatch::new();
        for (key, value) in format::encode(former) {
            batch.put([FIRST_FORMER, &key].concat(), value);
        }

        planted!("recovery_forgets_metadata" => batch = WriteBatch::new());
        new_meta.write(&mut batch)?;
        drop(new_meta);

        let nodes = self.members.len() as u64;
        let member = NodeConfig { number: self.members.own, nodes, lanes: 1, log_bytes: self.log_bytes };
        Ok(bootstrap.finish_at(member, first_index)?)
    }

    /// Adds the lossless remedy to a corruption error from a replica.
    fn with_remedy(&self, error: aidb_engine::Error) -> Failure {
        if error.damaged_file().is_none() {
            return error.into();
        }
        let setting = self.applicant.settings.program().names().recover_with;
        failure!("{error}. First try {setting} with another node's directory, which can supply the corrupt ranges")
    }
}

/// Copies every key for which `is_excluded` returns false.
fn copy(from: &dyn Store, to: &dyn Store, is_excluded: impl Fn(&[u8]) -> bool) -> aidb_engine::Result<()> {
    let mut batch = WriteBatch::new();
    let mut walk = from.walk(b"", KEYS_END, false)?;
    while let Some(key) = walk.key() {
        if !is_excluded(key) {
            batch.put(key, walk.value()?);
        }
        if knobs::RECOVERY_BATCH_BYTES.is_reached(batch.bytes()) {
            to.write(&mut batch)?;
        }
        walk.next()?;
    }
    to.write(&mut batch).map(drop)
}
