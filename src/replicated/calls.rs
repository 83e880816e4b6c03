//! [`AsyncReplicated`]: begins the calls of a handle. The blocking calls wait for these.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(doc)]
use super::Replicated;
use super::View;
use super::cluster::address;
use super::data::{check_size, checked};
use super::format::{Request, USER_KEYS, split_number, user_key};
use super::node::{GROUP, MapNode, Shared};
use super::promise::Call;
use crate::base::key::ValueKind;
use crate::base::{Error, Result};
use crate::cluster::bus::request::format::RequestKind;
use crate::cluster::format::{Write, begin_entry, put_write};
use crate::env::{Mono, StdEnv};
use crate::lsm::{Value, WriteBatch};
use crate::membership::changes::Unanswered;
use crate::runtime::Platform;
use crate::runtime::tasks::sleep;

/// The pause between two checks whether this node has applied an entry.
const APPLY_PAUSE: Duration = Duration::from_millis(1);

/// The calls of [`Replicated`] for `async` code, on any runtime; see [`Replicated::to_async`]. Cheap to clone.
///
/// A call begins when its method returns, and not when it is awaited. Writes take effect in that order, also through clones. A read sees a
/// write once that one's [`Call`] has ended. Errors are those of the blocking calls.
///
/// ```no_run
/// # async fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
/// let db = db.to_async();
/// let (first, second) = (db.put("state", "packed"), db.put("state", "shipped"));
/// second.await?;
/// first.await?;
/// assert_eq!(db.get("state").await?.unwrap(), b"shipped");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct AsyncReplicated<P: Platform = StdEnv>(pub(super) Arc<Shared<P>>);

/// Returns the writes of a batch as an entry, with the keys of the group.
fn entry_of(batch: &WriteBatch) -> Result<Vec<u8>> {
    batch.accepted()?;
    check_size(batch.bytes())?;
    let mut entry = begin_entry();
    for write in batch.iter() {
        let key = user_key(checked(write.key)?);
        match (write.keyspace, write.kind) {
            (0, ValueKind::Put) => put_write(&mut entry, Write::Put(&key, write.value)),
            (0, ValueKind::Delete) => put_write(&mut entry, Write::Delete(&key)),
            (0, ValueKind::RangeDelete) => {
                let end = if write.value.is_empty() { USER_KEYS.1.to_vec() } else { user_key(checked(write.value)?) };
                put_write(&mut entry, Write::DeleteRange(&key, Some(&end)));
            }
            _ => return Err(Error::invalid_argument("a replicated map has no keyspaces, merges or keys that expire")),
        }
    }
    Ok(entry)
}

impl<P: Platform> AsyncReplicated<P> {
    /// Begins a call with the bytes of its request. `convert` turns its reply into its outcome.
    fn begin<T: Send + 'static>(
        &self,
        writes: bool,
        request: Result<Vec<u8>>,
        convert: fn(Option<Vec<u8>>) -> T,
    ) -> Call<T, P> {
        let request = match request.and_then(|request| check_size(request.len()).map(|()| request)) {
            Ok(request) => request,
            Err(error) => return Call::failed(error),
        };
        let (promise, call) = Call::new();
        self.0.lane(writes).push(request, Box::new(move |reply| promise.keep(reply.map(convert))));
        call
    }

    /// Begins a [`get`](Replicated::get).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<Option<Value>, P> {
        let request = checked(key.as_ref()).map(|key| Request::Get(&user_key(key)).encode());
        self.begin(false, request, |value| value.map(Value::from))
    }

    /// Begins a [`put`](Replicated::put).
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<(), P> {
        let mut batch = WriteBatch::new();
        batch.put(key, value);
        self.write(batch)
    }

    /// Begins a [`delete`](Replicated::delete).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<(), P> {
        let mut batch = WriteBatch::new();
        batch.delete(key);
        self.write(batch)
    }

    /// Begins a [`write`](Replicated::write).
    pub fn write(&self, batch: WriteBatch) -> Call<(), P> {
        self.begin(true, entry_of(&batch).map(|entry| Request::Write(&entry).encode()), drop)
    }

    /// Begins a [`compare_and_set`](Replicated::compare_and_set).
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, old: Option<&[u8]>, new: Option<&[u8]>) -> Call<bool, P> {
        let request = checked(key.as_ref()).map(|key| Request::Swap { key: &user_key(key), old, new }.encode());
        self.begin(true, request, |differs| differs.is_none())
    }

    /// Begins a [`call`](Replicated::call).
    pub fn call(&self, name: &str, argument: impl AsRef<[u8]>) -> Call<Vec<u8>, P> {
        let request = Request::Command { name: name.as_bytes(), once: None, argument: argument.as_ref() };
        self.begin(true, Ok(request.encode()), Option::unwrap_or_default)
    }

    /// Begins a [`call_once`](Replicated::call_once).
    pub fn call_once(&self, key: impl AsRef<[u8]>, name: &str, argument: impl AsRef<[u8]>) -> Call<Vec<u8>, P> {
        let command = |once| Request::Command { name: name.as_bytes(), once: Some(once), argument: argument.as_ref() };
        self.begin(true, checked(key.as_ref()).map(|key| command(key).encode()), Option::unwrap_or_default)
    }

    /// Begins a [`snapshot`](Replicated::snapshot).
    pub fn snapshot(&self) -> Call<View, P> {
        let stopped = || Error::timed_out("the node has stopped before it had caught up with the leader");
        let ((promise, call), shared, since) = (Call::or_else(stopped), self.0.clone(), P::current().now());
        let finish = move |reply: Result<Option<Vec<u8>>>| {
            let index = reply.map(|index| index.as_deref().and_then(split_number).map_or(u64::MAX, |(index, _)| index));
            match index.and_then(|index| Ok((index, shared.node()?))) {
                Ok((index, node)) => {
                    let own = node.clone();
                    node.spawn("view", async move { promise.keep(own.view_at(index, since).await) });
                }
                Err(error) => promise.keep(Err(error)),
            }
        };
        self.0.lane(false).push(Request::Index.encode(), Box::new(finish));
        call
    }

    /// Begins a [`forget`](Replicated::forget).
    pub fn forget(&self, node: impl AsRef<str>) -> Call<(), P> {
        let (own, name) = match self.0.node().and_then(|own| Ok((own.name_of(node.as_ref())?, own))) {
            Ok((name, own)) => (own, name),
            Err(error) => return Call::failed(error),
        };
        let ((promise, call), node) = (Call::new(), own.clone());
        own.spawn("forget", async move {
            let changed = node.membership.request_change(RequestKind::Forget, name.as_bytes(), &mut false).await;
            promise.keep(changed.map_err(|why| match why {
                Unanswered::Refused(why) => Error::invalid_argument(why),
                Unanswered::Unknown => Error::unknown(node.obstacle()),
                Unanswered::NoLeader => Error::timed_out(node.obstacle()),
            }));
        });
        call
    }
}

impl<P: Platform> MapNode<P> {
    /// Returns a view once this node has applied the entry at `index`. The call was made at `since`.
    async fn view_at(&self, index: u64, since: Mono) -> Result<View> {
        // A node that leaves drops its data.
        let has_entry = || self.applied() >= index && self.membership.has_replica(GROUP);
        while P::current().now().since(since) < self.cluster.timeout {
            if let Some(Ok(view)) = has_entry().then(|| self.view()).filter(|_| has_entry()) {
                return Ok(view);
            }
            sleep::<P>(APPLY_PAUSE).await;
        }
        Err(Error::timed_out(format_args!("this node has not caught up with the leader in {:?}", self.cluster.timeout)))
    }

    /// Returns the name that the metadata has for the node at an address.
    fn name_of(&self, node: &str) -> Result<String> {
        let (wanted, members) = (address(node).map_err(Error::invalid_argument)?, self.membership.links.members());
        let found = members.all().find(|node| *members.node(*node) == wanted);
        found.map(|node| members.name(node)).ok_or_else(|| {
            let known: Vec<String> = members.all().map(|node| members.node(node).to_string()).collect();
            Error::not_found(format_args!("{wanted} is no node of this cluster, which has {}", known.join(", ")))
        })
    }
}

impl<P: Platform> fmt::Debug for AsyncReplicated<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncReplicated").field("dir", &self.0.dir).finish_non_exhaustive()
    }
}
