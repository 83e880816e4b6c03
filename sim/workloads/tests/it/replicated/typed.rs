//! Crash-tests the typed services from `examples/` on three nodes, with generated workloads and a history check.

#[allow(dead_code, reason = "its `main` runs on real nodes")]
#[path = "../../../../../examples/replicated_store.rs"]
mod replicated_store;
#[allow(dead_code, reason = "its `main` runs on real nodes")]
#[path = "../../../../../examples/subscription_router.rs"]
mod subscription_router;
#[allow(dead_code, reason = "its `main` runs on real nodes")]
#[path = "../../../../../examples/timestamp_oracle.rs"]
mod timestamp_oracle;

use super::{Map, open_map, seeds};
use aidb::replicated::Cluster;
use aidb::{ErrorKind, Result};
use aidb_sim::history::{History, Model};
use aidb_sim::test_scale::scaled;
use arbitrary::Arbitrary;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use subscription_router::Router;

/// Runs an operation on a node that has been opened.
type Execute<'a, M> = Box<dyn Fn(&<M as Model>::Op) -> Result<<M as Model>::Reply> + 'a>;

/// Lets each of three nodes run its share of a generated workload, and checks the replies against `M`.
fn crash_test<M>(configure: fn(Cluster) -> Cluster, start: for<'a> fn(&'a Map) -> Result<Execute<'a, M>>)
where
    M: Model<Op: for<'a> Arbitrary<'a> + Clone + Debug> + Default + 'static,
{
    aidb_sim::test(seeds(0..scaled(2, 200))).shrink_runs(20).nodes(3).input::<Vec<M::Op>>().run(
        move |node, ops, (history, started): &(History<M>, [Cell<usize>; 3])| {
            let db = open_map(node, configure(Cluster::over(node.net())))?;
            let execute = start(&db)?;
            let own = usize::from(node.number()) - 1;
            for op in ops.iter().skip(own).step_by(3).skip(started[own].get()) {
                started[own].update(|count| count + 1);
                let call = history.call(op.clone());
                match execute(op) {
                    Ok(reply) => call.reply(reply),
                    Err(error) if *error.kind() == ErrorKind::Unknown => {}
                    Err(_) => call.rejected(),
                }
            }
            node.done();
            drop(execute);
            db.close()
        },
        |_, _, (history, _)| {
            history.check(&M::default()).unwrap_or_else(|failure| panic!("{failure}"));
            Ok(())
        },
    );
}

#[derive(Arbitrary, Clone, Debug, PartialEq)]
enum StoreOp {
    Get(bool),
    Set(bool, u8),
    Delete(bool),
}

impl StoreOp {
    fn line(&self) -> String {
        match self {
            StoreOp::Get(key) => format!("get {key}"),
            StoreOp::Set(key, value) => format!("set {key} {value}"),
            StoreOp::Delete(key) => format!("delete {key}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Store(BTreeMap<bool, u8>);

impl Model for Store {
    type Op = StoreOp;
    type Reply = Option<String>;

    fn apply(&mut self, op: &StoreOp) -> Option<String> {
        match *op {
            StoreOp::Get(key) => return self.0.get(&key).map(u8::to_string),
            StoreOp::Set(key, value) => self.0.insert(key, value),
            StoreOp::Delete(key) => self.0.remove(&key),
        };
        None
    }
}

#[test]
fn the_store_is_linearizable() {
    crash_test::<Store>(|cluster| cluster, |db| Ok(Box::new(|op| replicated_store::execute(db, &op.line()))));
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Oracle(u64);

impl Model for Oracle {
    type Op = u8;
    type Reply = u64;

    fn apply(&mut self, count: &u8) -> u64 {
        self.0 += u64::from(*count);
        self.0 - u64::from(*count) + 1
    }
}

#[test]
fn the_oracle_never_repeats_a_timestamp() {
    crash_test::<Oracle>(timestamp_oracle::with_oracle, |db| {
        Ok(Box::new(|count| db.invoke(timestamp_oracle::RESERVE, &u32::from(*count))))
    });
}

/// Each has a client or a topic, or both.
#[derive(Arbitrary, Clone, Debug, PartialEq)]
enum RouterOp {
    Subscribe(bool, bool),
    Unsubscribe(bool, bool),
    Disconnect(bool),
    Route(bool),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Subscriptions(BTreeSet<(bool, bool)>);

impl Model for Subscriptions {
    type Op = RouterOp;
    type Reply = Vec<u32>;

    fn apply(&mut self, op: &RouterOp) -> Vec<u32> {
        match *op {
            RouterOp::Subscribe(client, topic) => _ = self.0.insert((client, topic)),
            RouterOp::Unsubscribe(client, topic) => _ = self.0.remove(&(client, topic)),
            RouterOp::Disconnect(client) => self.0.retain(|(other, _)| *other != client),
            RouterOp::Route(topic) => {
                return self
                    .0
                    .iter()
                    .filter(|(_, other)| *other == topic)
                    .map(|(client, _)| (*client).into())
                    .collect();
            }
        }
        Vec::new()
    }
}

#[test]
fn the_router_sees_every_acknowledged_subscription() {
    crash_test::<Subscriptions>(
        |cluster| cluster,
        |db| {
            let router = Router::start(db)?;
            Ok(Box::new(move |op| {
                match *op {
                    RouterOp::Subscribe(client, topic) => router.subscribe(client.into(), &topic.to_string())?,
                    RouterOp::Unsubscribe(client, topic) => router.unsubscribe(client.into(), &topic.to_string())?,
                    RouterOp::Disconnect(client) => router.disconnect(client.into())?,
                    RouterOp::Route(topic) => return router.route_exactly(&topic.to_string()),
                }
                Ok(Vec::new())
            }))
        },
    );
}
