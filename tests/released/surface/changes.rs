//! Calls that must still compile for the signatures in `changes.txt`. The generated program starts with this file.

use aidb::server::NodeList;
use aidb::server::config::Config;
use std::sync::Arc;

fn node_list_of(mut config: Config, boxed: Box<Config>, shared: Arc<Config>) -> [Result<Option<NodeList>, String>; 6] {
    let pointer: fn(&Config) -> _ = NodeList::of;
    [
        pointer(&config),
        NodeList::of(&config),
        NodeList::of(&&config),
        NodeList::of(&mut config),
        NodeList::of(&boxed),
        NodeList::of(&shared),
    ]
}
