//! [`RecentKills`]: applies `CLIENT KILL` to connections that had no session when it ran.
//!
//! A connection that is between leaders appears in no client list, so the leader remembers its term's filters and
//! checks each connection against them when it resumes. A filter is recorded before the clients are listed, and a
//! connection is checked after its state is restored, so at least one of the two sees the other.

use std::collections::VecDeque;

use crate::clients::Client;
use crate::clients::filter::{ClientFilter, FilterPurpose, FilterScope};
use aidb_env::Mono;
use aidb_env::Mutex;

/// Maximum size of the remembered filters. The oldest are dropped first.
const BYTES_MAX: usize = 256 << 10;

/// One `CLIENT KILL` command.
pub(crate) struct Kill {
    pub(crate) term: u64,
    pub(crate) caller: u64,
    /// Clients with this ID or a higher one connected after the command.
    pub(crate) next_client_id: u64,
    /// The filter options, which must be valid.
    pub(crate) options: Vec<Vec<u8>>,
}

impl Kill {
    fn bytes(&self) -> usize {
        size_of::<Kill>() + self.options.iter().map(|option| size_of::<Vec<u8>>() + option.len()).sum::<usize>()
    }

    fn matches(&self, client: &Client, now: Mono) -> bool {
        let scope = FilterScope { purpose: FilterPurpose::Kill, databases: usize::MAX, is_user: &|_| true };
        let options: Vec<&[u8]> = self.options.iter().map(Vec::as_slice).collect();
        client.id < self.next_client_id
            && ClientFilter::parse(&scope, &options).is_ok_and(|filter| filter.matches(client, self.caller, now))
    }
}

#[derive(Default)]
struct Queue {
    kills: VecDeque<Kill>,
    bytes: usize,
}

/// The latest `CLIENT KILL` commands that this node has executed as the leader.
#[derive(Default)]
pub(crate) struct RecentKills(Mutex<Queue>);

impl RecentKills {
    pub(crate) fn record(&self, kill: Kill) {
        let mut queue = self.0.lock();
        queue.bytes += kill.bytes();
        queue.kills.push_back(kill);
        while queue.bytes > BYTES_MAX
            && let Some(oldest) = queue.kills.pop_front()
        {
            queue.bytes -= oldest.bytes();
        }
    }

    /// Returns whether a command in `term` would have killed the resumed `client`.
    pub(crate) fn match_resumed(&self, client: &Client, term: u64, now: Mono) -> bool {
        self.0.lock().kills.iter().any(|kill| kill.term == term && kill.matches(client, now))
    }
}
