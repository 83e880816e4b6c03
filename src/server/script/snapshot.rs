//! [`ScriptSnapshot`]: the scripts, functions and replica state that a transaction has started with.
//!
//! `SCRIPT FLUSH`, cache eviction and `FUNCTION` commands take no key locks, so they can happen while a transaction
//! runs. Its scripts therefore resolve their code here, where only the transaction's own commands change it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Scripts;
use super::body::Body;
use super::library_set::{Edit, Libraries};
use aidb_env::Mutex;
use aidb_env::planted;
use aidb_redis::command::db::Ctx;

const DIGEST_BYTES: usize = 40;

/// What the scripts of one transaction see of the server.
#[derive(Debug)]
pub(crate) struct ScriptSnapshot {
    /// The script, if there is one, for each digest that the transaction names. Digests are in lower case.
    bodies: Mutex<BTreeMap<Vec<u8>, Option<Arc<Body>>>>,
    libraries: Mutex<Arc<Libraries>>,
    /// The error for commands that need data, if this replica must not serve it.
    pub(super) stale_refusal: Option<&'static [u8]>,
}

impl ScriptSnapshot {
    /// Takes a snapshot for the scripts and functions with these `names`.
    pub(crate) fn take<'n>(
        scripts: &Scripts,
        names: impl Iterator<Item = &'n [u8]>,
        stale_refusal: Option<&'static [u8]>,
    ) -> ScriptSnapshot {
        let libraries = Mutex::new(scripts.libraries());
        let mut cache = scripts.bodies.lock();
        let digests = names.filter(|name| name.len() == DIGEST_BYTES);
        let bodies = digests.map(|digest| (digest.to_ascii_lowercase(), cache.get(digest))).collect();
        ScriptSnapshot { bodies: Mutex::new(bodies), libraries, stale_refusal }
    }

    /// Returns the snapshot of the transaction that a command belongs to, if any.
    pub(super) fn of(ctx: &Ctx<'_>) -> Option<Arc<ScriptSnapshot>> {
        planted!("server_scripts_change_in_exec" => return None);
        ctx.pinned()?.downcast().ok()
    }

    pub(super) fn body(&self, digest: &[u8]) -> Option<Arc<Body>> {
        self.bodies.lock().get(&digest.to_ascii_lowercase())?.clone()
    }

    pub(super) fn libraries(&self) -> Arc<Libraries> {
        self.libraries.lock().clone()
    }

    /// Records that the transaction has cached a script.
    pub(crate) fn add(&self, body: &Arc<Body>) {
        if let Some(named) = self.bodies.lock().get_mut(body.digest.as_bytes()) {
            *named = Some(body.clone());
        }
    }

    /// Records that the transaction has emptied the script cache.
    pub(crate) fn flush(&self) {
        for named in self.bodies.lock().values_mut() {
            *named = None;
        }
    }

    /// Records that the transaction has applied `edit` to the server's libraries.
    pub(crate) fn edit(&self, scripts: &Scripts, edit: &Edit<'_>) {
        let mut own = self.libraries();
        match own.draft(false, edit) {
            Ok(change) => Arc::make_mut(&mut own).apply(&change),
            // The edit builds on another client's change, which the transaction has thus seen.
            Err(_) => own = scripts.libraries(),
        }
        *self.libraries.lock() = own;
    }
}
