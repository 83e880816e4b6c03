//! Stubs for the `node` module on platforms without cluster support.

use std::sync::Arc;

use crate::server::Server;
use crate::server::cluster::Cluster;
use crate::server::error::ServerError;
pub(crate) use crate::server::session::serve as serve_client;
use crate::server::storage::Replicated;

pub(crate) fn replicated(cluster: Arc<Cluster>) -> Arc<dyn Replicated> {
    match *cluster {}
}

pub(crate) fn start(_: &Server) -> Result<(), ServerError> {
    Ok(())
}

pub(crate) fn awaits_replies(_: &Server) -> bool {
    false
}
