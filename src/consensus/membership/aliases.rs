//! Keeps the released [`NodeList::of`] working, although its argument type belongs to a higher crate.

use super::node_list::NodeList;
use super::settings::NodeSettings;
use std::ops::Deref;

/// The server's `Config`, or a pointer to it, which a `&Config` parameter would accept by coercion.
pub trait ServerConfig {
    fn node_settings(&self) -> &dyn NodeSettings;
}

impl<P: Deref<Target: ServerConfig>> ServerConfig for P {
    fn node_settings(&self) -> &dyn NodeSettings {
        (**self).node_settings()
    }
}

impl NodeList {
    /// Reads the node list from `config`, if it has one. May block to resolve host names.
    ///
    /// # Errors
    /// Fails if the list is invalid or does not include this server.
    pub fn of(config: &impl ServerConfig) -> Result<Option<Self>, String> {
        Ok(config.node_settings().find_own()?)
    }
}
