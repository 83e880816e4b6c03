//! Joins a cluster: a server with an empty directory becomes one of its nodes.
//!
//! ```text
//! --cluster-join HOST:PORT     asks that node
//! --cluster-nodes LIST         asks the others on the list: if they are a cluster already, a node was here before and is dead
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
//! A server that has founded a cluster of one at a [meeting](super::meeting) has the file `FOUNDER` instead, with its own address.
//!
//! Nothing is lost if the server stops before it has written the file: the next request gets another number, and the unused one is let go.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use super::super::blocking::run_blocking;
use super::link::{clock_ms, connect};
use super::members::{ListedNode, Members, PORT_OFFSET};
use super::request::Requester;
use super::transport::{Guard, Sockets, reason};
use crate::env::{Disk, Env, NodeId, OpenMode, read_file, write_file_atomic};
use crate::raft::wire::format::{Greeting, Hello, Purpose, VERSION};
use crate::raft::wire::request::format::{Outcome, RequestKind};
use crate::runtime::Network;
use crate::server::config::Config;
use crate::server::host::{Host, HostEnv, Instant, Runtime, sleep, timeout};

const FILE: &str = "MEMBER";
const FOUNDER_FILE: &str = "FOUNDER";
/// How long a server tries to join before it ends.
const JOIN_TIME: Duration = Duration::from_secs(30);
/// How long a server with a list of nodes looks for an existing cluster.
const LOOK_TIME: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(200);

/// The contents of the file, see the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Admission {
    pub(super) own: NodeId,
    pub(super) cluster: u64,
    pub(super) groups: usize,
    pub(super) list: String,
    /// Each with its address and its name.
    pub(super) nodes: Vec<(NodeId, String, String)>,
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

    fn parse(text: &str) -> Option<Admission> {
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
        tracing::info!("this server joins a cluster as node {}", self.own);
        Ok(())
    }
}

/// Reads a file in the directory of a node's data; none if it does not exist.
fn read_in<T>(dir: &Path, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>, String> {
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

fn write_in(dir: &Path, name: &str, text: &str) -> Result<(), String> {
    let (disk, path) = (HostEnv.disk(), dir.join(name));
    let written = disk.create_dir_all(dir).and_then(|()| write_file_atomic(disk, &path, text.as_bytes()));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Returns the list of the cluster of one that the server with this directory has founded at a meeting, if it has.
pub(super) fn founder(dir: &Path) -> Result<Option<Members>, String> {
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

/// Returns the address that others get of this server: the one that it announces or is bound to, or else `reached`, at which another
/// machine reaches it.
pub(super) fn own_address(config: &Config, reached: IpAddr) -> Result<ListedNode, String> {
    let announced = ["cluster-announce-hostname", "cluster-announce-ip"].map(|name| config.text(name));
    let bound = config.bind.iter().map(|name| name.trim_start_matches('-').to_owned());
    let bound = bound.filter(|name| name.parse().is_ok_and(|ip: IpAddr| !ip.is_loopback() && !ip.is_unspecified()));
    let host = announced.into_iter().chain(bound).find(|host| !host.is_empty());
    let port = |names: [&str; 2], default: u64| {
        names.into_iter().map(|name| config.number(name)).find(|port| *port != 0).unwrap_or(default)
    };
    let port_for_clients = port(["cluster-announce-port", "port"], 0);
    let port_for_nodes = port(["cluster-announce-bus-port", "cluster-port"], port_for_clients + u64::from(PORT_OFFSET));
    ListedNode::at(&host.unwrap_or(reached.to_canonical().to_string()), port_for_clients, Some(port_for_nodes))
}

/// A server that looks for a cluster.
pub(super) struct Applicant<'c> {
    pub(super) config: &'c Config,
    pub(super) guard: &'c Guard,
    /// A random number, which tells the repetition of a request from a new one.
    pub(super) token: u64,
}

impl Applicant<'_> {
    /// Returns the HELLO of a server that is no node yet.
    pub(super) fn hello(&self) -> Vec<u8> {
        let (node, identity) = (NodeId(0), self.token);
        let hello =
            Hello { version: VERSION, node, list: 0, identity, is_new: true, receiver: 0, clock_ms: clock_ms() };
        let mut body = hello.encode();
        Greeting { speaks: Greeting::SPEAKS, purpose: Purpose::Request, ..Greeting::SILENT }.put(&mut body);
        body
    }

    /// Joins the cluster that the settings name, if there is one.
    async fn apply(&self) -> Result<Option<Admission>, String> {
        let seed = self.config.text("cluster-join");
        if !seed.is_empty() {
            let seed = ListedNode::parse(&seed).map_err(|why| format!("cluster-join: {why}"))?;
            return self.join_at(seed).await.map(Some).map_err(|why| format!("cluster-join: {why}"));
        }
        let Some(members) = Members::of(self.config)? else { return Ok(None) };
        members.check_reach(self.config)?;
        if !self.finds_cluster(&members).await {
            return Ok(None);
        }
        let others: Vec<ListedNode> = members.others().map(|node| members.node(node).clone()).collect();
        self.join(members.node(members.own), &others).await.map(Some).map_err(|why| format!("cluster-nodes: {why}"))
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

    /// Returns whether a node on the list of this server belongs to a cluster with a roster.
    ///
    /// Other nodes may start at the same time, so that silence says nothing. The nodes of a new cluster have no roster.
    async fn finds_cluster(&self, members: &Members) -> bool {
        let network = Sockets::default();
        let ask = async |node: NodeId| {
            let wire = connect(&network, self.guard, members.node(node)).await.ok()?;
            Some(Requester::greet(wire, &self.hello()).await.ok()?.greeting.cluster != 0)
        };
        for node in members.others() {
            if let Ok(Some(true)) = timeout(LOOK_TIME, ask(node)).await {
                return true;
            }
        }
        false
    }

    /// Asks the nodes at `addresses` until one of them has taken this server in.
    async fn join(&self, own: &ListedNode, addresses: &[ListedNode]) -> Result<Admission, String> {
        let network = Sockets::default();
        let (until, request) = (Instant::now() + JOIN_TIME, format!("{:016x} {own}", self.token));
        let (mut last, mut told) = (String::new(), String::new());
        while Instant::now() < until {
            for address in addresses {
                let asked = async {
                    let wire = connect(&network, self.guard, address).await?;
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
pub(super) fn admission(config: &Config, dir: &Path, guard: &Guard) -> Result<Option<Admission>, String> {
    if has_cluster(dir) {
        return Admission::read(dir);
    }
    let applicant = Applicant { config, guard, token: HostEnv.rand_u64() };
    let admitted = run_blocking(|| Host::current().block_on(applicant.apply()))?;
    admitted.iter().try_for_each(|admission| admission.write(dir))?;
    Ok(admitted)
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
