//! Cluster-wide settings and function libraries, which are stored in the meta group and can be changed from any node.
//!
//! Libraries are updated by compare-and-set on the revision, so the meta group leader never runs Lua and two libraries
//! can never define the same function name. A single-group cluster stores its libraries in that group.

use std::sync::Arc;

use crate::clustering::node::Cluster;
use crate::config::parameters::Parameter;
use crate::config::{Config, setting};
use crate::error::ReplyError;
use crate::resume::format::NodeNotice;
use aidb_consensus::cluster::format::{Write, begin_entry, put_write, writes};
use aidb_consensus::cluster::frames::format::{FrameKind, encode_ask};
use aidb_consensus::cluster::frames::request::format::{RequestKind, decode_together, encode_together};
use aidb_consensus::cluster::metadata::{ClusterMetadata, LeaseEvent};
use aidb_consensus::membership::bus::request::REQUEST_BYTES_MAX;
use aidb_consensus::membership::changes::{CONFLICT, Changed, Unchanged};
use aidb_consensus::runtime::tasks::Instant;
use aidb_engine::base::coding::{Decoder, put_u64};
use aidb_engine::base::key::ValueKind;
use aidb_engine::lsm::WriteBatch;
use aidb_env::hooks;
use aidb_redis::command::db::format::function_keys;
use aidb_redis::command::store::Store;

/// Settings whose authoritative value is in the cluster metadata, where `CONFIG SET` updates it.
pub(crate) const SETTINGS: [&Parameter; 2] =
    [setting::CLUSTER_COPIES.parameter, setting::CLUSTER_REPLACE_AFTER.parameter];
/// This cluster-wide setting is absent from the metadata until it is first set.
pub(crate) const LEADER_ZONE: &Parameter = setting::CLUSTER_LEADER_ZONE.parameter;
/// This setting is also cluster-wide if there is only one slot group, because applications expect it to survive a
/// failover.
const EVENTS: &Parameter = setting::NOTIFY_KEYSPACE_EVENTS.parameter;
/// Maximum number of compare-and-set attempts.
const ATTEMPTS: usize = 16;

impl Cluster {
    /// Lists the settings that `CONFIG SET` changes for all nodes.
    fn cluster_wide_settings(&self) -> impl Iterator<Item = &'static Parameter> {
        SETTINGS.into_iter().chain([LEADER_ZONE]).chain(self.has_one_group().then_some(EVENTS))
    }

    /// Sets or removes a cluster-wide setting, and blocks until the change commits.
    ///
    /// # Errors
    /// The error explains why the setting was not changed.
    pub(crate) fn share_setting(self: &Arc<Self>, name: &str, value: Option<&str>) -> Result<(), ReplyError> {
        let request = value.map_or(name.to_owned(), |value| format!("{name} {value}"));
        self.ask_meta_leader(RequestKind::Setting, request.as_bytes(), &mut false)
    }

    /// Returns the cluster-wide settings among `changed`, with their values from `next`.
    pub(crate) fn common_among(&self, changed: &[(&str, &str)], next: &Config) -> Vec<(&'static str, String)> {
        let is_changed = |common: &&Parameter| changed.iter().any(|(name, _)| name.eq_ignore_ascii_case(common.name));
        self.cluster_wide_settings().filter(is_changed).map(|common| (common.name, next.get(common))).collect()
    }

    /// Atomically updates cluster-wide settings, and blocks until the change commits.
    ///
    /// # Errors
    /// Same as [`share_setting`](Self::share_setting).
    pub(crate) fn share_settings(self: &Arc<Self>, settings: &[(&str, String)]) -> Result<(), ReplyError> {
        combine_requests(None, settings)
            .map_or(Ok(()), |(kind, request)| self.ask_meta_leader(kind, &request, &mut false))
    }

    /// Updates the metadata by compare-and-set, atomically with `settings`, and blocks until the change commits.
    /// `request` builds the change from this node's copy, or returns `None` if there is nothing to change. It is called
    /// again after a conflict.
    ///
    /// # Errors
    /// Returns an error reply if `request` fails or the cluster cannot commit the change.
    pub(super) fn compare_and_set(
        self: &Arc<Self>,
        kind: RequestKind,
        settings: &[(&str, String)],
        mut request: impl FnMut(&ClusterMetadata) -> Result<Option<Vec<u8>>, ReplyError>,
    ) -> Result<(), ReplyError> {
        let refusal = |why: &str| ReplyError::because(why);
        let mut is_in_doubt = false;
        let mut attempt = |is_in_doubt: &mut bool| {
            // Send an empty request to bring this node's copy up to date.
            self.ask_meta_leader(kind, &[], is_in_doubt)?;
            let metadata =
                self.known_metadata().ok_or_else(|| refusal("this node has no copy of the metadata yet: try again"))?;
            let Some((kind, request)) = combine_requests(request(&metadata)?.map(|request| (kind, request)), settings)
            else {
                return Ok(true);
            };
            if request.len() >= REQUEST_BYTES_MAX - 1 {
                return Err(refusal(&format!(
                    "cluster metadata changes are limited to {} MiB",
                    REQUEST_BYTES_MAX >> 20
                )));
            }

            match self.ask_meta_leader(kind, &request, is_in_doubt) {
                Err(why) if why == refusal(CONFLICT) => Ok(false),
                done => done.map(|()| true),
            }
        };
        let result = (0..ATTEMPTS).map(|_| attempt(&mut is_in_doubt)).find(|done| *done != Ok(false));
        let result = result.unwrap_or_else(|| Err(refusal("too many concurrent metadata changes: try again")));

        // The change may have conflicted with its own earlier attempt, so it may have taken effect.
        result.map(drop).map_err(|why| if is_in_doubt { ReplyError::UnknownOutcome } else { why })
    }

    /// Changes the cluster's function libraries. `change` computes the writes from this node's current libraries.
    ///
    /// # Errors
    /// Same as [`compare_and_set`](Self::compare_and_set).
    pub(crate) fn share_libraries(
        self: &Arc<Self>,
        change: &dyn Fn() -> Result<WriteBatch, ReplyError>,
    ) -> Result<(), ReplyError> {
        self.compare_and_set(RequestKind::Libraries, &[], |metadata| {
            let batch = change()?;
            let mut request = Vec::new();
            put_u64(&mut request, metadata.libraries);
            request.extend(begin_entry());
            for write in batch.iter() {
                let is_put = write.kind == ValueKind::Put;
                put_write(
                    &mut request,
                    if is_put { Write::Put(write.key, write.value) } else { Write::Delete(write.key) },
                );
            }
            Ok((!batch.is_empty()).then_some(request))
        })
    }

    /// Asks the leader of group 0 up to where it has applied a master's library changes, unless that is this node.
    pub(crate) fn ask_for_library_position(&self) {
        if let Some(leader) = self.leader(0).filter(|leader| *leader != self.number) {
            let (kind, data) = NodeNotice::WhereAreLibraries.encode();
            self.links.ask(leader, FrameKind::Ask, encode_ask(0, kind, &data));
        }
    }

    /// Commits a change to the settings, libraries or users, and returns the resulting revision. Fails unless this node
    /// leads the meta group.
    pub(crate) async fn change_shared(
        &self,
        kind: RequestKind,
        data: &[u8],
        requested_at: Instant,
    ) -> Result<u64, Unchanged> {
        let parts = if kind == RequestKind::Together { decode_together(data) } else { Some(vec![(kind, data)]) };
        let parts = parts.ok_or_else(Unchanged::not_understood)?;
        let changed = self.change_metadata(Some(requested_at), |metadata, writes| {
            for (kind, data) in parts {
                apply_change(metadata, writes, kind, data)?;
            }
            Ok(())
        });
        // Wait even if nothing changed, since this may be a retry of a change that is not acknowledged yet.
        let Changed { metadata, lead, .. } = changed.await?;
        self.wait_for_stale_leases(&metadata, lead).await;
        hooks::observe(&LeaseEvent::Acknowledged(metadata.cluster, metadata.revision));
        Ok(metadata.revision)
    }

    /// Applies the settings, users and libraries from the new metadata in `data`.
    pub(crate) fn apply_shared(
        &self,
        before: Option<&ClusterMetadata>,
        metadata: &ClusterMetadata,
        data: &dyn Store,
    ) -> aidb_engine::Result<()> {
        if let Some(events) = self.events() {
            events.settings_changed(&metadata.settings);
        }
        if let Some(users) = &metadata.users {
            self.apply_users(users);
        }
        self.apply_settings(metadata, before.is_none());
        self.common.set_cluster_version(metadata.version.min(self.links.own_version()));
        if !self.has_one_group() && before.is_none_or(|before| before.libraries != metadata.libraries) {
            self.parts.scripts.read(data)?;
        }
        Ok(())
    }

    /// Applies the shared settings in `metadata`. `is_first` is true for the first metadata since startup.
    fn apply_settings(&self, metadata: &ClusterMetadata, is_first: bool) {
        let config = self.parts.settings.get();
        for common in self.cluster_wide_settings() {
            let name = common.name;
            let stored = metadata.settings.get(name).map(String::as_str);
            let Some(value) = stored.or((name == LEADER_ZONE.name).then_some("")) else { continue };
            if config.get(common) == *value {
                continue;
            }
            if is_first && config.has(common) {
                tracing::warn!(
                    setting = %name,
                    %value,
                    "the cluster-wide value overrides this node's setting: see CONFIG SET"
                );
            }
            // Ignore the result: a newer release may have stored a value that this one does not support.
            let _ = self.parts.settings.try_update(|config| config.changed(&[(name, value)]));
        }
    }
}

/// Combines `first` and `settings` into one atomic request. Returns `None` if both are empty.
fn combine_requests(
    first: Option<(RequestKind, Vec<u8>)>,
    settings: &[(&str, String)],
) -> Option<(RequestKind, Vec<u8>)> {
    let settings = settings.iter().map(|(name, value)| (RequestKind::Setting, format!("{name} {value}").into_bytes()));
    let mut requests: Vec<_> = first.into_iter().chain(settings).collect();
    if requests.len() > 1 { Some((RequestKind::Together, encode_together(&requests))) } else { requests.pop() }
}

/// Applies a request that changes settings, libraries or users.
fn apply_change(
    metadata: &mut ClusterMetadata,
    writes: &mut WriteBatch,
    kind: RequestKind,
    data: &[u8],
) -> Result<(), Unchanged> {
    match kind {
        RequestKind::Setting => set(metadata, data),
        RequestKind::Libraries => store(metadata, writes, data),
        RequestKind::Users => super::users::store(metadata, data),
        _ => Err(Unchanged::not_understood()),
    }
}

/// Applies a setting change.
fn set(metadata: &mut ClusterMetadata, request: &[u8]) -> Result<(), Unchanged> {
    let text = std::str::from_utf8(request).map_err(|_| Unchanged::not_understood())?;
    let (name, value) = text.split_once(' ').map_or((text, None), |(name, value)| (name, Some(value)));
    metadata.set(name, value);
    Ok(())
}

/// Applies a library change. An empty request is a no-op.
fn store(metadata: &mut ClusterMetadata, batch: &mut WriteBatch, request: &[u8]) -> Result<(), Unchanged> {
    let mut from = Decoder::new(request);
    let Some(base) = from.u64() else { return Ok(()) };
    if base != metadata.libraries {
        return Err(Unchanged::Refused(CONFLICT.to_owned()));
    }

    let (low, high) = function_keys();
    let is_library = |key: &[u8]| (&low[..]..&high[..]).contains(&key);
    for write in writes(from.rest()) {
        match write {
            Some(Write::Put(key, value)) if is_library(key) => batch.put(key, value),
            Some(Write::Delete(key)) if is_library(key) => batch.delete(key),
            _ => return Err(Unchanged::not_understood()),
        }
    }
    metadata.note_libraries();
    Ok(())
}
