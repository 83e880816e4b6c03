//! Changes permissions or the script cache while a transaction is running.
//!
//! **Invariant:** the transaction runs all of its commands or none. **Tripped by** `acl_revoked_in_exec`,
//! `acl_revoked_in_script` and `server_scripts_change_in_exec`.

use super::probe::{AuditProbe, flatten};
use super::{Audit, AuditResult};
use crate::profile::node::client::command;
use crate::profile::node::supervisor::PORT;
use std::time::Duration;

const KEY: &str = "audit.transaction";
const SCRIPT: &str = "return\tredis.call('exists',KEYS[1])";
const CHANGES: [&str; 4] =
    ["acl setuser teller -@write -exists", "acl setuser teller resetkeys", "acl deluser teller", "script flush"];
/// The transaction pauses for this long in its middle, where the operator looks for it.
const PAUSE_SECONDS: &str = "0.5";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLLS_MAX: u32 = 40;

pub(super) fn check(audit: &mut Audit<'_>) -> AuditResult {
    let first = audit.random.below(CHANGES.len() as u64) as usize;
    for change in CHANGES.iter().cycle().skip(first).take(CHANGES.len()) {
        check_change(audit, change)?;
    }
    Ok(())
}

fn check_change(audit: &mut Audit<'_>, change: &str) -> AuditResult {
    if !audit.client.route_one(audit.node, command(format!("exists {KEY}"))).is_done() {
        return Ok(());
    }
    let address = (audit.client.last_node, PORT);
    let mut operator = AuditProbe::open(address)?;
    operator.run("acl setuser teller reset on nopass +@all ~*")?;
    let digest = operator.text(&format!("script load {SCRIPT}"))?;

    let mut teller = AuditProbe::open(address)?;
    teller.run("auth teller any")?;
    let write = format!("incr {KEY}");
    let pause = format!("debug sleep {PAUSE_SECONDS}");
    for request in ["multi", &write, "client setname midway", &pause, &format!("evalsha {digest} 1 {KEY}"), &write] {
        teller.send(request);
        teller.read(request)?;
    }

    teller.send("exec");
    for _ in 0..POLLS_MAX {
        if operator.text("client list")?.contains(" name=midway ") {
            operator.run(change)?;
            break;
        }
        audit.client.env.sleep(POLL_INTERVAL);
    }

    // Deleting a user closes its connections.
    let reply = teller.read("exec").ok();
    operator.run("acl deluser teller")?;
    match reply.filter(|reply| reply.elements().iter().any(|element| element.error().is_some())) {
        Some(reply) => Err(format!("{change} tore a transaction; {}", flatten(&reply))),
        None => Ok(()),
    }
}
