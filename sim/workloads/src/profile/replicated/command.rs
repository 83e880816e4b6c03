//! The command and the query that every node registers.

use super::client::{isolate_own_node, text};
use crate::check::replicated::{Lifetime, MapEdit, last_edit_of};
use aidb::env::Env;
use aidb::replicated::{Cluster, Data, LeaseId};
use aidb::{Error, Result};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The command, which takes a [`Script`] and replies with a [`ScriptReport`].
pub(super) const RUN: &str = "run";
/// The query, which takes a key and replies with its value, or with nothing.
pub(super) const GET: &str = "get";
/// How long a stalled command takes, which is enough for leadership to leave its node and return.
pub(super) const STALL: Duration = Duration::from_secs(9);

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Script {
    pub(super) read: String,
    pub(super) edits: Vec<MapEdit>,
    pub(super) fails: bool,
}

/// What a command saw. It cannot judge that itself, because its node may have lost leadership.
#[derive(Serialize, Deserialize)]
pub(super) struct ScriptReport {
    /// Comes from an earlier call if `call_once` has replayed the reply.
    pub(super) script: Script,
    pub(super) seen: Option<String>,
    /// Whether gets and scans agreed with each other and with the command's own edits.
    pub(super) is_consistent: bool,
}

impl Script {
    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a script is serializable")
    }
}

pub(super) fn register(cluster: Cluster, stall: Arc<AtomicBool>) -> Cluster {
    let command = move |data: &mut Data<'_>, argument: &[u8]| {
        let report = run(data, serde_json::from_slice(argument).expect("clients send valid scripts"))?;
        if stall.swap(false, Ordering::Relaxed) {
            // A transfer would wait for the command, so only an election can take leadership away.
            isolate_own_node(STALL.as_secs() / 2);
            Env::default().sleep(STALL);
        }
        Ok(serde_json::to_vec(&report).expect("a report is serializable"))
    };
    cluster.command(RUN, command).query(GET, |view, key| Ok(view.get(key)?.map(Vec::from).unwrap_or_default()))
}

fn run(data: &mut Data<'_>, script: Script) -> Result<ScriptReport> {
    let key = script.read.as_str();
    let (seen, scanned) = get_and_scan(data, key)?;
    let mut is_consistent = seen == scanned;

    for edit in &script.edits {
        match edit {
            MapEdit::Put { key, value, lifetime: Lifetime::Lasting } => data.put(key, value)?,
            MapEdit::Put { key, value, lifetime: Lifetime::TtlMs(ms) } => {
                data.put_with_ttl(key, value, Duration::from_millis(*ms))?
            }
            MapEdit::Put { key, value, lifetime: Lifetime::Lease(lease) } => {
                data.put_with_lease(key, value, LeaseId(*lease))?
            }
            MapEdit::Delete(key) => data.delete(key)?,
            MapEdit::DeleteRange(from, Some(to)) => data.delete_range::<&str>(from.as_str()..to.as_str())?,
            MapEdit::DeleteRange(from, None) => data.delete_range::<&str>(from.as_str()..)?,
        }
    }

    let expected = match last_edit_of(&script.edits, key) {
        Some(MapEdit::Put { value, .. }) => Some(value.clone()),
        Some(_) => None,
        None => seen.clone(),
    };
    is_consistent &= get_and_scan(data, key)? == (expected.clone(), expected);
    if script.fails {
        return Err(Error::conflict("the command gives up"));
    }
    Ok(ScriptReport { script, seen, is_consistent })
}

fn get_and_scan(data: &Data<'_>, key: &str) -> Result<(Option<String>, Option<String>)> {
    let scanned = data.prefix(key).next().transpose()?.filter(|entry| entry.key == key.as_bytes());
    Ok((data.get(key)?.map(|value| text(&value)), scanned.map(|entry| text(&entry.value))))
}
