//! Replaces [`Cluster`] in builds without clusters. `cluster-nodes` is refused there, so no [`Cluster`] ever exists.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::server::idle::Introductions;
use crate::server::members::Members;
use crate::server::{Health, LeaseState, ListedNode, Report, Server, session};
use crate::base::Result;
use crate::command::Databases;
use crate::command::store::Store;
use crate::lsm::{Engine, WriteBatch};
use crate::persistence::rdb::SaveOptions;
use crate::server::auth::UserSet;
use crate::server::clients::Registration;
use crate::server::config::Config;
use crate::server::host::HostEnv;
use crate::server::storage::save::View;

/// A leadership; none exists here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderTerm {}

/// A pin of a leadership; none exists here.
#[derive(Clone, Debug)]
pub(crate) enum LeadPin {}

/// Writes to count copies of; none exist here.
pub(crate) enum Copied {}

/// A meeting of an idle server; none exists here.
pub(crate) enum Meeting {}

impl Meeting {
    pub(crate) async fn hold(self, _: &Config, _: &mut Introductions) -> Result<(), String> {
        match self {}
    }
}

/// Serves a new client.
pub(crate) async fn serve_client<IO>(server: Arc<Server>, registration: Registration, io: IO)
where
    IO: AsyncRead + AsyncWrite + Send + Unpin,
{
    session::serve(server, registration, io).await;
}

/// A node of a cluster; none exists here. The version for Linux documents each function.
pub(crate) enum Cluster {}

impl Cluster {
    pub(crate) fn open(_: HostEnv, config: &mut Config) -> Result<Option<Arc<Cluster>>, String> {
        match Members::are_in(config)? {
            true => Err("cluster-nodes: this build has no clusters, which need Linux".to_owned()),
            false => Ok(None),
        }
    }

    pub(crate) fn load_at_start(_: HostEnv, _: &Config) -> Result<(), String> {
        Ok(())
    }

    pub(crate) fn has_one_group(&self) -> bool {
        match *self {}
    }

    pub(crate) fn holds(&self, _: usize, _: LeaderTerm) -> bool {
        match *self {}
    }

    pub(crate) fn now_ms(&self) -> u64 {
        match *self {}
    }

    pub(crate) async fn disconnect(&self) {
        match *self {}
    }

    pub(crate) fn is_replaced(&self) -> bool {
        match *self {}
    }

    pub(crate) fn lease_state(&self) -> LeaseState {
        match *self {}
    }

    pub(crate) async fn wait_for_lease(&self) {
        match *self {}
    }

    pub(crate) fn pin_lead(&self, _: usize) -> Option<(LeaderTerm, LeadPin)> {
        match *self {}
    }

    pub(crate) async fn wait_for_name(_: &Config) {}

    pub(crate) async fn leave(self: &Arc<Self>) {
        match **self {}
    }

    pub(crate) fn groups(&self) -> usize {
        match *self {}
    }

    pub(crate) fn store(&self, _: usize) -> Arc<dyn Store> {
        match *self {}
    }

    pub(crate) fn engine(&self) -> &Engine<HostEnv> {
        match *self {}
    }

    pub(crate) fn start(&self, _: &Arc<Server>, _: Vec<Arc<Databases<HostEnv>>>) -> Result<(), String> {
        match *self {}
    }

    pub(super) fn master(&self) -> (Option<usize>, Report) {
        match *self {}
    }

    pub(crate) fn meeting(_: &Config) -> Result<Option<Meeting>, String> {
        Ok(None)
    }

    pub(crate) fn forget(&self, _: &[u8]) -> Result<(), String> {
        match *self {}
    }

    pub(super) fn invite(&self, _: &ListedNode) -> Result<(), String> {
        match *self {}
    }

    pub(crate) fn is_leaving(&self) -> bool {
        match *self {}
    }

    pub(crate) fn share_setting(&self, _: &str, _: Option<&str>) -> Result<(), String> {
        match *self {}
    }

    pub(crate) fn common_among(&self, _: &[(&str, &str)], _: &Config) -> Vec<(&'static str, String)> {
        match *self {}
    }

    pub(crate) fn share_settings(&self, _: &[(&str, String)]) -> Result<(), String> {
        match *self {}
    }

    pub(crate) fn share_libraries(
        &self,
        _: &dyn Fn() -> Result<WriteBatch, Vec<u8>>,
    ) -> Result<(), Vec<u8>> {
        match *self {}
    }

    pub(crate) fn kept_users(&self, _: &Config) -> Result<Option<UserSet>, String> {
        match *self {}
    }

    pub(crate) fn has_shared_users(&self) -> bool {
        match *self {}
    }

    pub(crate) fn share_users(
        &self,
        _: &[(&str, String)],
        _: impl FnMut(Option<&[u8]>) -> Result<Vec<u8>, Vec<u8>>,
    ) -> Result<(), Vec<u8>> {
        match *self {}
    }

    pub(super) fn health(&self) -> Health {
        match *self {}
    }

    pub(super) fn is_complete(&self) -> bool {
        match *self {}
    }

    pub(crate) fn report(&self) -> Report {
        match *self {}
    }

    pub(crate) fn lead(&self, _: usize) -> Option<LeaderTerm> {
        match *self {}
    }

    pub(crate) fn is_led(&self, _: usize) -> bool {
        match *self {}
    }

    pub(crate) fn moved(&self, _: u16, _: bool) -> String {
        match *self {}
    }

    pub(crate) fn elsewhere(&self, _: u16, _: bool) -> Option<String> {
        match *self {}
    }

    pub(crate) fn spread(&self, _: &[u8], _: &[u8]) {
        match *self {}
    }

    pub(crate) fn written(&self) -> Copied {
        match *self {}
    }

    pub(crate) fn copies(&self, _: &Copied) -> usize {
        match *self {}
    }

    pub(crate) async fn copied(&self, _: &Copied, _: usize) {
        match *self {}
    }

    pub(crate) async fn wait_for_leaders(&self, _: &[usize]) -> bool {
        match *self {}
    }

    pub(crate) fn leaderless(&self) -> Vec<usize> {
        match *self {}
    }

    pub(crate) async fn confirm_writes(&self, _: &[(usize, LeaderTerm)]) -> Vec<usize> {
        match *self {}
    }

    pub(crate) fn check_moments(&self) -> Result<(), String> {
        match *self {}
    }

    pub(crate) async fn moment(&self, _: SaveOptions) -> Result<View, String> {
        match *self {}
    }

    pub(crate) fn failure(&self) -> Option<String> {
        match *self {}
    }

    pub(crate) fn close(&self) -> Result<()> {
        match *self {}
    }
}
