//! [`ListedNode`]: a node's address as it appears in a node list.

use std::net::{IpAddr, SocketAddr};

use super::Failure;
use crate::failure;
use aidb_env::Env;

/// Default offset from the client port to the cluster bus port.
pub const PORT_OFFSET: u16 = 10_000;

/// A node list entry: `HOST:PORT` or `HOST:PORT@LINK_PORT`. A node that serves no clients uses one port for both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedNode {
    /// An IP address or a lowercase host name.
    pub host: String,
    /// The client port.
    pub port: u16,
    /// The cluster bus port.
    pub link_port: u16,
}

impl ListedNode {
    /// Parses a server address.
    pub fn parse(text: &str) -> Result<ListedNode, Failure> {
        let (address, link_port) = text.split_once('@').map_or((text, None), |(address, port)| (address, Some(port)));
        let invalid_address =
            || failure!("{text} is not a valid address; expected a list such as db1:6379,db2:6379,db3:6379");
        let (host, port) = host_and_port(address).ok_or_else(invalid_address)?;
        let link_port = match link_port {
            Some(link_port) => link_port.parse().ok(),
            None => port.checked_add(PORT_OFFSET),
        };
        let Some(link_port) = link_port.filter(|link_port| port != 0 && *link_port != 0 && *link_port != port) else {
            let max_port = u16::MAX - PORT_OFFSET;
            return Err(failure!(
                "{text}: the cluster bus uses the port + {PORT_OFFSET}; use a port from 1 to {max_port}, or \
                 HOST:PORT@PORT_FOR_NODES"
            ));
        };
        Ok(ListedNode { host, port, link_port })
    }

    /// Parses the address of a node that only has a bus port.
    #[cfg(target_os = "linux")]
    pub(crate) fn without_clients(text: &str) -> Result<ListedNode, Failure> {
        let address = host_and_port(text).filter(|(_, port)| *port != 0);
        let (host, port) = address
            .ok_or_else(|| failure!("{text:?} is not a valid address; expected one such as db1:7000 or [::1]:7000"))?;
        Ok(ListedNode { host, port, link_port: port })
    }

    /// Builds an entry from a host and its ports. By default, the bus port is derived from the client port.
    pub fn at(host: &str, port: u64, link_port: Option<u64>) -> Result<ListedNode, Failure> {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        ListedNode::parse(&format!("{host}:{port}{}", link_port.map(|port| format!("@{port}")).unwrap_or_default()))
    }

    /// Returns the IP address, or `None` for a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Replaces an unspecified address with `ip`, the address from which the node connected.
    #[cfg(target_os = "linux")]
    pub fn seen_at(self, ip: IpAddr) -> ListedNode {
        match self.ip().is_some_and(|listed| listed.is_unspecified()) {
            true => ListedNode { host: ip.to_canonical().to_string(), ..self },
            false => self,
        }
    }

    /// Returns whether this is a loopback address.
    #[cfg(target_os = "linux")]
    pub fn is_loopback(&self) -> bool {
        self.ip().map_or(self.host == "localhost", |ip| ip.to_canonical().is_loopback())
    }
}

impl std::fmt::Display for ListedNode {
    /// Formats the entry in node list syntax. Released versions hash this text.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.ip() {
            Some(ip) => write!(f, "{}", SocketAddr::new(ip, self.port))?,
            None => write!(f, "{}:{}", self.host, self.port)?,
        }
        match self.port == self.link_port || self.port.checked_add(PORT_OFFSET) == Some(self.link_port) {
            true => Ok(()),
            false => write!(f, "@{}", self.link_port),
        }
    }
}

fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match unbracketed.unwrap_or(host).parse::<IpAddr>() {
        Ok(ip) if ip.is_ipv6() == unbracketed.is_some() => ip.to_string(),
        Err(_) if unbracketed.is_none() && is_host_name(host) => host.to_ascii_lowercase(),
        _ => return None,
    };
    Some((host, port.parse().ok()?))
}

/// Returns whether `host` looks like a valid host name.
fn is_host_name(host: &str) -> bool {
    const BYTES_MAX: usize = 253;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c);
    // Require a letter in the last label, so that a malformed IPv4 address is not mistaken for a name.
    let has_letter =
        host.trim_end_matches('.').rsplit('.').next().is_some_and(|last| last.contains(char::is_alphabetic));
    host.len() <= BYTES_MAX && host.chars().all(is_allowed) && has_letter && !host.starts_with(['.', '-'])
}

/// Parses a list of server addresses.
pub fn parse_nodes(text: &str) -> Result<Vec<ListedNode>, Failure> {
    parse_list(text, ListedNode::parse)
}

pub(super) fn parse_list(
    text: &str,
    parse: impl Fn(&str) -> Result<ListedNode, Failure>,
) -> Result<Vec<ListedNode>, Failure> {
    let mut nodes: Vec<ListedNode> = Vec::new();
    for entry in text.split([',', ' ']).filter(|entry| !entry.is_empty()) {
        let node = parse(entry)?;
        if nodes.iter().any(|other| (&other.host, other.port) == (&node.host, node.port)) {
            return Err(failure!("{entry} is listed twice"));
        }
        nodes.push(node);
    }
    match nodes.len() {
        0 | 1 | 3..=7 => Ok(nodes),
        count => Err(failure!("{count} nodes are listed, but a cluster needs 1, or 3 to 7")),
    }
}

/// Parses one address from the `bind` setting.
///
/// # Errors
/// Fails if the entry is not an IP address.
pub fn bind_ip(entry: &str) -> Result<IpAddr, Failure> {
    match entry.trim_start_matches('-') {
        "*" => Ok([0; 4].into()),
        "::*" => Ok([0; 16].into()),
        "localhost" => Ok([127, 0, 0, 1].into()),
        ip => ip.parse().map_err(|_| failure!("--bind {ip}: not an IP address; for example 127.0.0.1, ::1 or *")),
    }
}

/// Generates a server's client-visible node name: 40 random hexadecimal digits.
pub fn random_name() -> String {
    (0..3).map(|_| format!("{:016x}", Env::current().rand_u64())).collect::<String>()[..40].to_owned()
}
