//! Joins a cluster: a process with an empty directory becomes one of its nodes.
//!
//! ```text
//! with a seed     ask that node
//! with a list     ask the listed nodes if they already form a cluster; otherwise start as an initial node
//! ```
//!
//! Any node forwards the request to the leader of the meta group (the Raft group that stores the metadata), which
//! assigns a node ID and returns the contents of the `MEMBER` file. The joining node writes that file to its directory,
//! where it overrides the settings from then on:
//!
//! | line | meaning |
//! |---|---|
//! | `own N` | this node's ID |
//! | `cluster HEX` | the cluster ID |
//! | `groups N` | the number of data groups |
//! | `list LIST` | the initial node list, by which members recognize each other |
//! | `node N ADDRESS NAME` | each node at that time, including this one |
//!
//! A server that bootstrapped a single-node cluster after `CLUSTER MEET` has a `FOUNDER` file with its own address
//! instead.
//!
//! **Silence proves nothing,** because the other nodes may be an existing cluster that is down. An initial node
//! therefore commits to nothing until it has contacted all the others. If one of them already has metadata, the node
//! writes that peer's address to the `REPLACED` file and restarts. A directory with this file is treated as empty and
//! may only join, unless a survivor [recovers](super::recovery) the cluster and needs initial nodes again.
//!
//! It is safe for a joining node to stop before writing the file: its next request gets a new ID, and the unused one is
//! removed.

use super::bus::versions::spoken_version;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::address::ListedNode;
use super::bus::frame::{HELLO_TIME, Handshake};
use super::bus::link::{clock_ms, connect};
use super::bus::passwords::Passwords;
use super::bus::request::Requester;
use super::bus::transport::{Guard, Sockets, reason};
use super::node_dir::{NodeDir, NodeFile};
use super::node_list::{Admission, NodeList};
use super::{Failure, Membership, NodeSettings, Program};
use crate::cluster::frames::format::{Greeting, Hello, Purpose};
use crate::cluster::frames::gossip::format::Credentials;
use crate::cluster::frames::request::format::{Outcome, RequestKind};
use crate::failure;
use crate::runtime::tasks::{Instant, Latch, run_blocking, sleep, timeout, unblock};
use crate::runtime::{Network, Runtime};
use aidb_engine::base::logging;
use aidb_env::planted;
use aidb_env::{Env, NodeId};

/// How long to keep trying to join before giving up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for each contact when probing for an existing cluster.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Returns the node list of the single-node cluster bootstrapped in this directory, if any.
pub fn founder(dir: &NodeDir) -> Result<Option<NodeList>, Failure> {
    dir.read(NodeFile::Founder, |text| {
        Some(NodeList::founding(Program::Server, vec![ListedNode::parse(text.trim()).ok()?], NodeId(1)))
    })
}

/// Records that the server at `own` is bootstrapping a single-node cluster.
pub fn found(dir: &NodeDir, own: &ListedNode) -> Result<(), Failure> {
    dir.create()?;
    dir.write(NodeFile::Founder, format!("{own}\n"))?;
    logging::info!(address = %own, "bootstrapping a new cluster");
    Ok(())
}

/// Parses a join request into the server's random token and its address.
pub fn read_application(program: Program, request: &[u8]) -> Option<(u64, ListedNode)> {
    let (token, address) = std::str::from_utf8(request).ok()?.split_once(' ')?;
    Some((u64::from_str_radix(token, 16).ok()?, program.address(address).ok()?))
}

/// Parses `text` as a `MEMBER` file or else as a join request, and re-encodes it. Used by the fuzz targets.
pub fn rewrite_joining(text: &str) -> Option<String> {
    let application =
        || read_application(Program::Server, text.as_bytes()).map(|(token, node)| format!("{token:x} {node}"));
    Admission::parse(text).map(|admission| admission.text()).or_else(application)
}

/// A process that is trying to find and join a cluster.
pub struct Applicant<'g> {
    pub(super) settings: Arc<dyn NodeSettings>,
    pub guard: &'g Guard,
    pub passwords: Passwords,
    /// A random token that distinguishes a retry from a new request.
    pub token: u64,
}

impl<'g> Applicant<'g> {
    pub fn new(settings: Arc<dyn NodeSettings>, guard: &'g Guard, passwords: Passwords) -> Self {
        Applicant { settings, guard, passwords, token: Env::current().rand_u64() }
    }

    /// Finds this process in the configured node list, if there is one.
    pub async fn find_own(&self) -> Result<Option<NodeList>, Failure> {
        let settings = self.settings.clone();
        unblock("look-up", move || settings.find_own()).await?
    }

    /// Returns the HELLO for a process that is not a node yet.
    pub fn hello(&self) -> Handshake {
        let node = NodeId(0);
        let identity = self.token;
        let hello = Hello {
            version: self.settings.program().protocol(),
            node,
            list: 0,
            identity,
            is_new: true,
            receiver: 0,
            clock_ms: clock_ms(),
        };

        let speaks = spoken_version(self.settings.compatible_with());
        let greeting = Greeting { speaks, purpose: Purpose::Request, ..Greeting::SILENT };
        Handshake {
            hello,
            greeting,
            credentials: Credentials { proofs: self.passwords.proofs(&hello), ..Credentials::default() },
            replaces: None,
        }
    }

    /// Joins the configured cluster, if it exists. If `known_member` is given, the cluster is known to exist.
    pub(super) async fn apply(&self, known_member: Option<ListedNode>) -> Result<Option<Admission>, Failure> {
        let must_join = known_member.is_some();
        let names = self.settings.program().names();
        let mut contacts: Vec<ListedNode> = known_member.into_iter().chain(self.settings.contacts()?).collect();
        let refusal = match self.find_own().await {
            Ok(Some(members)) => {
                self.settings.check_reach(&members)?;
                let own = members.node(members.own);
                contacts.retain(|contact| contact != own);
                if !must_join && self.find_cluster(&contacts).await.is_none() {
                    return Ok(None);
                }
                return self.join(own, &contacts).await.map_err(|why| why.about(names.list));
            }
            Ok(None) => None,
            Err(why) => Some(why),
        };

        let has_seed = must_join || self.settings.seed()?.is_some();
        let seed = if has_seed {
            contacts.first()
        } else if self.settings.has_port() {
            self.find_cluster(&contacts).await
        } else {
            None
        };
        match seed {
            Some(seed) => self.join_at(seed.clone()).await.map(Some).map_err(|why| why.about(names.seed)),
            None => refusal.map_or(Ok(None), Err),
        }
    }

    /// Returns whether the listed nodes form a cluster that excludes this server. Any of `names` may still turn out to
    /// be this server, unless a node answers there or `is_late` is set.
    pub async fn is_outsider(&self, names: &[ListedNode], is_late: bool) -> bool {
        if !is_late {
            for name in names {
                if self.has_cluster_at(name).await.is_none() {
                    return false;
                }
            }
        }
        self.find_cluster(&self.settings.contacts().unwrap_or_default()).await.is_some()
    }

    /// Joins a cluster through the node at `seed`.
    pub async fn join_at(&self, seed: ListedNode) -> Result<Admission, Failure> {
        let own = self.settings.own_address(self.local_ip(&seed).await?)?;
        self.check_reach(&own, &seed)?;
        let admission = self.join(&own, std::slice::from_ref(&seed)).await?;
        admission.ok_or_else(|| {
            failure!("{seed} has recovered and is waiting for the nodes on its list: join once it is serving")
        })
    }

    /// Checks that a node at `other` could connect to this process at `own` and would be accepted.
    pub fn check_reach(&self, own: &ListedNode, other: &ListedNode) -> Result<(), Failure> {
        let both = vec![own.clone(), other.clone()];
        self.settings.check_reach(&NodeList::founding(self.settings.program(), both, NodeId(1)))
    }

    /// Returns the local IP address used to reach another machine.
    async fn local_ip(&self, seed: &ListedNode) -> Result<IpAddr, Failure> {
        let network = Sockets::default();
        let try_connect = async || {
            let found = network.look_up(&seed.host, seed.link_port).await?;
            let address = found.into_iter().next().ok_or(std::io::ErrorKind::NotFound)?;
            // A dead machine never answers, and its name may soon resolve to a new one.
            timeout(HELLO_TIME, network.connect(address)).await??.local_addr()
        };

        let deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            match try_connect().await {
                Ok(address) => return Ok(address.ip()),
                Err(error) if Instant::now() > deadline => {
                    return Err(failure!("cannot reach {seed}: {error}"));
                }
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns whether the node at `address` has cluster metadata, or `None` if it does not respond. A cluster that is
    /// still bootstrapping has no metadata.
    pub async fn has_cluster_at(&self, address: &ListedNode) -> Option<bool> {
        self.cluster_at(address).await.map(|cluster| cluster != 0)
    }

    /// Returns the cluster ID reported by `address` (0 if it has none), or `None` if it does not respond.
    pub(super) async fn cluster_at(&self, address: &ListedNode) -> Option<u64> {
        self.fetch_hello(address).await.map(|other| other.greeting.cluster)
    }

    /// Returns whether the node at `address` has a cluster or is recovering one from its data, or `None` if it does not
    /// respond.
    pub async fn has_data_at(&self, address: &ListedNode) -> Option<bool> {
        self.fetch_hello(address).await.map(|other| other.greeting.cluster != 0 || other.replaces.is_some())
    }

    async fn fetch_hello(&self, address: &ListedNode) -> Option<Handshake> {
        let attempt = async {
            let (wire, _) = connect(&Sockets::default(), self.guard, address).await.ok()?;
            Some(Requester::greet(wire, &self.hello()).await.ok()?.other)
        };
        timeout(SEARCH_TIMEOUT, attempt).await.ok()?
    }

    /// Returns the first of `contacts` that has metadata.
    pub(super) async fn find_cluster<'a>(&self, contacts: &'a [ListedNode]) -> Option<&'a ListedNode> {
        for contact in contacts {
            if self.has_cluster_at(contact).await == Some(true) {
                return Some(contact);
            }
        }
        None
    }

    /// Asks the nodes at `addresses` until one admits this server. Returns `None` if a survivor is recovering their
    /// cluster.
    async fn join(&self, own: &ListedNode, addresses: &[ListedNode]) -> Result<Option<Admission>, Failure> {
        let network = Sockets::default();
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let request = format!("{:016x} {own}", self.token);
        let mut last = String::new();
        let mut reported = String::new();
        while Instant::now() < deadline {
            for address in addresses {
                let attempt = async {
                    let (wire, _) = connect(&network, self.guard, address).await?;
                    let mut requester = Requester::greet(wire, &self.hello()).await?;
                    if let Some(why) = self.settings.program().program_mismatch(requester.other.hello.version) {
                        return Ok(Some(Outcome::Refused(format!("{address}: {why}"))));
                    }
                    if requester.other.replaces.is_some() && requester.other.greeting.cluster == 0 {
                        return Ok(None);
                    }
                    requester.ask(RequestKind::Join, request.as_bytes()).await.map(Some)
                };

                last = match attempt.await {
                    Ok(None) => return Ok(None),
                    Ok(Some(Outcome::Done(text))) => {
                        let admission = std::str::from_utf8(&text).ok().and_then(Admission::parse);
                        return admission.map(Some).ok_or_else(|| failure!("{address} sent an unrecognized reply"));
                    }
                    Ok(Some(Outcome::Refused(why))) => return Err(why.into()),
                    Ok(Some(Outcome::Elsewhere(_))) => format!("{address} is waiting for a majority of its cluster"),
                    Err(error) => format!("{address}: {}", reason(&error).unwrap_or(error.to_string())),
                };

                if last != reported {
                    logging::info!(reason = %last, "waiting to join a cluster");
                    reported.clone_from(&last);
                }
            }
            sleep(RETRY_DELAY).await;
        }
        Err(failure!("{last}; gave up after {} s", JOIN_TIMEOUT.as_secs()))
    }
}

/// Blocks until `work` is done, or `stopping` is set.
pub(super) fn unless_stopped<T>(
    stopping: &Latch,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let done = async {
        tokio::select! {
            biased;
            () = stopping.wait() => Err("interrupted by shutdown".into()),
            done = work => done,
        }
    };
    run_blocking(|| Runtime::current().block_on(done))
}

/// Returns this server's admission to an existing cluster, either stored in `dir` or newly obtained. Initial nodes and
/// servers that bootstrap a cluster have none.
///
/// # Errors
/// Fails if the cluster is unreachable or rejects this server.
pub(super) fn admission(
    settings: Arc<dyn NodeSettings>,
    dir: &NodeDir,
    guard: &Guard,
    passwords: impl FnOnce() -> Result<Passwords, Failure>,
    stopping: &Latch,
) -> Result<Option<Admission>, Failure> {
    let known_member = dir.read(NodeFile::Replaced, |text| settings.program().address(text.trim()).ok())?;
    let is_replaced = known_member.is_some();
    if is_replaced {
        dir.clear(&[NodeFile::Replaced])?;
    } else if dir.has_cluster() {
        return Admission::read(dir);
    }

    let admitted = unless_stopped(stopping, Applicant::new(settings, guard, passwords()?).apply(known_member))?;
    if let Some(admission) = &admitted {
        admission.write(dir)?;
    }

    if is_replaced {
        dir.remove(NodeFile::Replaced)?;
    }
    Ok(admitted)
}

impl Membership {
    /// Records that the node at `address` has metadata. If this is an initial node with no entries, its ID previously
    /// belonged to another directory, so it stops in order to join as a new node.
    pub(crate) fn note_metadata_at(&self, address: &ListedNode) {
        let is_uninitialized = self.links.cluster() == 0 && self.node.is_new() && self.node.is_empty();
        planted!("cluster_empty_node_stays" => return);
        if is_uninitialized {
            self.rejoin_as_new(address);
        }
    }

    /// Stops this node so that it joins the cluster at `address` on restart. Its log must be empty.
    pub(super) fn rejoin_as_new(&self, address: &ListedNode) {
        let mut is_replaced = self.is_replaced.lock();
        if !*is_replaced {
            let written = run_blocking(|| self.dir.write(NodeFile::Replaced, format!("{address}\n")));
            *is_replaced = written.map_err(|why| self.links.warn(why)).is_ok();
        }
        if *is_replaced {
            self.stopping.set();
        }
    }

    /// Returns whether this node stopped in order to be reopened, for example to rejoin as a new node.
    pub fn is_replaced(&self) -> bool {
        *self.is_replaced.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::{Env, write_file_atomic};

    #[test]
    fn member_file_round_trips() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = NodeDir::new(temporary.path());
        assert_eq!(Admission::read(&dir), Ok(None));
        let node = |node: u64, address: &str| (NodeId(node), address.to_owned(), format!("{node:040}"));
        let nodes = vec![node(1, "db1:6379"), node(4, "[::1]:6379@7000")];
        let admission =
            Admission { own: NodeId(4), cluster: 255, groups: 32, list: "db1:6379,db2:6379".to_owned(), nodes };
        admission.write(&dir).unwrap();
        assert_eq!(Admission::read(&dir), Ok(Some(admission)));
        write_file_atomic(Env::current().disk(), &dir.path(NodeFile::Member), b"own 4\nnode x\n").unwrap();
        assert!(Admission::read(&dir).unwrap_err().to_string().contains("damaged"));
    }
}
