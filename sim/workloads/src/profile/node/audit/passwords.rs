//! Changes `requirepass` after the users were saved or shared, and interrupts the start that applies it.
//!
//! This audit restarts every node and locks the other clients out, so it runs after all other checks.
//!
//! **Invariant:** every node comes to accept the new password and to reject the old one. **Tripped by**
//! `acl_saved_password_survives`.

use super::AuditResult;
use super::probe::AuditProbe;
use crate::profile::node::case::Stop;
use crate::profile::node::client::Client;
use crate::profile::node::shared::{now_ns, world};
use aidb_sim::base::chooser::Salted;
use aidb_sim::roll;
use aidb_sim::runtime::exemptions::count;
use std::time::Duration;

impl Client {
    /// Runs the audit in some of the runs that have no replicas, which would need `masterauth`.
    pub(in crate::profile::node) fn audit_password_change(&mut self) {
        let mut random = Salted::new(roll(world().seed(), "password", 0));
        let topology = self.shared.topology();
        let applies = self.can_audit() && !topology.has_replicas() && self.shared.workload().old_nodes.is_empty();
        if !(topology.is_cluster() || random.one_in(3)) || !count("a changed password replaces a saved one", applies) {
            return;
        }

        let members = self.shared.members();
        for node in &members {
            self.restart_with_password(*node, "first", Stop::Kill);
        }
        self.await_password(&members, "first", "second");

        // Two changes that are under way at once have no order, so each node must have seen the first one.
        let store_users = if topology.is_cluster() { "acl setuser rotation on" } else { "acl save" };
        for &node in &members {
            self.retry_until_ok(|client| client.log_in(node, "first")?.expect(store_users, "OK"));
        }

        let node = random.pick(&members);
        for _ in 0..2 {
            self.restart_with_password(node, "second", random.pick(&[Stop::Kill, Stop::PowerLoss]));
            self.env.sleep(Duration::from_millis(random.pick(&[20, 25, 30, 50, 100, 300, 2000])));
        }
        self.await_password(&members, "second", "first");
        if count("a start with a forgotten setting is refused", !topology.is_cluster()) {
            self.audit_forgotten_settings("second");
        }
    }

    fn restart_with_password(&mut self, node: u8, password: &str, how: Stop) {
        self.shared.node(node, |state| state.changed_settings.insert("requirepass".to_owned(), password.to_owned()));
        self.stop(node, how, now_ns());
    }

    pub(super) fn log_in(&self, node: u8, password: &str) -> AuditResult<AuditProbe> {
        let mut probe = AuditProbe::open(self.own_port(node))?;
        probe.expect(&format!("auth {password}"), "OK")?;
        Ok(probe)
    }

    fn await_password(&mut self, nodes: &[u8], valid: &str, invalid: &str) {
        for &node in nodes {
            self.retry_until_ok(|client| {
                let checked = client
                    .log_in(node, valid)
                    .and_then(|mut probe| probe.expect(&format!("auth {invalid}"), "-WRONGPASS"));
                checked.map_err(|reason| format!("a changed password is not in effect; node {node}, {reason}"))
            });
        }
    }
}
