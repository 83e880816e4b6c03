//! [`ServerKeys`]: lets `aidb get` and `aidb scan` read a server's keys as Redis clients see them.

use aidb_engine::ReadOnly;
use aidb_env::Env;
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::command::db::format::LAYOUT_KEY;
use aidb_redis::command::format::Kind;
use aidb_redis::command::store::StoppedEngine;
use aidb_redis::command::{Failure, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The options for the data of a server.
#[derive(clap::Args)]
pub(crate) struct ServerView {
    /// For server data: the database number.
    #[arg(long, default_value_t = 0)]
    db: usize,
    /// For server data: reads internal records instead of Redis keys.
    #[arg(long, conflicts_with = "db")]
    raw: bool,
}

impl ServerView {
    /// Fails if corruption hides whether `view` is a server's database, where a missing record is not a missing key.
    pub(crate) fn check_layout(&self, view: &ReadOnly) -> Result<(), String> {
        if !self.raw {
            view.contains_key(LAYOUT_KEY).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// A read-only view of one numbered Redis database.
pub(crate) struct ServerKeys {
    snapshot: DatabaseSnapshot,
    db: usize,
}

fn error_text(failure: Failure) -> String {
    failure.into_error().to_string()
}

impl ServerKeys {
    /// Returns `None` if `view` is not a server's database, or if `--raw` is set.
    pub(crate) fn open(view: &ReadOnly, &ServerView { db, raw }: &ServerView) -> Result<Option<ServerKeys>, String> {
        if raw || !view.contains_key(LAYOUT_KEY).is_ok_and(|has| has) {
            return Ok(None);
        }
        let snapshot = DatabaseSnapshot::of(Arc::new(StoppedEngine(view.clone())), Env::current().wall().millis());
        let snapshot = snapshot.map_err(|error| format!("{error}; --raw reads the records"))?;
        match snapshot.sizes().count() {
            count if db < count => Ok(Some(ServerKeys { snapshot, db })),
            count => Err(format!("there is no database {db}: the server has {count}, numbered from 0")),
        }
    }

    /// Returns a string or a document verbatim, and other types with one element per line.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        let mut reply = Encoder::new(Protocol::Resp2);
        let read = self.snapshot.look(self.db, key, &mut |ctx, key| {
            let request: &[&[u8]] = match ctx.header(key)?.map(|header| header.kind) {
                None => return Ok(()),
                Some(Kind::String) => &[b"get", key],
                Some(Kind::List) => &[b"lrange", key, b"0", b"-1"],
                Some(Kind::Set) => &[b"smembers", key],
                Some(Kind::Zset) => &[b"zrange", key, b"0", b"-1", b"withscores"],
                Some(Kind::Hash) => &[b"hgetall", key],
                Some(Kind::Stream) => &[b"xrange", key, b"-", b"+"],
                Some(Kind::Json) => &[b"json.get", key],
                Some(Kind::Bloom) => &[b"bf.info", key],
            };
            let (run, spec) = find_command(request).expect("a valid request");
            ctx.command = spec.name;
            run(ctx, request, &mut reply)
        });
        read.map_err(error_text)?;
        if reply.is_empty() {
            return Ok(None);
        }
        Ok(Some(flatten_reply(reply.bytes()).join(&b'\n')))
    }

    /// Returns the first `limit` keys that pass `filter`, in sorted order. This scans the whole database, because the
    /// server stores keys in hash order.
    pub(crate) fn list(
        &self,
        filter: impl Fn(&[u8]) -> bool,
        limit: usize,
        reverse: bool,
    ) -> Result<Vec<(Vec<u8>, Kind)>, String> {
        let mut keys = BTreeMap::new();
        let visited = self.snapshot.visit(self.db, &mut |ctx, key| {
            if filter(key)
                && let Some(header) = ctx.header(key)?
            {
                keys.insert(key.to_vec(), header.kind);
            }

            if keys.len() > limit {
                if reverse {
                    keys.pop_first()
                } else {
                    keys.pop_last()
                };
            }
            Ok(())
        });
        visited.map_err(error_text)?;
        Ok(if reverse { keys.into_iter().rev().collect() } else { keys.into_iter().collect() })
    }

    /// Returns the value if it is a string, and otherwise its type name in parentheses.
    pub(crate) fn summary(&self, key: &[u8], kind: Kind) -> Result<Vec<u8>, String> {
        Ok(if kind == Kind::String { self.get(key)?.unwrap_or_default() } else { format!("({})", kind.name()).into() })
    }
}

/// Flattens a RESP2 reply into its strings and numbers.
fn flatten_reply(mut reply: &[u8]) -> Vec<&[u8]> {
    let mut scalars = Vec::new();
    while let Some(end) = reply.iter().position(|byte| *byte == b'\r') {
        let kind = reply[0];
        let line = &reply[1..end];
        reply = &reply[end + 2..];
        match (kind, String::from_utf8_lossy(line).parse::<usize>()) {
            (b'*', _) => {}
            (b'$', Ok(len)) => {
                scalars.push(&reply[..len]);
                reply = &reply[len + 2..];
            }
            (b'$', Err(_)) => scalars.push(b""),
            _ => scalars.push(line),
        }
    }
    scalars
}
