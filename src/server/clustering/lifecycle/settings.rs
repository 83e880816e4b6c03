//! Derives a node's list entry, address and join credentials from the server configuration.
//!
//! A new node finds its own entry with the first of these rules that gives exactly one match:
//!
//! 1. the entry that `cluster-announce-ip` or `cluster-announce-hostname` names, with the port of this node;
//! 2. the only entry with the port of this node;
//! 3. the only one of these with an address of `bind`;
//! 4. the only one of these with an address of this machine.

use aidb_engine::base::release::Release;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::auth;
use crate::clustering::{Cluster, Guard, NodeDir};
use crate::config::value::Setting;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::table::CommandTable;
use crate::user::set::{UserSet, admin_hashes, with_default};
use aidb_consensus::membership::address::{ListedNode, PORT_OFFSET, bind_ip, parse_nodes};
use aidb_consensus::membership::addresses::NodeAddresses;
use aidb_consensus::membership::bus::passwords::Passwords;
use aidb_consensus::membership::join::Applicant;
use aidb_consensus::membership::node_list::{Admission, NodeList};
use aidb_consensus::membership::{NodeSettings, Program};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, sleep, unblock};
use aidb_env::{NodeId, hooks};

/// How long to wait for a listed name to resolve to this machine. The shorter timeout applies when the other nodes have
/// already formed a cluster.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(600);
const OUTSIDER_TIMEOUT: Duration = Duration::from_secs(20);
/// The intervals for resolving this node's host name during startup and afterwards.
const STARTUP_RESOLVE_INTERVAL: Duration = Duration::from_millis(200);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the number of slot groups in a sharded cluster.
pub(crate) fn many_groups() -> usize {
    hooks::limit("cluster_groups", 32) as usize
}

/// Name resolution and local address checks, replaceable in tests.
struct Machine<'m> {
    /// Resolves a host name.
    resolve: &'m dyn Fn(&str) -> Vec<IpAddr>,
    /// Returns whether an IP address belongs to this machine.
    is_local_ip: &'m dyn Fn(IpAddr) -> bool,
}

/// Resolves a host name. May block.
fn look_up(host: &str) -> Vec<IpAddr> {
    Runtime::look_up(host).unwrap_or_default()
}

/// Returns the port at which clients reach this node.
fn own_port(config: &Config) -> u16 {
    Some(config.value(setting::CLUSTER_ANNOUNCE_PORT)).filter(|port| *port != 0).unwrap_or(config.port)
}

/// Returns the IP addresses in the `bind` setting.
fn bound_ips(config: &Config) -> impl Iterator<Item = IpAddr> {
    config.bind.iter().filter_map(|entry| bind_ip(entry).ok())
}

/// Finds this node in the list.
fn find_own_entry(nodes: &[ListedNode], config: &Config, machine: &Machine<'_>) -> Result<NodeId, ServerError> {
    let port = own_port(config);
    let announced = [setting::CLUSTER_ANNOUNCE_IP, setting::CLUSTER_ANNOUNCE_HOSTNAME]
        .map(|name| config.value(name).to_lowercase());
    let same_port: Vec<usize> = (0..nodes.len()).filter(|at| nodes[*at].port == port).collect();
    let filter_entries = |predicate: &dyn Fn(&ListedNode) -> bool| -> Vec<usize> {
        same_port.iter().copied().filter(|at| predicate(&nodes[*at])).collect()
    };
    let named = filter_entries(&|node| announced.contains(&node.host));
    let own = match (&named[..], &same_port[..]) {
        ([own], _) | (_, [own]) => *own,
        (_, []) => return Err(failure!("this node is not on the list: no entry matches --port {port}")),
        _ => {
            let bound: Vec<IpAddr> = bound_ips(config).collect();
            let bound = filter_entries(&|node| (machine.resolve)(&node.host).iter().any(|ip| bound.contains(ip)));
            let here = filter_entries(&|node| (machine.resolve)(&node.host).into_iter().any(machine.is_local_ip));
            match (&bound[..], &here[..]) {
                ([own], _) | (_, [own]) => *own,
                (_, []) => {
                    let count = same_port.len();
                    return Err(failure!(
                        "none of the {count} entries with port {port} is a local address: see --cluster-announce-ip"
                    ));
                }
                _ => {
                    return Err(failure!("several addresses match this node's port {port}: see --cluster-announce-ip"));
                }
            }
        }
    };
    Ok(NodeId(own as u64 + 1))
}

/// Resolves the IP address at which clients reach this node, or returns an empty string. May block.
fn own_ip(members: &NodeList, config: &Config) -> String {
    let own = members.node(members.own);
    // Some systems resolve their own host name to a loopback address, which other machines cannot reach.
    let is_reachable = |ip: &IpAddr| own.is_loopback() || !(ip.is_loopback() || ip.is_unspecified());
    let ip = look_up(&own.host).into_iter().chain(bound_ips(config)).find(is_reachable);
    ip.map(|ip| ip.to_string()).unwrap_or_default()
}

/// Returns whether this server announces or listens on the host in `address`.
fn has_host(address: &ListedNode, config: &Config) -> bool {
    let announced = [setting::CLUSTER_ANNOUNCE_IP, setting::CLUSTER_ANNOUNCE_HOSTNAME]
        .map(|name| config.value(name).to_lowercase());
    let listens = |ip: IpAddr| bound_ips(config).any(|bound| bound == ip || bound.is_unspecified());
    announced.contains(&address.host) || address.ip().is_some_and(|ip| listens(ip) && Runtime::has_address(ip))
}

fn initial_node_list(nodes: Vec<ListedNode>, own: NodeId) -> NodeList {
    let mut members = NodeList::founding(Program::Server, nodes, own);
    members.groups = many_groups();
    members
}

/// Loads the cluster secrets from `cluster-secret-file`, if set.
pub(in crate::clustering) fn guard_of(config: &Config) -> Result<Guard, ServerError> {
    let file = config.value(setting::CLUSTER_SECRET_FILE);
    if file.is_empty() { Ok(Guard::default()) } else { Guard::open(Program::Server, Path::new(&file)) }
}

/// Returns the administrator passwords, any of which authorizes a server to join.
pub(crate) fn passwords_of(commands: &CommandTable, users: &UserSet) -> Passwords {
    Passwords(admin_hashes(commands, users))
}

/// Like [`passwords_of`], but reads the users from the configuration.
pub(crate) fn passwords_at_start(commands: &'static CommandTable, config: &Config) -> Result<Passwords, ServerError> {
    let users = with_default(auth::file::at_start(commands, config)?, config.requirepass.reveal());
    Ok(passwords_of(commands, &users))
}

/// Creates the client that sends this server's join requests.
pub(super) fn applicant<'g>(
    commands: &'static CommandTable,
    config: &Config,
    guard: &'g Guard,
) -> Result<Applicant<'g>, ServerError> {
    Ok(Applicant::new(Arc::new(config.clone()), guard, passwords_at_start(commands, config)?))
}

impl NodeSettings for Config {
    fn program(&self) -> Program {
        Program::Server
    }

    fn compatible_with(&self) -> Option<Release> {
        self.value(setting::COMPATIBLE_WITH)
    }

    fn rejoins(&self) -> bool {
        self.value(setting::CLUSTER_REJOIN)
    }

    fn first_nodes(&self) -> Result<Vec<ListedNode>, ServerError> {
        self.listed_nodes()
    }

    fn seed(&self) -> Result<Option<ListedNode>, ServerError> {
        let seed = Some(self.value(setting::CLUSTER_JOIN)).filter(|seed| !seed.is_empty());
        seed.map(|seed| ListedNode::parse(&seed).map_err(|why| why.about("cluster-join"))).transpose()
    }

    fn find_own(&self) -> Result<Option<NodeList>, ServerError> {
        let nodes = self.listed_nodes()?;
        if nodes.is_empty() {
            return Ok(None);
        }
        let own = find_own_entry(&nodes, self, &Machine { resolve: &look_up, is_local_ip: &Runtime::has_address });
        Ok(Some(initial_node_list(nodes, own.map_err(|why| why.about("cluster-nodes"))?)))
    }

    fn has_port(&self) -> bool {
        self.port != 0
    }

    /// Prefers an announced address, then a bound address, and falls back to `reached`.
    fn own_address(&self, reached: IpAddr) -> Result<ListedNode, ServerError> {
        let announced = [setting::CLUSTER_ANNOUNCE_HOSTNAME, setting::CLUSTER_ANNOUNCE_IP].map(|name| self.value(name));
        let is_routable = |ip: &IpAddr| !ip.is_loopback() && !ip.is_unspecified();
        // A local connection comes from 127.0.0.1 regardless of which address the server is bound to.
        let is_unbound = reached.is_loopback() && bound_ips(self).all(|ip| ip != reached && !ip.is_unspecified());
        let routable = bound_ips(self).find(is_routable);
        let first = bound_ips(self).next();
        let bound = if is_unbound { routable.or(first) } else { routable };
        let host = announced.into_iter().chain(bound.map(|ip| ip.to_string())).find(|host| !host.is_empty());
        let port = |settings: [Setting<u16>; 2], default: u64| {
            settings.into_iter().map(|setting| self.value(setting).into()).find(|port| *port != 0).unwrap_or(default)
        };
        let client_port = port([setting::CLUSTER_ANNOUNCE_PORT, setting::PORT], 0);
        let bus_port =
            port([setting::CLUSTER_ANNOUNCE_BUS_PORT, setting::CLUSTER_PORT], client_port + u64::from(PORT_OFFSET));
        ListedNode::at(&host.unwrap_or(reached.to_canonical().to_string()), client_port, Some(bus_port))
    }

    fn check_reach(&self, nodes: &NodeList) -> Result<(), ServerError> {
        let own = nodes.node(nodes.own);
        if self.value(setting::CLUSTER_SECRET_FILE).is_empty()
            && let Some(ListedNode { host, .. }) = nodes.open_address()
        {
            let is = if *host == own.host { "can be reached from other machines" } else { "is another machine" };
            return Err(failure!(
                "cluster-nodes: {host} {is}: nodes need --cluster-secret-file to authenticate each other"
            ));
        }

        if own.is_loopback() {
            return Ok(());
        }
        let is_local = |entry: &String| bind_ip(entry).is_ok_and(|ip| ip.to_canonical().is_loopback());
        if self.bind.iter().all(is_local) {
            let bind = self.bind.join(" ");
            return Err(failure!(
                "clients are redirected to {own}, but this server listens only on {bind}: add --bind"
            ));
        }

        // ACL users may provide passwords even if `requirepass` is unset.
        let has_users = !self.sources.users.is_empty() || !self.value(setting::ACLFILE).is_empty();
        if self.protected_mode && self.requirepass.is_empty() && !has_users {
            return Err("remote clients are refused without a password: set --requirepass, the same on all nodes, or \
                 --protected-mode no"
                .into());
        }
        Ok(())
    }

    fn is_here(&self, address: &ListedNode) -> bool {
        address.port == own_port(self) && has_host(address, self)
    }

    fn new_address(&self, stored: &NodeAddresses, own: &ListedNode) -> Result<Option<ListedNode>, ServerError> {
        // The operator may have edited an initial member's entry.
        let first = parse_nodes(&stored.admission.list)?;
        let listed = self.listed_nodes()?;
        let at = stored.admission.own.0 as usize - 1;
        let entry = listed.get(at).filter(|entry| listed.len() == first.len() && **entry != first[at]);
        if let Some(entry) = entry.filter(|entry| !stored.was_here || entry.ip().is_none() || self.is_here(entry)) {
            return Ok(Some(entry.clone()));
        }
        if !stored.was_here {
            return Ok(None);
        }

        let is_kept = |ip: &IpAddr| ip.is_loopback() || has_host(own, self);
        let moved = self.own_address(own.ip().filter(is_kept).unwrap_or(Ipv4Addr::UNSPECIFIED.into()))?;
        Ok(Some(if moved.port == own.port { ListedNode { host: moved.host, ..own.clone() } } else { moved }))
    }
}

impl Cluster {
    /// Waits until a listed name resolves to this machine, unless the data directory already identifies the node. A
    /// container's name can take a while to appear in DNS. Errors are left to [`open`](Self::open).
    pub(crate) async fn wait_for_name(commands: &'static CommandTable, config: &Config) {
        let dir = NodeDir::within(&config.data_dir);
        let mut names = config.listed_nodes().unwrap_or_default();
        names.retain(|entry| entry.ip().is_none() && entry.port == own_port(config));
        if names.is_empty() || !matches!((NodeAddresses::read(&dir), Admission::read(&dir)), (Ok(None), Ok(None))) {
            return;
        }
        let Ok(guard) = guard_of(config) else { return };
        let Ok(applicant) = applicant(commands, config, &guard) else { return };
        let started = Instant::now();
        let mut has_warned = false;

        while let Err(why) = applicant.find_own().await {
            let is_outsider =
                !dir.has_cluster() && applicant.is_outsider(&names, started.elapsed() > OUTSIDER_TIMEOUT).await;
            if is_outsider || started.elapsed() > RESOLVE_TIMEOUT {
                return;
            }
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(reason = %why, "waiting for this server's host name to resolve");
            }
            sleep(STARTUP_RESOLVE_INTERVAL).await;
        }
    }

    /// Periodically resolves this node's host name, if it has one, because DNS may be slow to pick up a new address.
    pub(crate) async fn follow_own_name(self: Arc<Self>, config: Arc<Config>) {
        while self.links.members().node(self.number).ip().is_none() {
            let members = self.links.members();
            let config = config.clone();
            match unblock("look-up", move || own_ip(&members, &config)).await {
                Ok(ip) if !ip.is_empty() => *self.own_ip.lock() = ip,
                _ => {}
            }
            sleep(RESOLVE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;
    use crate::user::set::parse_shared;
    use aidb_consensus::cluster::frames::format::Hello;
    use aidb_consensus::cluster::metadata::{ClusterMetadata, Member, NodeState};
    use aidb_engine::base::hash::hash64;

    /// Builds a node configuration. In the test network, `db1` to `db3` resolve to 10.0.0.1 to 10.0.0.3.
    fn config(settings: &[(&str, &str)]) -> Config {
        let mut config = Config::default();
        for (name, value) in settings {
            config.set(name, value).unwrap();
        }
        config
    }

    /// Parses the node list as if this machine's IP address were `own`.
    fn read(own: &str, config: &Config) -> Result<NodeList, String> {
        let resolve = |host: &str| {
            let known = host.strip_prefix("db").map(|number| format!("10.0.0.{number}"));
            known.as_deref().unwrap_or(host).parse().into_iter().collect()
        };
        let is_local_ip = |ip: IpAddr| ip.is_loopback() || ip.to_string() == own;
        let nodes = config.listed_nodes()?;
        let own = find_own_entry(&nodes, config, &Machine { resolve: &resolve, is_local_ip: &is_local_ip })?;
        Ok(initial_node_list(nodes, own))
    }

    #[test]
    fn node_ids_follow_list_order() {
        let read = |list: &str, port: &str| read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", port)]));
        let members = read("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003", "7002").unwrap();
        assert_eq!((members.own, members.others().collect::<Vec<_>>()), (NodeId(2), vec![NodeId(1), NodeId(3)]));
        assert_eq!(members.node(NodeId(3)).link_port, 17003);
        assert_eq!(members.name(NodeId(1)).len(), 40);
        assert_ne!(members.name(NodeId(1)), members.name(NodeId(2)));

        for (list, port, why) in [
            ("127.0.0.1:7001,127.0.0.1:7002", "7001", "1, or 3 to 7"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7002", "7001", "twice"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003", "6379", "--port 6379"),
            ("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:60000", "7001", "from 1 to 55535"),
            ("127.0.0.2:7001,127.0.0.3:7001,127.0.0.1:7002", "7001", "several"),
            ("db2:6379,db3:6379,db4:6379", "6379", "none of the 3 entries with port 6379 is a local address"),
            ("7001,7002,7003", "7001", "is not a valid address"),
            ("10.0.0.300:1,::1:2,db_1:3", "1", "10.0.0.300:1 is not a valid address"),
        ] {
            let refused = read(list, port).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn finds_own_entry_when_ports_are_equal() {
        let list = ("cluster-nodes", "db1:6379,DB2:6379,db3:6379@7000");
        for (own, settings, expected) in [
            ("10.0.0.2", &[][..], 2),
            ("172.17.0.5", &[("cluster-announce-ip", "db3")], 3),
            (
                "172.17.0.5",
                &[("cluster-announce-hostname", "db1"), ("port", "7777"), ("cluster-announce-port", "6379")],
                1,
            ),
        ] {
            let members = read(own, &config(&[&[list], settings].concat())).unwrap();
            assert_eq!(members.own, NodeId(expected));
            assert_eq!((&*members.node(NodeId(2)).host, members.node(NodeId(3)).link_port), ("db2", 7000));
        }

        let same_port = ("cluster-nodes", "127.0.0.1:7001,127.0.0.2:7001,127.0.0.3:7001");
        let members = read("10.0.0.1", &config(&[same_port, ("port", "7001"), ("bind", "127.0.0.2")])).unwrap();
        assert_eq!(members.own, NodeId(2));
    }

    #[test]
    fn membership_changes_preserve_the_list_hash() {
        let list = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
        let first = read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", "7001")])).unwrap();
        let member = |node| Member {
            token: 0,
            standing: NodeState::Active,
            since_ms: 1_801_353_600_000,
            name: first.name(node),
            address: first.node(node).to_string(),
        };
        let mut metadata = ClusterMetadata::bootstrap(4, 9, first.all().map(member).collect(), 32);
        assert_eq!(first.follow(&metadata).all().map(|node| first.name(node)).collect::<Vec<_>>().len(), 3);
        metadata.nodes.get_mut(&NodeId(2)).unwrap().standing = NodeState::Removed;
        metadata.nodes.insert(NodeId(4), Member { address: "db4:6379".to_owned(), ..member(NodeId(2)) });
        let members = first.follow(&metadata);
        assert_eq!(members.all().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(4)]);
        assert_eq!((members.hash(), &*members.node(NodeId(4)).host), (first.hash(), "db4"));
        assert!(members.farewell(NodeId(2)).unwrap().contains("on 2027-01-31"));
        assert_eq!(members.farewell(NodeId(4)), None);
    }

    #[test]
    fn list_hash_matches_earlier_releases() {
        let read = |list| read("10.0.0.1", &config(&[("cluster-nodes", list), ("port", "7001")])).unwrap();
        let members = read("127.0.0.1:7001 [::1]:7002,127.0.0.1:7003");
        assert_eq!(members.hash(), hash64(b"127.0.0.1:7001,[::1]:7002,127.0.0.1:7003", 0));
        let mut with_one_group = members.clone();
        with_one_group.groups = 1;
        assert_ne!(with_one_group.hash(), members.hash());
        assert_ne!(read("127.0.0.1:7001 [::1]:7002@1,127.0.0.1:7003").hash(), members.hash());
    }

    #[test]
    fn rejects_unreachable_configurations() {
        let list = ("cluster-nodes", "db1:6379,db2:6379,db3:6379");
        let secret = ("cluster-secret-file", "secret");
        let bind = ("bind", "10.0.0.1");
        let check = |settings: &[(&str, &str)]| {
            let config = config(settings);
            config.check_reach(&read("10.0.0.1", &config).unwrap())
        };
        let refused = |settings: &[(&str, &str)]| check(settings).unwrap_err().to_string();
        assert_eq!(
            refused(&[list, bind]),
            "cluster-nodes: db2 is another machine: nodes need --cluster-secret-file to authenticate each other"
        );
        assert_eq!(
            refused(&[list, secret]),
            "clients are redirected to db1:6379, but this server listens only on 127.0.0.1: add --bind"
        );
        assert!(refused(&[list, secret, bind]).starts_with("remote clients are refused without a password"));
        assert_eq!(check(&[list, secret, bind, ("requirepass", "secret")]), Ok(()));
        assert_eq!(check(&[list, secret, bind, ("protected-mode", "no")]), Ok(()));
        let ports = "10.0.0.1:6379,10.0.0.1:6380,10.0.0.1:6381";
        assert!(refused(&[("cluster-nodes", ports)]).contains("10.0.0.1 can be reached from other machines"));
        let local = "127.0.0.1:6379,localhost:6380,[::1]:6381";
        assert_eq!(check(&[("cluster-nodes", local)]), Ok(()));
    }

    /// Returns node 2's new address, given that it used to be `before`. 203.0.113.0/24 is reserved, so it is never
    /// local.
    fn address(before: &str, was_here: bool, settings: &[(&str, &str)]) -> String {
        let nodes = vec![(NodeId(2), before.to_owned(), String::new())];
        let list = format!("db1:6379,{before},db3:6379");
        let admission = Admission { own: NodeId(2), cluster: 7, groups: 32, list, nodes };
        let mut config = Config::default();
        for (name, value) in [("bind", "0.0.0.0")].iter().chain(settings) {
            config.set(name, value).unwrap();
        }
        NodeAddresses { admission, was_here }.members(&config).unwrap().node(NodeId(2)).to_string()
    }

    #[test]
    fn a_node_moves_when_it_has_lost_its_address() {
        assert_eq!(address("203.0.113.2:6379@7000", true, &[]), "0.0.0.0:6379@7000");
        assert_eq!(address("203.0.113.2:6379", true, &[("cluster-announce-ip", "203.0.113.9")]), "203.0.113.9:6379");
        assert_eq!(address("203.0.113.2:6379", true, &[("cluster-announce-ip", "203.0.113.2")]), "203.0.113.2:6379");
        assert_eq!(address("127.0.0.1:7002", true, &[("port", "7012"), ("bind", "127.0.0.1")]), "127.0.0.1:7012");
        assert_eq!(address("127.0.0.2:6379", true, &[("bind", "127.0.0.9")]), "127.0.0.9:6379");
    }

    #[test]
    fn host_names_and_nat_addresses_change_only_with_the_list() {
        for before in ["db2:6379", "203.0.113.2:6379"] {
            assert_eq!(address(before, false, &[]), before);
            let grown = format!("db1:6379,{before},db3:6379,db4:6379");
            assert_eq!(address(before, false, &[("cluster-nodes", &grown)]), before);
            assert_eq!(address(before, false, &[("cluster-nodes", "db1:6379,new:6379,db3:6379")]), "new:6379");
        }
    }

    fn passwords(lines: &str) -> Passwords {
        passwords_of(&COMMANDS, &parse_shared(&COMMANDS, lines.as_bytes()).unwrap())
    }

    #[test]
    fn only_an_administrator_adds_a_node() {
        let hello = Hello { version: 1, node: NodeId(0), list: 0, identity: 7, is_new: true, receiver: 0, clock_ms: 0 };
        let with = |password: &str| passwords(&format!("user default on >{password} ~* &* +@all")).proofs(&hello);
        let cluster =
            passwords("user default on nopass +ping\nuser app on >weak ~* +@read\nuser root on >strong +@all");
        assert!(cluster.admit(&hello, &with("strong")));
        assert!(!cluster.admit(&hello, &with("weak")) && !cluster.admit(&hello, &[]));
        assert!(
            !cluster.admit(&Hello { identity: 8, ..hello }, &with("strong")),
            "a proof must be bound to its sender"
        );
        assert!(passwords("user default on nopass ~* &* +@all").admit(&hello, &[]));
        let without_admin = passwords("user default off\nuser app on >weak ~* +@read");
        assert!(without_admin.admit(&hello, &with("weak")) && !without_admin.admit(&hello, &[]));
    }
}
