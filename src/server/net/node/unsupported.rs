//! Stubs for the `node` module on platforms without cluster support.

use std::sync::Arc;

use crate::Server;
use crate::clustering::Cluster;
use crate::error::ServerError;
pub(crate) use crate::session::serve as serve_client;
use crate::storage::Replicated;

pub(crate) fn replicated(cluster: Arc<Cluster>) -> Arc<dyn Replicated> {
    match *cluster {}
}

pub(crate) fn start(_: &Server) -> Result<(), ServerError> {
    Ok(())
}

pub(crate) fn awaits_replies(_: &Server) -> bool {
    false
}
