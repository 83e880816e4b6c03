//! Joins a cluster: a server with an empty directory becomes one of its nodes.
//!
//! ```text
//! --cluster-join HOST:PORT     asks that node
//! --cluster-nodes LIST         asks the nodes on the list, if they are a cluster already. Otherwise it is one of the first nodes
//! ```
//!
//! Any node passes the request on to the leader of the meta group. That gives the server a number, and returns the lines of the file
//! `MEMBER`, which the server writes into its directory. From then on the directory decides, whatever the flags say:
//!
//! | line | meaning |
//! |---|---|
//! | `own N` | number of this node |
//! | `cluster HEX` | number of the cluster |
//! | `groups N` | number of groups of slots |
//! | `list LIST` | the first nodes, by which nodes of a cluster know each other |
//! | `node N ADDRESS NAME` | each node at that time, including this one |
//!
//! A server that has founded a cluster of one by a [bootstrap](super::bootstrap) has the file `FOUNDER` instead, with its own address.
//!
//! **Silence says nothing:** the other nodes may be a cluster that is down. So a first node commits to nothing before it has met all
//! others. If one of them has metadata by then, the node writes that one's address into the file `REPLACED`, and starts again. A directory
//! with this file counts as empty, and its server only joins.
//!
//! Nothing is lost if the server stops before it has written the file: the next request gets another number, and the unused one is removed.

use std::net::IpAddr;
use std::time::Duration;

use super::addresses::NodeAddresses;
use super::load::clear;
use crate::cluster::bus::format::{Greeting, Hello, Purpose, VERSION};
use crate::cluster::bus::gossip::format::Credentials;
use crate::cluster::bus::request::format::{Outcome, RequestKind};
use crate::env::{Env, NodeId};
use crate::planted;
use crate::runtime::Network;
use crate::server::auth;
use crate::server::cluster::bus::frame::{HELLO_TIME, Handshake};
use crate::server::cluster::bus::link::{clock_ms, connect};
use crate::server::cluster::bus::passwords::Passwords;
use crate::server::cluster::bus::request::Requester;
use crate::server::cluster::bus::transport::{Guard, Sockets, reason};
use crate::server::cluster::node::Cluster;
use crate::server::cluster::node_dir::{NodeDir, NodeFile};
use crate::server::cluster::node_list::{Admission, NodeList, bound_ips, own_port};
use crate::server::cluster::view::Parts;
use crate::server::config::address::{ListedNode, PORT_OFFSET};
use crate::server::config::value::Setting;
use crate::server::config::{Config, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::{Host, HostEnv, Instant, Runtime, run_blocking, sleep, timeout, unblock};
use crate::server::table::CommandTable;

/// How long a server tries to join before it ends.
const JOIN_TIME: Duration = Duration::from_secs(30);
/// How long a server with a list of nodes looks for an existing cluster.
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// How long a server waits for one of the names on its list to lead to its machine, and how long if the others are a cluster already.
const NAME_TIME: Duration = Duration::from_secs(600);
const OUTSIDER_TIME: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the list of the cluster of one that the server with this directory has founded, if it has.
pub(crate) fn founder(dir: &NodeDir) -> Result<Option<NodeList>, ServerError> {
    dir.read(NodeFile::Founder, |text| Some(NodeList::founding(vec![ListedNode::parse(text.trim()).ok()?], NodeId(1))))
}

/// Records that the server at `own` founds a cluster of one.
pub(super) fn found(dir: &NodeDir, own: &ListedNode) -> Result<(), ServerError> {
    dir.create()?;
    dir.write(NodeFile::Founder, format!("{own}\n"))?;
    tracing::info!("this server creates a cluster, as {own}");
    Ok(())
}

/// Reads a request to join: the random number of the server, and its address.
pub(super) fn read_application(request: &[u8]) -> Option<(u64, ListedNode)> {
    let (token, address) = std::str::from_utf8(request).ok()?.split_once(' ')?;
    Some((u64::from_str_radix(token, 16).ok()?, ListedNode::parse(address).ok()?))
}

/// Reads `text` as the file `MEMBER`, or else as a request to join, and returns it as a node would write it. The fuzz targets call it.
#[doc(hidden)]
pub fn rewrite_joining(text: &str) -> Option<String> {
    let application = || read_application(text.as_bytes()).map(|(token, node)| format!("{token:x} {node}"));
    Admission::parse(text).map(|admission| admission.text()).or_else(application)
}

/// Returns the address that others get of this server: the one that it announces or is bound to, or else `reached`, at which another
/// machine reaches it.
pub(super) fn own_address(config: &Config, reached: IpAddr) -> Result<ListedNode, ServerError> {
    let announced = [setting::CLUSTER_ANNOUNCE_HOSTNAME, setting::CLUSTER_ANNOUNCE_IP].map(|name| config.value(name));
    let is_better = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
    // A connection within this machine comes from 127.0.0.1, wherever the server listens.
    let is_deaf = reached.is_loopback() && bound_ips(config).all(|ip| ip != reached && !ip.is_unspecified());
    let bound = bound_ips(config).find(is_better).or(bound_ips(config).next().filter(|_| is_deaf));
    let host = announced.into_iter().chain(bound.map(|ip| ip.to_string())).find(|host| !host.is_empty());
    let port = |settings: [Setting<u16>; 2], default: u64| {
        settings.into_iter().map(|setting| config.value(setting).into()).find(|port| *port != 0).unwrap_or(default)
    };
    let port_for_clients = port([setting::CLUSTER_ANNOUNCE_PORT, setting::PORT], 0);
    let port_for_nodes =
        port([setting::CLUSTER_ANNOUNCE_BUS_PORT, setting::CLUSTER_PORT], port_for_clients + u64::from(PORT_OFFSET));
    ListedNode::at(&host.unwrap_or(reached.to_canonical().to_string()), port_for_clients, Some(port_for_nodes))
}

/// Lists the addresses of other nodes that the settings name.
///
/// # Errors
/// An address is malformed.
pub(super) fn contacts(config: &Config) -> Result<Vec<ListedNode>, ServerError> {
    let seed = Some(config.value(setting::CLUSTER_JOIN)).filter(|seed| !seed.is_empty());
    let seed = seed.map(|seed| ListedNode::parse(&seed).map_err(|why| why.about("cluster-join"))).transpose()?;
    Ok(seed.into_iter().chain(config.listed_nodes()?).collect())
}

/// Finds this server on its list, if it has one.
async fn find_own(config: &Config) -> Result<Option<NodeList>, ServerError> {
    let config = config.clone();
    Ok(unblock("look-up", move || NodeList::of(&config)).await??)
}

/// A server that looks for a cluster.
pub(super) struct Applicant<'c> {
    pub(super) config: &'c Config,
    pub(super) guard: &'c Guard,
    pub(super) passwords: Passwords,
    /// A random number, which tells the repetition of a request from a new one.
    pub(super) token: u64,
}

impl<'c> Applicant<'c> {
    /// Prepares the requests of a server with these settings.
    ///
    /// # Errors
    /// The users of the settings cannot be read.
    pub(super) fn new(
        commands: &'static CommandTable,
        config: &'c Config,
        guard: &'c Guard,
    ) -> Result<Applicant<'c>, ServerError> {
        let passwords = Passwords::of(commands, &auth::file::at_start(commands, config)?);
        Ok(Applicant { config, guard, passwords, token: HostEnv.rand_u64() })
    }

    /// Returns the HELLO of a server that is no node yet.
    pub(super) fn hello(&self) -> Handshake {
        let (node, identity) = (NodeId(0), self.token);
        let hello =
            Hello { version: VERSION, node, list: 0, identity, is_new: true, receiver: 0, clock_ms: clock_ms() };
        let greeting = Greeting {
            speaks: crate::server::cluster::bus::frame::own_version(),
            purpose: Purpose::Request,
            ..Greeting::SILENT
        };
        Handshake {
            hello,
            greeting,
            credentials: Credentials { proofs: self.passwords.proofs(&hello), ..Credentials::default() },
        }
    }

    /// Joins the cluster that the settings name, if there is one. `met` is a node that is known to have one.
    async fn apply(&self, met: Option<ListedNode>) -> Result<Option<Admission>, ServerError> {
        let must_join = met.is_some();
        let mut contacts: Vec<ListedNode> = met.into_iter().chain(contacts(self.config)?).collect();
        let refusal = match find_own(self.config).await {
            Ok(Some(members)) => {
                members.check_reach(self.config)?;
                let own = members.node(members.own);
                contacts.retain(|contact| contact != own);
                if !must_join && self.find_cluster(&contacts).await.is_none() {
                    return Ok(None);
                }
                return self.join(own, &contacts).await.map(Some).map_err(|why| why.about("cluster-nodes"));
            }
            Ok(None) => None,
            Err(why) => Some(why),
        };
        let has_seed = must_join || !self.config.value(setting::CLUSTER_JOIN).is_empty();
        let seed = if has_seed || self.config.port == 0 {
            contacts.first().filter(|_| has_seed)
        } else {
            self.find_cluster(&contacts).await
        };
        match seed {
            Some(seed) => self.join_at(seed.clone()).await.map(Some).map_err(|why| why.about("cluster-join")),
            None => refusal.map_or(Ok(None), Err),
        }
    }

    /// Returns whether the nodes on the list are a cluster of which this server is no member. Each of `names` may still turn out to be
    /// this server, unless a node answers there or `is_late` is set.
    async fn is_outsider(&self, names: &[ListedNode], is_late: bool) -> bool {
        for name in names.iter().filter(|_| !is_late) {
            if self.has_cluster_at(name).await.is_none() {
                return false;
            }
        }
        self.find_cluster(&contacts(self.config).unwrap_or_default()).await.is_some()
    }

    /// Joins the cluster of the node at `seed`.
    pub(super) async fn join_at(&self, seed: ListedNode) -> Result<Admission, ServerError> {
        let own = own_address(self.config, self.local_ip(&seed).await?)?;
        NodeList::founding(vec![own.clone(), seed.clone()], NodeId(1)).check_reach(self.config)?;
        self.join(&own, &[seed]).await
    }

    /// Returns the address of this machine on the way to another one.
    async fn local_ip(&self, seed: &ListedNode) -> Result<IpAddr, ServerError> {
        let network = Sockets::default();
        let reach = async || {
            let found = network.look_up(&seed.host, seed.link_port).await?;
            let address = found.into_iter().next().ok_or(std::io::ErrorKind::NotFound)?;
            // A machine that is gone does not answer, and its name may soon lead elsewhere.
            Host::local_address(&timeout(HELLO_TIME, network.connect(address)).await??)
        };
        let until = Instant::now() + JOIN_TIME;
        loop {
            match reach().await {
                Ok(address) => return Ok(address.ip()),
                Err(error) if Instant::now() > until => {
                    return Err(failure!("cannot reach {seed}: {error}"));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Returns whether the node at `address` has metadata; `None` if it is silent. The nodes of a new cluster have none.
    async fn has_cluster_at(&self, address: &ListedNode) -> Option<bool> {
        let asked = async {
            let (wire, _) = connect(&Sockets::default(), self.guard, address).await.ok()?;
            Some(Requester::greet(wire, &self.hello()).await.ok()?.other.greeting.cluster != 0)
        };
        timeout(SEARCH_TIME, asked).await.ok()?
    }

    /// Returns the first of `contacts` that has metadata.
    async fn find_cluster<'a>(&self, contacts: &'a [ListedNode]) -> Option<&'a ListedNode> {
        for contact in contacts {
            if self.has_cluster_at(contact).await == Some(true) {
                return Some(contact);
            }
        }
        None
    }

    /// Asks the nodes at `addresses` until one of them has admitted this server.
    async fn join(&self, own: &ListedNode, addresses: &[ListedNode]) -> Result<Admission, ServerError> {
        let network = Sockets::default();
        let (until, request) = (Instant::now() + JOIN_TIME, format!("{:016x} {own}", self.token));
        let (mut last, mut reported) = (String::new(), String::new());
        while Instant::now() < until {
            for address in addresses {
                let asked = async {
                    let (wire, _) = connect(&network, self.guard, address).await?;
                    Requester::greet(wire, &self.hello()).await?.ask(RequestKind::Join, request.as_bytes()).await
                };
                last = match asked.await {
                    Ok(Outcome::Done(text)) => {
                        let admission = std::str::from_utf8(&text).ok().and_then(Admission::parse);
                        return admission
                            .ok_or_else(|| failure!("{address} has answered in a way that is not understood"));
                    }
                    Ok(Outcome::Refused(why)) => return Err(why.into()),
                    Ok(Outcome::Elsewhere(_)) => format!("{address} waits for a majority of its cluster"),
                    Err(error) => format!("{address}: {}", reason(&error).unwrap_or(error.to_string())),
                };
                if last != reported {
                    tracing::info!("this server wants to join a cluster: {last}");
                    reported.clone_from(&last);
                }
            }
            sleep(PAUSE).await;
        }
        Err(failure!("{last}; gave up after {} s", JOIN_TIME.as_secs()))
    }
}

/// Returns the admission of this server to an existing cluster: the one in its directory `dir`, or a new one. A server that founds a
/// cluster has none, and neither has a node of the first list.
///
/// # Errors
/// The cluster refuses this server, or cannot be reached; the text says why.
pub(crate) fn admission(
    config: &Config,
    dir: &NodeDir,
    guard: &Guard,
    parts: &Parts,
) -> Result<Option<Admission>, ServerError> {
    let met = dir.read(NodeFile::Replaced, |text| ListedNode::parse(text.trim()).ok())?;
    let is_replaced = met.is_some();
    if is_replaced {
        clear(HostEnv, &dir.0, &[NodeFile::Replaced.name()])?;
    } else if dir.has_cluster() {
        return Admission::read(dir);
    }
    let applicant = Applicant::new(parts.users.commands, config, guard)?;
    let applied = async {
        tokio::select! {
            biased;
            () = parts.stopping.wait() => Err("told to stop".into()),
            admitted = applicant.apply(met) => admitted,
        }
    };
    let admitted = run_blocking(|| Host::current().block_on(applied))?;
    admitted.iter().try_for_each(|admission| admission.write(dir))?;
    if is_replaced {
        dir.remove(NodeFile::Replaced)?;
    }
    Ok(admitted)
}

impl Cluster {
    /// Waits until a name on the list of nodes leads to this machine, if the directory does not say which node this is. The name of a
    /// container appears some time after its start. Errors are left to [`open`](Self::open).
    pub(crate) async fn wait_for_name(commands: &'static CommandTable, config: &Config) {
        let dir = NodeDir::within(&config.data_dir);
        let mut names = config.listed_nodes().unwrap_or_default();
        names.retain(|entry| entry.ip().is_none() && entry.port == own_port(config));
        if names.is_empty() || !matches!((NodeAddresses::read(&dir), Admission::read(&dir)), (Ok(None), Ok(None))) {
            return;
        }
        let Ok(guard) = Guard::of(config) else { return };
        let Ok(applicant) = Applicant::new(commands, config, &guard) else { return };
        let (began, mut has_told) = (Instant::now(), false);
        while let Err(why) = find_own(config).await {
            let is_outsider =
                !dir.has_cluster() && applicant.is_outsider(&names, began.elapsed() > OUTSIDER_TIME).await;
            if is_outsider || began.elapsed() > NAME_TIME {
                return;
            }
            if !std::mem::replace(&mut has_told, true) {
                tracing::warn!("{why}; this server waits for its name");
            }
            sleep(PAUSE).await;
        }
    }

    /// Records that the node at `address` has metadata. If this node is one of the first and has no entry yet, another directory had its
    /// number before. It then stops, to join as a new node.
    pub(crate) fn note_metadata_at(&self, address: &ListedNode) {
        let is_unborn = self.links.cluster() == 0 && self.node.is_new() && self.node.is_empty();
        planted!(HostEnv, "cluster_empty_node_stays" => return);
        if !is_unborn {
            return;
        }
        let mut is_replaced = self.is_replaced.lock();
        if !*is_replaced {
            let written = run_blocking(|| self.dir.write(NodeFile::Replaced, format!("{address}\n")));
            *is_replaced = written.map_err(|why| self.links.warn(why)).is_ok();
        }
        if *is_replaced {
            self.parts.stopping.set();
        }
    }

    /// Returns whether this node has stopped to join the cluster as a new one, which the next start does.
    pub(crate) fn is_replaced(&self) -> bool {
        *self.is_replaced.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::write_file_atomic;

    #[test]
    fn the_addresses_of_a_node_are_kept() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = NodeDir(temporary.path().to_owned());
        assert_eq!(Admission::read(&dir), Ok(None));
        let node = |node: u64, address: &str| (NodeId(node), address.to_owned(), format!("{node:040}"));
        let nodes = vec![node(1, "db1:6379"), node(4, "[::1]:6379@7000")];
        let admission =
            Admission { own: NodeId(4), cluster: 255, groups: 32, list: "db1:6379,db2:6379".to_owned(), nodes };
        admission.write(&dir).unwrap();
        assert_eq!(Admission::read(&dir), Ok(Some(admission)));
        write_file_atomic(HostEnv.disk(), &dir.path(NodeFile::Member), b"own 4\nnode x\n").unwrap();
        assert!(Admission::read(&dir).unwrap_err().to_string().contains("damaged"));
    }
}
