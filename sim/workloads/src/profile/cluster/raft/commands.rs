//! Runs batches of Redis commands on a group's leader, standing in for the server.
//!
//! The databases share each group's store with the keys of `data`, which all sort after theirs.

use super::observe::DurableWrite;
use super::process::{Process, encode};
use super::shared::enforce;
use crate::check::confirmed::LastWrite;
use crate::check::linear::Call;
use aidb::Result;
use aidb_consensus::cluster::Node;
use aidb_consensus::raft::Confirmation;
use aidb_redis::command;
use aidb_redis::command::db::{Common, Executed};
use aidb_redis::command::registry::Registry;
use aidb_redis::command::slot::SLOTS;
use aidb_redis::command::{CommandFn, Context, Databases, Plan};
use aidb_redis::resp::{Encoder, Protocol};
use aidb_sim::host;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, LazyLock};

static COMMANDS: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(command::COMMANDS));

/// The response to a batch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The batch was executed and produced these replies.
    Done(String),
    /// The batch was not executed because this node is not the leader. Holds the leader's ID, if known.
    Elsewhere(Option<u64>),
    /// The outcome is unknown, and the batch may still take effect later.
    Unknown,
}

/// Opens the databases of each group.
pub(super) fn open_databases(node: &Node) -> Result<Vec<Arc<Databases>>> {
    // These nodes have no cluster metadata to read the version from, so set it directly.
    let common = Arc::<Common>::default();
    common.set_cluster_version(aidb::Release::CURRENT.protocol());
    // `LastWrite` looks for whole values in the log, so an APPEND must not become a patch.
    let whole_values = ["cmd.rewritten_bytes", "cmd.inline_edit_bytes"].map(|limit| (limit, u64::MAX));
    let world = host::world();
    world.machines.borrow_mut().get(host::process(&world).node).limits.extend(whole_values);

    let open = |group| Databases::open_part(node.store(group).clone(), 1, common.clone(), 0..SLOTS).map(Arc::new);
    (0..node.groups()).map(open).collect()
}

impl Process {
    /// Runs the self-check of the databases that this node serves.
    pub(super) fn check_databases(&self) -> Result<()> {
        for (group, databases) in self.databases.iter().enumerate() {
            let Some(lead) = self.node.lead(group) else { continue };
            enforce("two-leaders", self.shared.replicas(group, |replicas| replicas.leads(self.number, lead.0)));
            let checked = databases.check();
            if self.node.lead(group) == Some(lead) {
                enforce("databases-apart", checked?.into_iter().next().map_or(Ok(()), Err));
            }
        }
        Ok(())
    }

    /// Executes a batch, and responds once the outcome is known.
    pub(super) fn answer(&self, client: u8, number: u64, key: u8, calls: &[Call]) {
        let net = self.shared.net(self.number);
        let group = usize::from(key) % self.node.groups();
        let respond = move |response: Response| net.post(client, encode(&(number, response)));
        let redirect = || respond(Response::Elsewhere(self.node.leader(group).map(|node| node.0)));
        let Some((mut request, pin)) = self.admit(group) else { return redirect() };

        let (_, after) = self.node.progress(group);
        let disks_lost = self.shared.acknowledged.disks_lost();
        let key = format!("key{key}");
        let Some(replies) = self.execute_calls(group, &key, calls) else { return redirect() };

        // A command that hit a disk read error wrote nothing, so the last write is known only if none failed.
        if !replies.lines().any(|line| line.starts_with('-')) {
            request.write = LastWrite::of(&key, calls).map(|write| DurableWrite { write, after, disks_lost });
        }
        self.confirm(request, move |outcome| {
            drop(pin);
            respond(if outcome == Confirmation::Reached { Response::Done(replies) } else { Response::Unknown });
        });
    }

    /// Executes `calls` and returns the replies, which must not be sent until a quorum confirms them. Returns `None` if
    /// the batch had no effect.
    fn execute_calls(&self, group: usize, key: &str, calls: &[Call]) -> Option<String> {
        let mut words: Vec<Vec<String>> = calls.iter().map(|call| call.words(key)).collect();
        let padding_bytes = self.shared.shape.ballast_bytes as usize;
        if padding_bytes > 0 && calls.iter().any(|call| !matches!(call, Call::Get)) {
            // Each new TTL deletes an expiry index key, which exposes a replica that wrongly keeps deleted keys.
            words.push(vec!["setex".into(), format!("{key}ballast"), "900000".into(), "x".repeat(padding_bytes)]);
        }

        let views: Vec<Vec<&[u8]>> = words.iter().map(|words| words.iter().map(String::as_bytes).collect()).collect();
        let spec = |args: &Vec<&[u8]>| COMMANDS.get(args[0])?.called(args).ok();
        let specs: Vec<_> = views.iter().map(|args| spec(args).expect("a known command with its arguments")).collect();
        let mut plan = Plan::new();
        let mut out = Encoder::new(Protocol::Resp2);
        for (spec, args) in specs.iter().zip(&views) {
            plan.add(spec, args);
        }

        let context = Context { now_ms: self.env.wall().0 / 1000, seed: self.env.rand_u64() };
        let mut batch = self.databases[group].begin(&mut plan, context);
        let mut discarded = Encoder::new(Protocol::Resp2);
        for (number, (spec, args)) in specs.iter().zip(&views).enumerate() {
            let out = if number < calls.len() { &mut out } else { &mut discarded };
            let executed = batch.execute(0, spec.run, spec, args, out);
            assert_eq!(executed, Executed::Done, "no command here waits or needs other keys");
        }
        batch.commit().ok()?;
        Some(String::from_utf8_lossy(out.bytes()).into_owned())
    }
}
