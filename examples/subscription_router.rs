//! A message broker's routing table. Subscriptions are replicated, and every node mirrors them in memory, indexed by
//! topic, so that routing a message needs neither the disk nor the network.
//!
//! `sim/workloads/tests/it/replicated/typed.rs` crash-tests [`Router`] on three nodes.

use aidb::replicated::{Cluster, Map, MapEvent, Mirror, Replicated};
use aidb::{MapDef, Options, Plain, Result};
use std::collections::{BTreeMap, BTreeSet};

/// A client and a topic. The client comes first, so that one write removes all of its subscriptions.
type Subscription = (u32, String);
const SUBSCRIPTIONS: MapDef<Subscription, ()> = MapDef::new("subscriptions");

/// The subscribers of each topic.
#[derive(Default)]
struct Routes(BTreeMap<String, BTreeSet<u32>>);

impl Routes {
    fn apply(&mut self, event: MapEvent<Subscription, ()>) {
        match event {
            MapEvent::Put((client, topic), ()) => _ = self.0.entry(topic).or_default().insert(client),
            MapEvent::Delete((client, topic)) => {
                if self.0.get_mut(&topic).is_some_and(|clients| clients.remove(&client) && clients.is_empty()) {
                    self.0.remove(&topic);
                }
            }
            MapEvent::DeleteRange(range) => self.0.retain(|topic, clients| {
                clients.retain(|client| !range.contains(&(*client, topic.clone())));
                !clients.is_empty()
            }),
        }
    }

    fn subscribers(&self, topic: &str) -> Vec<u32> {
        self.0.get(topic).into_iter().flatten().copied().collect()
    }
}

/// One node's view of the subscriptions.
pub(crate) struct Router {
    subscriptions: Map<Subscription, (), Plain>,
    routes: Mirror<Routes>,
}

impl Router {
    /// Loads the subscriptions, and keeps them up to date.
    pub(crate) fn start(db: &Replicated) -> Result<Router> {
        let subscriptions = db.map(SUBSCRIPTIONS)?;
        let routes = db.mirror(Routes::default).follow(&subscriptions, Routes::apply).start().wait()?;
        Ok(Router { subscriptions, routes })
    }

    /// Adds a subscription.
    pub(crate) fn subscribe(&self, client: u32, topic: &str) -> Result<()> {
        self.subscriptions.put(&(client, topic), &())
    }

    /// Removes a subscription.
    pub(crate) fn unsubscribe(&self, client: u32, topic: &str) -> Result<()> {
        self.subscriptions.delete(&(client, topic))
    }

    /// Removes all subscriptions of a client.
    pub(crate) fn disconnect(&self, client: u32) -> Result<()> {
        self.subscriptions.delete_prefix(&(client,))
    }

    /// Returns the subscribers that this node knows of, even during an outage.
    pub(crate) fn route(&self, topic: &str) -> Result<Vec<u32>> {
        self.routes.read(|routes| routes.subscribers(topic))
    }

    /// Returns the subscribers, including all that any node has acknowledged.
    pub(crate) fn route_exactly(&self, topic: &str) -> Result<Vec<u32>> {
        self.routes.read_latest(|routes| routes.subscribers(topic)).wait()
    }
}

pub(crate) fn main() -> Result<()> {
    let dir = std::env::temp_dir().join("aidb-router");
    let db = Replicated::open(dir, Cluster::new("127.0.0.1:7120", ["127.0.0.1:7120"]), Options::default())?;
    let router = Router::start(&db)?;

    for client in 1..=3 {
        router.subscribe(client, "weather")?;
    }
    router.unsubscribe(1, "weather")?;
    router.disconnect(3)?;
    println!("weather goes to {:?}", router.route_exactly("weather")?);
    println!("news goes to {:?}", router.route("news")?);
    db.close()
}
