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

fn hidden_types_keep_their_auto_traits() {
    use aidb::{aof, env, lsm};
    use std::panic::{RefUnwindSafe, UnwindSafe};
    fn thread_safe<T: Send + Sync + Unpin>() {}
    fn unwind_safe<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}

    thread_safe::<aof::Log<env::StdEnv>>();
    unwind_safe::<(aof::Append, aof::Appended, aof::Find, aof::Frame, aof::FrameKind)>();
    unwind_safe::<(aof::LogOptions, aof::SegmentInfo, env::Underway)>();
    unwind_safe::<(lsm::DamagedTable, lsm::DiskLimit, lsm::DiskUsage, lsm::GateEvent, lsm::Mark)>();
}

fn versioned_needs_no_argument(versioned: &aidb::replicated::Versioned) -> aidb::Value {
    let aidb::replicated::Versioned { value, .. } = versioned.clone();
    value
}
