//! Starts and recovers a node that serves the Redis [`Databases`]. Nothing else in this layer needs the commands.

use std::sync::Arc;

use super::recovery::Recovery;
use super::{Failure, Membership, Program, Service};
use crate::command::Databases;
use crate::runtime::Platform;
use aidb_command::internal::{recount_copy, repair_copy};

impl<P: Platform> Membership<P> {
    /// Starts the node and its connections, with the `databases` of the first groups.
    pub fn start(
        self: &Arc<Self>,
        service: &Arc<impl Service<P> + 'static>,
        databases: Vec<Arc<Databases<P>>>,
    ) -> Result<(), Failure> {
        self.start_serving(&(service.clone() as _), databases.into_iter().map(|databases| databases as _).collect())
    }
}

impl<P: Platform> Recovery<'_, P> {
    /// Re-creates the cluster, unless this node has already recovered. Blocks.
    ///
    /// # Errors
    /// Fails if recovery is refused or on an I/O error. The message gives the remedy.
    pub fn run(self) -> Result<(), Failure> {
        let is_server = self.applicant.settings.program() == Program::Server;
        self.run_with(&|store, _, is_lossy| {
            if is_server {
                if is_lossy {
                    repair_copy(store)?;
                }
                // Recount, because `aidb repair` may have dropped some of the survivor's keys.
                recount_copy(&P::current(), store)?;
            }
            Ok(None)
        })
    }
}
