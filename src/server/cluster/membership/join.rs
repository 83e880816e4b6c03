//! Joins a cluster: a server with an empty directory becomes one of its nodes.
//!
//! ```text
//! --cluster-join HOST:PORT     asks that node
//! --cluster-nodes LIST         asks the nodes on the list, if they are a cluster already. Otherwise it is one of the first nodes
//! ```
//!
//! Any node passes the request on to the leader of the roster's group. That gives the server a number, and returns the lines of the file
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
//! A server that has founded a cluster of one at a [meeting](super::bootstrap) has the file `FOUNDER` instead, with its own address.
//!
//! **Silence says nothing:** the other nodes may be a cluster that is down. So a first node commits to nothing before it has met all others.
//! If one of them has a roster by then, the node writes that one's address into the file `REPLACED`, and starts again. A directory with this
//! file counts as empty, and its server only joins.
//!
//! Nothing is lost if the server stops before it has written the file: the next request gets another number, and the unused one is let go.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::addresses::Place;
use super::load::clear;
use crate::env::{Disk, Env, NodeId, OpenMode, read_file, write_file_atomic};
use crate::raft::wire::format::{Greeting, Hello, Purpose, VERSION};
use crate::raft::wire::gossip::format::Credentials;
use crate::raft::wire::request::format::{Outcome, RequestKind};
use crate::runtime::Network;
use crate::server::cluster::DIR;
use crate::server::cluster::bus::frame::Handshake;
use crate::server::cluster::bus::link::{clock_ms, connect};
use crate::server::cluster::bus::passwords::Passwords;
use crate::server::cluster::bus::request::Requester;
use crate::server::cluster::bus::transport::{Guard, Sockets, reason};
use crate::server::cluster::node::Cluster;
use crate::server::cluster::node_list::{ListedNode, Members, PORT_OFFSET, bound_ips, own_port, parse_list};
use crate::server::config::Config;
use crate::server::host::{Host, HostEnv, Instant, Runtime, run_blocking, sleep, timeout, unblock};

const FILE: &str = "MEMBER";
const FOUNDER_FILE: &str = "FOUNDER";
const REPLACED_FILE: &str = "REPLACED";
/// How long a server tries to join before it ends.
const JOIN_TIME: Duration = Duration::from_secs(30);
/// How long a server with a list of nodes looks for an existing cluster.
const LOOK_TIME: Duration = Duration::from_secs(2);
/// How long a server waits for one of the names on its list to lead to its machine, and how long if the others are a cluster already.
const NAME_TIME: Duration = Duration::from_secs(600);
const OUTSIDER_TIME: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(200);

/// The contents of the file, see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    pub(crate) own: NodeId,
    pub(crate) cluster: u64,
    pub(crate) groups: usize,
    pub(crate) list: String,
    /// Each with its address and its name.
    pub(crate) nodes: Vec<(NodeId, String, String)>,
}

impl Admission {
    /// Returns the lines of the file.
    pub(super) fn text(&self) -> String {
        let Admission { own, cluster, groups, list, nodes } = self;
        let mut text = format!("own {own}\ncluster {cluster:016x}\ngroups {groups}\nlist {list}\n");
        for (node, address, name) in nodes {
            let _ = writeln!(text, "node {node} {address} {name}");
        }
        text
    }

    pub(super) fn parse(text: &str) -> Option<Admission> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let node = |line: &str| {
            let mut words = line.split(' ').skip(1).map(str::to_owned);
            Some((NodeId(words.next()?.parse().ok()?), words.next()?, words.next()?))
        };
        let nodes = text.lines().filter(|line| line.starts_with("node ")).map(node).collect::<Option<_>>()?;
        Some(Admission {
            own: NodeId(field("own")?.parse().ok()?),
            cluster: u64::from_str_radix(field("cluster")?, 16).ok()?,
            groups: field("groups")?.parse().ok()?,
            list: field("list")?.to_owned(),
            nodes,
        })
    }

    /// Reads the file in the directory of a node's data; none if the node has not joined a cluster, but founded it.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub(super) fn read(dir: &Path) -> Result<Option<Admission>, String> {
        read_in(dir, FILE, Admission::parse)
    }

    /// Writes the file, and creates `dir` first.
    pub(super) fn write(&self, dir: &Path) -> Result<(), String> {
        write_in(dir, FILE, &self.text())?;
        HostEnv.reached("server.joined");
        tracing::info!("this server joins a cluster as node {}", self.own);
        Ok(())
    }
}

/// Reads a file in the directory of a node's data; none if it does not exist.
pub(super) fn read_in<T>(dir: &Path, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, String> {
    let path = dir.join(name);
    match read_file(HostEnv.disk(), &path) {
        Ok(bytes) => {
            let read = String::from_utf8(bytes).ok().and_then(|text| parse(&text));
            read.map(Some).ok_or_else(|| format!("{} is damaged: it has the number of this node", path.display()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(format!("cannot read {}: {error}", path.display())),
    }
}

pub(super) fn write_in(dir: &Path, name: &str, text: &str) -> Result<(), String> {
    let (disk, path) = (HostEnv.disk(), dir.join(name));
    let written = disk.create_dir_all(dir).and_then(|()| write_file_atomic(disk, &path, text.as_bytes()));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Returns the list of the cluster of one that the server with this directory has founded at a meeting, if it has.
pub(crate) fn founder(dir: &Path) -> Result<Option<Members>, String> {
    read_in(dir, FOUNDER_FILE, |text| Some(Members::founding(vec![ListedNode::parse(text.trim()).ok()?], NodeId(1))))
}

/// Records that the server at `own` founds a cluster of one.
pub(super) fn found(dir: &Path, own: &ListedNode) -> Result<(), String> {
    write_in(dir, FOUNDER_FILE, &format!("{own}\n"))?;
    tracing::info!("this server founds a cluster, as {own}");
    Ok(())
}

/// Returns whether `dir` has the data of a node, or knows its cluster.
pub(super) fn has_cluster(dir: &Path) -> bool {
    ["CURRENT", FILE, FOUNDER_FILE].iter().any(|name| HostEnv.disk().open(&dir.join(name), OpenMode::Read).is_ok())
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
pub(super) fn own_address(config: &Config, reached: IpAddr) -> Result<ListedNode, String> {
    let announced = ["cluster-announce-hostname", "cluster-announce-ip"].map(|name| config.text(name));
    let is_better = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
    // A connection within this machine comes from 127.0.0.1, wherever the server listens.
    let is_deaf = reached.is_loopback() && bound_ips(config).all(|ip| ip != reached && !ip.is_unspecified());
    let bound = bound_ips(config).find(is_better).or(bound_ips(config).next().filter(|_| is_deaf));
    let host = announced.into_iter().chain(bound.map(|ip| ip.to_string())).find(|host| !host.is_empty());
    let port = |names: [&str; 2], default: u64| {
        names.into_iter().map(|name| config.number(name)).find(|port| *port != 0).unwrap_or(default)
    };
    let port_for_clients = port(["cluster-announce-port", "port"], 0);
    let port_for_nodes = port(["cluster-announce-bus-port", "cluster-port"], port_for_clients + u64::from(PORT_OFFSET));
    ListedNode::at(&host.unwrap_or(reached.to_canonical().to_string()), port_for_clients, Some(port_for_nodes))
}

/// Lists the addresses of other nodes that the settings name.
///
/// # Errors
/// An address is malformed.
pub(super) fn contacts(config: &Config) -> Result<Vec<ListedNode>, String> {
    let seed = Some(config.text("cluster-join")).filter(|seed| !seed.is_empty());
    let seed = seed.map(|seed| ListedNode::parse(&seed).map_err(|why| format!("cluster-join: {why}"))).transpose()?;
    Ok(seed.into_iter().chain(parse_list(config).map_err(|why| format!("cluster-nodes: {why}"))?).collect())
}

/// Finds this server on its list, if it has one.
async fn find_own(config: &Config) -> Result<Option<Members>, String> {
    let config = config.clone();
    unblock("look-up", move || Members::of(&config)).await.map_err(|error| error.to_string())?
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
    pub(super) fn new(config: &'c Config, guard: &'c Guard) -> Result<Applicant<'c>, String> {
        let passwords = Passwords::of(&crate::server::auth::file::at_start(&HostEnv, config)?);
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
    async fn apply(&self, met: Option<ListedNode>) -> Result<Option<Admission>, String> {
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
                return self.join(own, &contacts).await.map(Some).map_err(|why| format!("cluster-nodes: {why}"));
            }
            Ok(None) => None,
            Err(why) => Some(why),
        };
        let has_seed = must_join || !self.config.text("cluster-join").is_empty();
        let seed = if has_seed || self.config.port == 0 {
            contacts.first().filter(|_| has_seed)
        } else {
            self.find_cluster(&contacts).await
        };
        match seed {
            Some(seed) => self.join_at(seed.clone()).await.map(Some).map_err(|why| format!("cluster-join: {why}")),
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
    pub(super) async fn join_at(&self, seed: ListedNode) -> Result<Admission, String> {
        let own = own_address(self.config, self.local_ip(&seed).await?)?;
        Members::founding(vec![own.clone(), seed.clone()], NodeId(1)).check_reach(self.config)?;
        self.join(&own, &[seed]).await
    }

    /// Returns the address of this machine on the way to another one.
    async fn local_ip(&self, seed: &ListedNode) -> Result<IpAddr, String> {
        let network = Sockets::default();
        let reach = async || {
            let found = network.look_up(&seed.host, seed.link_port).await?;
            let address = found.into_iter().next().ok_or(std::io::ErrorKind::NotFound)?;
            Host::local_address(&network.connect(address).await?)
        };
        let until = Instant::now() + JOIN_TIME;
        loop {
            match reach().await {
                Ok(address) => return Ok(address.ip()),
                Err(error) if Instant::now() > until => {
                    return Err(format!("cannot reach {seed}: {error}"));
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Returns whether the node at `address` has a roster; `None` if it is silent. The nodes of a new cluster have none.
    async fn has_cluster_at(&self, address: &ListedNode) -> Option<bool> {
        let asked = async {
            let (wire, _) = connect(&Sockets::default(), self.guard, address).await.ok()?;
            Some(Requester::greet(wire, &self.hello()).await.ok()?.other.greeting.cluster != 0)
        };
        timeout(LOOK_TIME, asked).await.ok()?
    }

    /// Returns the first of `contacts` that has a roster.
    async fn find_cluster<'a>(&self, contacts: &'a [ListedNode]) -> Option<&'a ListedNode> {
        for contact in contacts {
            if self.has_cluster_at(contact).await == Some(true) {
                return Some(contact);
            }
        }
        None
    }

    /// Asks the nodes at `addresses` until one of them has taken this server in.
    async fn join(&self, own: &ListedNode, addresses: &[ListedNode]) -> Result<Admission, String> {
        let network = Sockets::default();
        let (until, request) = (Instant::now() + JOIN_TIME, format!("{:016x} {own}", self.token));
        let (mut last, mut told) = (String::new(), String::new());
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
                            .ok_or_else(|| format!("{address} has answered in a way that is not understood"));
                    }
                    Ok(Outcome::Refused(why)) => return Err(why),
                    Ok(Outcome::Elsewhere(_)) => format!("{address} waits for a majority of its cluster"),
                    Err(error) => format!("{address}: {}", reason(&error).unwrap_or(error.to_string())),
                };
                if last != told {
                    tracing::info!("this server wants to join a cluster: {last}");
                    told.clone_from(&last);
                }
            }
            sleep(PAUSE).await;
        }
        Err(format!("{last}; gave up after {} s", JOIN_TIME.as_secs()))
    }
}

/// Returns the place of this server in an existing cluster: the one in its directory `dir`, or a new one. A server that founds a cluster
/// has none, and neither has a node of the first list.
///
/// # Errors
/// The cluster refuses this server, or cannot be reached; the text says why.
pub(crate) fn admission(config: &Config, dir: &Path, guard: &Guard) -> Result<Option<Admission>, String> {
    let met = read_in(dir, REPLACED_FILE, |text| ListedNode::parse(text.trim()).ok())?;
    let is_replaced = met.is_some();
    if is_replaced {
        clear(HostEnv, dir, &[REPLACED_FILE]).map_err(|error| error.to_string())?;
    } else if has_cluster(dir) {
        return Admission::read(dir);
    }
    let applicant = Applicant::new(config, guard)?;
    let applied = async {
        tokio::select! {
            biased;
            () = config.stop_joining.notified() => Err("told to stop".to_owned()),
            admitted = applicant.apply(met) => admitted,
        }
    };
    let admitted = run_blocking(|| Host::current().block_on(applied))?;
    admitted.iter().try_for_each(|admission| admission.write(dir))?;
    if is_replaced {
        let (disk, path) = (HostEnv.disk(), dir.join(REPLACED_FILE));
        let removed = disk.remove(&path).and_then(|()| disk.sync_dir(dir));
        removed.map_err(|error| format!("cannot remove {}: {error}", path.display()))?;
    }
    Ok(admitted)
}

impl Cluster {
    /// Waits until a name on the list of nodes leads to this machine, if the directory does not say which node this is. The name of a
    /// container appears some time after its start. Errors are left to [`open`](Self::open).
    pub(crate) async fn wait_for_name(config: &Config) {
        let dir = config.data_dir.join(DIR);
        let mut names = parse_list(config).unwrap_or_default();
        names.retain(|entry| entry.ip().is_none() && u64::from(entry.port) == own_port(config));
        if names.is_empty() || !matches!((Place::read(&dir), Admission::read(&dir)), (Ok(None), Ok(None))) {
            return;
        }
        let Ok(guard) = Guard::of(config) else { return };
        let Ok(applicant) = Applicant::new(config, &guard) else { return };
        let (began, mut has_told) = (Instant::now(), false);
        while let Err(why) = find_own(config).await {
            let is_outsider =
                !has_cluster(&dir) && applicant.is_outsider(&names, began.elapsed() > OUTSIDER_TIME).await;
            if is_outsider || began.elapsed() > NAME_TIME {
                return;
            }
            if !std::mem::replace(&mut has_told, true) {
                tracing::warn!("{why}; this server waits for its name");
            }
            sleep(PAUSE).await;
        }
    }

    /// Records that the node at `address` has a roster. If this node is one of the first and has no entry yet, another directory had its
    /// number before. It then stops, to join as a new node.
    pub(crate) fn note_roster_at(&self, address: &ListedNode) {
        let is_unborn = self.links.cluster() == 0 && self.node.is_new() && self.node.is_empty();
        if !is_unborn || HostEnv.planted("cluster_empty_node_stays") {
            return;
        }
        let mut is_replaced = self.is_replaced.lock();
        if !*is_replaced {
            let written = run_blocking(|| write_in(&self.dir, REPLACED_FILE, &format!("{address}\n")));
            *is_replaced = written.map_err(|why| self.links.warn(why)).is_ok();
        }
        let stops = *is_replaced;
        drop(is_replaced);
        self.server().filter(|_| stops).iter().for_each(|server| server.stop());
    }

    /// Returns whether this node has stopped to join the cluster as a new one, which the next start does.
    pub(crate) fn is_replaced(&self) -> bool {
        *self.is_replaced.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_of_a_node_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Admission::read(dir.path()), Ok(None));
        let node = |node: u64, address: &str| (NodeId(node), address.to_owned(), format!("{node:040}"));
        let nodes = vec![node(1, "db1:6379"), node(4, "[::1]:6379@7000")];
        let admission =
            Admission { own: NodeId(4), cluster: 255, groups: 32, list: "db1:6379,db2:6379".to_owned(), nodes };
        admission.write(dir.path()).unwrap();
        assert_eq!(Admission::read(dir.path()), Ok(Some(admission)));
        write_file_atomic(HostEnv.disk(), &dir.path().join(FILE), b"own 4\nnode x\n").unwrap();
        assert!(Admission::read(dir.path()).unwrap_err().contains("damaged"));
    }
}
