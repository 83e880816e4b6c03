//! Prefetches the members that requests will look up, from disk or into the CPU cache. Prefetching never affects
//! replies.
//!
//! Hashes, sets and sorted sets build the store key of a member in the same way.

use super::member_table::format::put_member_key;
use super::packed::format::{DETACHED_SIZE, DetachedPart};
use crate::command::db::{Batch, Databases};
use crate::command::registry::Spec;
use crate::env::Env;

/// Minimum number of members worth prefetching.
const MEMBERS_MIN: usize = 4;

impl Spec {
    /// Returns a request's key and one member that it will look up.
    #[doc(hidden)]
    pub fn member<'a>(&self, args: &[&'a [u8]]) -> Option<(&'a [u8], &'a [u8])> {
        let member = match self.name {
            "hdel" | "hexists" | "hget" | "hincrby" | "hincrbyfloat" | "hmget" | "hmset" | "hset" | "hsetnx"
            | "hstrlen" => args.get(2),
            "sadd" | "sismember" | "smismember" | "srem" => args.get(2),
            "zmscore" | "zrank" | "zrem" | "zrevrank" | "zscore" => args.get(2),
            "zadd" | "zincrby" => args.last(),
            _ => None,
        };
        Some((args.get(1)?, member?))
    }
}

impl<E: Env> Databases<E> {
    /// Like [`prefetch`](Self::prefetch), but also prefetches one member of the collection.
    #[doc(hidden)]
    pub fn prefetch_member(&self, db: usize, key: &[u8], member: &[u8]) -> bool {
        self.prefetch_element(db, key, |raw, size| match size {
            DETACHED_SIZE => raw.extend_from_slice(&DetachedPart::Base.name()),
            _ => put_member_key(raw, member),
        })
    }
}

impl<E: Env> Batch<'_, E> {
    /// Prefetches members into the CPU cache if the leading `requests` target the same in-memory collection.
    #[doc(hidden)]
    pub fn warm_members<'a>(&mut self, db: usize, requests: impl Iterator<Item = (&'a Spec, &'a [&'a [u8]])> + Clone) {
        let lookups = requests.map_while(|(spec, args)| spec.member(args));
        let Some((key, _)) = lookups.clone().next() else { return };
        let members = lookups.map_while(|(other, member)| (other == key).then_some(member));
        if members.clone().nth(MEMBERS_MIN - 1).is_some() {
            self.warm_elements(db, key, members, put_member_key);
        }
    }
}
