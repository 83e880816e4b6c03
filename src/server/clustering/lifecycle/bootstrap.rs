//! Bootstrap: an [idle](crate::clustering::idle) server joins a cluster or creates one.
//!
//! | when an idle server | it |
//! |---|---|
//! | gets `CLUSTER MEET` from a client | asks that server to admit it |
//! | is invited by a node that got `CLUSTER MEET` | asks that node to admit it |
//! | is asked to admit another server | creates a one-node cluster, which the other server joins on retry |
//!
//! Two servers may ask each other simultaneously, and a server may be told to meet itself. The one with the lower
//! random number then creates the cluster. A failed bootstrap is logged and leaves the server idle. The result is
//! persisted in the data directory by `join`.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use bytes::Bytes;
use tokio::io::{AsyncWriteExt, BufReader};

use super::settings::{applicant, guard_of};
use crate::clustering::idle::{Introductions, link_port};
use crate::clustering::node::Cluster;
use crate::clustering::{Guard, NodeDir, Sockets};
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::table::CommandTable;
use aidb_consensus::cluster::frames::format::FrameKind;
use aidb_consensus::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_consensus::membership::address::ListedNode;
use aidb_consensus::membership::bus::frame::{HELLO_TIME, read_hello, write_frame};
use aidb_consensus::membership::bus::passwords::UNPROVEN;
use aidb_consensus::membership::bus::request::read_request;
use aidb_consensus::membership::bus::transport::reason;
use aidb_consensus::membership::join::{Applicant, read_application};
use aidb_consensus::membership::node_list::Admission;
use aidb_consensus::membership::{NodeSettings, Program, join};
use aidb_consensus::runtime::Listener;
use aidb_consensus::runtime::Stream;
use aidb_consensus::runtime::tasks::timeout;
use aidb_env::NodeId;

/// What an idle server does after handling a request.
enum NextStep {
    StayIdle,
    Join(ListedNode),
    /// Create a new cluster, using this as the node's address.
    CreateCluster(ListedNode),
}

/// An attempt to join a cluster.
type JoinAttempt<'a> = Pin<Box<dyn Future<Output = Result<Admission, ServerError>> + Send + 'a>>;

/// The cluster bus listener and secret that an idle server uses to accept peers.
pub(crate) struct BootstrapListener {
    listener: Sockets,
    guard: Guard,
}

impl Cluster {
    /// Binds the bootstrap listener. Returns `None` unless the server should start idle.
    ///
    /// # Errors
    /// Fails if the directory holds other data, the secret is unreadable, or the cluster bus port is in use.
    pub(crate) fn bootstrap_listener(config: &Config) -> Result<Option<BootstrapListener>, ServerError> {
        let has_configured_peers =
            [setting::CLUSTER_NODES, setting::CLUSTER_JOIN].into_iter().any(|name| !config.value(name).is_empty());
        if !config.is_in_cluster() || has_configured_peers || NodeDir::within(&config.data_dir).has_cluster() {
            return Ok(None);
        }
        crate::clustering::data_dir_check::check(config)?;
        if config.port == 0 {
            return Err("cluster-enabled: CLUSTER MEET needs a --port; set one, or use --cluster-nodes".into());
        }
        let port = Some(link_port(config)).filter(|port| *port != 0);
        let port = port.ok_or("cluster-enabled: nodes need a --port from 1 to 55535, or a --cluster-port")?;
        let listener = Sockets::bind(&config.bind, port);
        let listener = listener.map_err(|why| failure!("{why} (cluster bus): see --cluster-port"))?;
        Ok(Some(BootstrapListener { listener, guard: guard_of(config)? }))
    }
}

impl BootstrapListener {
    /// Waits until this server joins or creates a cluster, and records the membership in the data directory.
    ///
    /// # Errors
    /// Fails if the data directory is not writable.
    pub(crate) async fn hold(
        self,
        commands: &'static CommandTable,
        config: &Config,
        introductions: &mut Introductions,
    ) -> Result<(), ServerError> {
        let dir = NodeDir::within(&config.data_dir);
        let applicant = applicant(commands, config, &self.guard)?;
        let mut joining: Option<(ListedNode, JoinAttempt<'_>)> = None;
        loop {
            let seed = joining.as_ref().map(|(seed, _)| seed.clone());
            let next = tokio::select! {
                biased;
                Some(joined) = async { Some(joining.as_mut()?.1.as_mut().await) } => match joined {
                    Ok(admission) => return admission.write(&dir),
                    Err(why) => {
                        tracing::error!(error = %why, "cannot create or join a cluster");
                        joining = None;
                        NextStep::StayIdle
                    }
                },
                Some(address) = introductions.0.recv(), if seed.is_none() => NextStep::Join(address),
                Ok(accepted) = self.listener.accept() => {
                    let from = accepted.1.ip();
                    answer_request(&applicant, config, seed.as_ref(), &self.listener, accepted).await.unwrap_or_else(|error| {
                        if let Some(why) = reason(&error) {
                            tracing::warn!(%from, reason = %why, "refused a connection");
                        }
                        NextStep::StayIdle
                    })
                }
            };

            match next {
                NextStep::StayIdle => {}
                NextStep::Join(seed) => joining = Some((seed.clone(), Box::pin(applicant.join_at(seed)))),
                NextStep::CreateCluster(own) => return join::found(&dir, &own),
            }
        }
    }
}

/// Answers another server's request. `seed` is the server that this one is currently trying to join.
async fn answer_request(
    applicant: &Applicant<'_>,
    config: &Config,
    seed: Option<&ListedNode>,
    listener: &Sockets,
    (stream, from): (Stream, SocketAddr),
) -> io::Result<NextStep> {
    let local_ip = listener.address_of(&stream)?.ip();
    let mut wire = BufReader::new(applicant.guard.accept(Box::new(stream), from.ip()).await?);
    let other = read_hello(&mut wire).await?;
    let is_trusted =
        !applicant.guard.accepts_plain() || applicant.passwords.admit(&other.hello, &other.credentials.proofs);
    let mut own = applicant.hello();
    own.credentials.proofs.clear();
    write_frame(&mut wire, FrameKind::Hello, &own.encode()).await?;
    wire.flush().await?;
    let (kind, data) = timeout(HELLO_TIME, read_request(&mut wire)).await??;
    let address_for = |other: ListedNode| {
        let own = config.own_address(local_ip)?;
        applicant.check_reach(&own, &other).map(|()| own)
    };
    let invitation = std::str::from_utf8(&data).ok().map(ListedNode::parse);
    let retry = Outcome::Elsewhere(NodeId(0));
    let answered = match (kind, read_application(Program::Server, &data), invitation) {
        (RequestKind::Join, ..) if !is_trusted => Err(UNPROVEN.into()),
        (RequestKind::Join, Some((token, other)), _)
            if seed.is_none_or(|seed| *seed == other && applicant.token <= token) =>
        {
            address_for(other).map(|own| (retry, NextStep::CreateCluster(own)))
        }
        (RequestKind::Invite, _, Some(Ok(other))) if seed.is_none() => {
            address_for(other.clone()).map(|_| (Outcome::Done(Bytes::new()), NextStep::Join(other)))
        }
        _ => Ok((retry, NextStep::StayIdle)),
    };
    let (outcome, next) = answered.unwrap_or_else(|why| (Outcome::Refused(why.into()), NextStep::StayIdle));
    write_frame(&mut wire, FrameKind::Reply, &outcome.encode()).await?;
    wire.flush().await.map(|()| next)
}
