//! Restarts a single server with the other engine, and then without its password.
//!
//! This audit follows the one that [sets a password](super::passwords).
//!
//! **Invariant:** the server refuses both starts, and starts again once the settings are back. **Tripped by**
//! `server_trusts_its_settings`.

use crate::profile::node::case::Stop;
use crate::profile::node::client::Client;
use crate::profile::node::shared::now_ns;
use crate::profile::node::supervisor::setting;

const NODE: u8 = 1;

impl Client {
    pub(super) fn audit_forgotten_settings(&mut self, password: &str) {
        let is_in_memory = setting(&self.shared, NODE, "engine") == "memory";
        self.retry_until_ok(|client| {
            let mut probe = client.log_in(NODE, password)?;
            probe.expect("config set maxmemory 0 maxdisk 0", "OK")?;
            probe.expect("set audit:latest 1", "OK")?;
            if is_in_memory { probe.expect("save", "OK") } else { Ok(()) }
        });

        self.expect_refusal(&[("engine", if is_in_memory { "aidb" } else { "memory" })]);
        self.expect_refusal(&[("requirepass", ""), ("aclfile", "")]);
        self.retry_until_ok(|client| client.log_in(NODE, password));
    }

    /// Restarts the server with `changes`, waits for it to exit with an error, and takes the changes back.
    fn expect_refusal(&mut self, changes: &[(&str, &str)]) {
        let intended = self.shared.node(NODE, |state| {
            let intended = state.changed_settings.clone();
            state.changed_settings.extend(changes.iter().map(|(name, value)| ((*name).into(), (*value).into())));
            state.last_error = None;
            state.is_misconfigured = true;
            intended
        });
        self.stop(NODE, Stop::Kill, now_ns());

        self.retry_until_ok_as(|client| {
            let refusal = client.shared.node(NODE, |state| state.last_error.clone());
            refusal
                .ok_or_else(|| ("wrong-report", format!("a server runs against its directory's record; {changes:?}")))
        });
        self.shared.node(NODE, |state| {
            state.changed_settings = intended;
            state.is_misconfigured = false;
        });
    }
}
