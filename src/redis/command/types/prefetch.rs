//! Prefetches the members that requests will look up, from disk or into the CPU cache. Prefetching never affects
//! replies.
//!
//! Hashes, sets and sorted sets build the store key of a member in the same way.

use super::member_table::format::put_member_key;
use super::packed::format::{DETACHED_SIZE, DetachedPart};
use super::zset::{self, format::Keys};
use crate::command::db::{Batch, Databases};
use crate::command::registry::Spec;

/// Minimum number of members worth prefetching.
const MEMBERS_MIN: usize = 4;
/// Maximum number of pops to prefetch for, and the size below which a sorted set stays in the CPU cache anyway.
const POPS_MAX: usize = 32;
const POPPED_SET_LEN_MIN: u64 = 8192;

impl Spec {
    /// Returns a request's key and one member that it will look up.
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

    /// Returns the key of a request that pops one member of a sorted set, and whether it takes the last one.
    fn single_pop<'a>(&self, args: &[&'a [u8]]) -> Option<(&'a [u8], bool)> {
        match (self.name, args) {
            ("zpopmin", [_, key]) => Some((key, false)),
            ("zpopmax", [_, key]) => Some((key, true)),
            _ => None,
        }
    }
}

impl Databases {
    /// Like [`prefetch`](Self::prefetch), but also prefetches one member of the collection.
    pub fn prefetch_member(&self, db: usize, key: &[u8], member: &[u8]) -> bool {
        self.prefetch_element(db, key, |raw, size| match size {
            DETACHED_SIZE => raw.extend_from_slice(&DetachedPart::Base.name()),
            _ => put_member_key(raw, member),
        })
    }
}

impl Batch<'_> {
    /// Prefetches members into the CPU cache if the leading `requests` target the same in-memory collection.
    pub fn warm_members<'a>(&mut self, db: usize, requests: impl Iterator<Item = (&'a Spec, &'a [&'a [u8]])> + Clone) {
        let lookups = requests.clone().map_while(|(spec, args)| spec.member(args));
        let Some((key, _)) = lookups.clone().next() else {
            return self.warm_pops(db, requests.map_while(|(spec, args)| spec.single_pop(args)));
        };
        let members = lookups.map_while(|(other, member)| (other == key).then_some(member));
        if members.clone().nth(MEMBERS_MIN - 1).is_some() {
            self.warm_elements(db, key, members, put_member_key);
        }
    }

    /// Prefetches the members that the leading `pops` will remove, if they take from the same end of one large set.
    fn warm_pops<'a>(&mut self, db: usize, mut pops: impl Iterator<Item = (&'a [u8], bool)>) {
        let Some(first @ (key, from_end)) = pops.next() else { return };
        let count = 1 + pops.take(POPS_MAX - 1).take_while(|pop| *pop == first).count();
        if count >= MEMBERS_MIN
            && let Some(elements) = self.elements_in_place(db, key)
            && elements.len >= POPPED_SET_LEN_MIN
        {
            zset::warm_outermost(&elements.index, &Keys::new(elements.prefix.to_vec()), count, from_end);
        }
    }
}
