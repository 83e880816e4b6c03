//! Loads the records of a batch into the processor's cache before its commands run.
//!
//! A lookup among many keys spends most of its time on cache misses, one after the other. Lookups that begin together overlap them.
//! Only storage in memory is warmed. On disk, sessions prefetch the keys that need the device.

use super::{Batch, records};
use crate::command::registry::Spec;
use crate::env::Env;

/// Fewer different keys are not worth it, and more would push each other out of the cache.
const KEYS_MIN: usize = 3;
const KEYS_MAX: usize = 1024;
/// The keys whose lookups begin together.
const TOGETHER: usize = 32;
/// Hashing a longer key once more takes as long as its misses.
const KEY_BYTES_MAX: usize = 128;

impl<E: Env> Batch<'_, E> {
    /// Prepares the lookups of `requests` in database `db`. It changes nothing.
    #[doc(hidden)]
    pub fn warm<'r>(&mut self, db: usize, requests: impl Iterator<Item = (&'r Spec, &'r [&'r [u8]])>) {
        let count = self.stripes.len();
        let Some(memory) = (count >= KEYS_MIN).then(|| self.databases.store.in_memory()).flatten() else { return };
        let (epoch, mut ranges) = (self.ctx(db).epoch, Vec::with_capacity(count));
        let raw = &mut self.plan.work.raw;
        raw.clear();
        for (spec, args) in requests {
            spec.key_positions(args, &mut |at| {
                let (key, start) = (args[at], raw.len());
                if ranges.len() < KEYS_MAX && key.len() <= KEY_BYTES_MAX {
                    records::put_record_key(raw, epoch, records::position(key, records::key_hash(key)), key);
                    ranges.push(start..raw.len());
                }
            });
        }
        let keys: Vec<&[u8]> = ranges.into_iter().map(|range| &raw[range]).collect();
        keys.chunks(TOGETHER).for_each(|keys| memory.warm(keys));
    }
}
