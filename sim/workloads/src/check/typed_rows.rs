//! [`TypedHistory`]: a model of two replicated typed maps, which retains their rows after every log entry.
//!
//! It decodes the log by the documented key layout, without the product's code. Every put writes a unique number.
//!
//! | subject | rule | violation |
//! |---|---|---|
//! | a write | an acknowledged one took effect once, during its call; a refused one never does | `wrong-outcome` |
//! | an update, a command | it saw the value that its put replaced | `wrong-outcome` |
//! | an untyped range delete | it leaves the maps alone | `wrong-outcome` |
//! | a read, a view | it has the rows of an entry during its call, or of its revision | `wrong-read` |
//! | another value type | it reads no row | `wrong-read` |
//! | a watch | it yields the next write to its map | `wrong-change` |
//! | a mirror | it has the rows of both maps after one entry, which for its latest read is during the call | `wrong-mirror` |

use super::replicated::{Finding, revision_at};
use aidb::replicated::Revision;
use aidb_consensus::cluster::format::{Write, writes};
use aidb_consensus::raft::Entry;
use aidb_engine::base::coding::Decoder;
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the store keys of typed maps.
pub(super) const MAP_PREFIX: &[u8] = b"k\xffaidb-maps\0";
pub(crate) const MAP_NAMES: [&str; 2] = ["left", "right"];

/// The values by the position of the map and the key.
pub(crate) type TypedRows = BTreeMap<(usize, u8), u32>;

/// What a write has done to the keys of one map.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RowChange {
    Put(u8, u32),
    Delete(Vec<u8>),
}

#[derive(Default)]
pub(crate) struct TypedHistory {
    last_index: u64,
    has_maps: bool,
    rows: TypedRows,
    /// The rows after each entry that has changed them, with its index.
    states: Vec<(u64, TypedRows)>,
    changes: Vec<(Revision, usize, RowChange)>,
    /// For each committed value, the number of earlier states and the value that it has replaced.
    puts: BTreeMap<u32, (usize, Option<u32>)>,
    refused: BTreeSet<u32>,
    /// The values with a TTL, which a reader may miss just before their delete is logged.
    expiring: BTreeSet<u32>,
}

/// The keys that the workload uses.
pub(crate) const ROW_KEYS: std::ops::Range<u8> = 0..4;

fn store_key(map: usize, key: u8) -> Vec<u8> {
    let name = MAP_NAMES[map].as_bytes();
    [MAP_PREFIX, &[1, name.len() as u8], name, &[key]].concat()
}

impl TypedHistory {
    /// Returns the number of states so far.
    pub(crate) fn now(&self) -> usize {
        self.states.len()
    }

    pub(crate) fn covers(&self, revision: Revision) -> bool {
        revision <= revision_at(self.last_index + 1, 0)
    }

    pub(crate) fn announce_ttl(&mut self, value: u32) {
        self.expiring.insert(value);
    }

    /// Applies a log entry, unless another node has already applied it.
    pub(crate) fn apply(&mut self, entry: &Entry) -> Result<(), Finding> {
        if entry.mark.index <= self.last_index {
            return Ok(());
        }
        self.last_index = entry.mark.index;

        let changes_before = self.changes.len();
        for (count, write) in (1..).zip(writes(&entry.data).flatten()) {
            match write {
                Write::Put(MAP_PREFIX, _) => self.has_maps = true,
                Write::DeleteRange(from, to) if self.has_maps && from <= MAP_PREFIX && to > Some(MAP_PREFIX) => {
                    return Err(("wrong-outcome", "an untyped range delete covers the typed maps".to_owned()));
                }
                // A watch also reports an untyped range delete from before the first map.
                _ => {
                    for map in 0..MAP_NAMES.len() {
                        self.apply_write(map, write, revision_at(entry.mark.index, count))?;
                    }
                }
            }
        }
        if self.changes.len() > changes_before {
            self.states.push((entry.mark.index, self.rows.clone()));
        }
        Ok(())
    }

    fn apply_write(&mut self, map: usize, write: Write<'_>, revision: Revision) -> Result<(), Finding> {
        let is_written = |key: &u8| match write {
            Write::Put(stored, _) | Write::Delete(stored) => stored == store_key(map, *key),
            Write::DeleteRange(from, to) => (from..to.unwrap_or(b"l")).contains(&&store_key(map, *key)[..]),
        };
        let keys = Vec::from_iter(ROW_KEYS.filter(is_written));
        let change = match (write, &keys[..]) {
            (_, []) => return Ok(()),
            (Write::Put(_, value), [key, ..]) => {
                let value = Decoder::new(value).varint().expect("a postcard number") as u32;
                let replaced = self.rows.insert((map, *key), value);
                if self.refused.contains(&value) || self.puts.insert(value, (self.now(), replaced)).is_some() {
                    return Err(("wrong-outcome", format!("typed put {value} took effect twice, or was rejected")));
                }
                RowChange::Put(*key, value)
            }
            _ => {
                self.rows.retain(|(owner, key), _| *owner != map || !keys.contains(key));
                RowChange::Delete(keys)
            }
        };
        self.changes.push((revision, map, change));
        Ok(())
    }

    /// Checks an acknowledged put that started at `began`, and has `seen` the old value if it reads one.
    pub(crate) fn check_put(&self, value: u32, began: usize, seen: Option<Option<u32>>) -> Result<(), Finding> {
        let Some((_, replaced)) = self.puts.get(&value).filter(|(at, _)| *at >= began) else {
            return Err(("wrong-outcome", format!("typed put {value} was acknowledged but is missing from the log")));
        };
        match seen {
            Some(seen) if !self.may_show(*replaced, seen) => {
                Err(("wrong-outcome", format!("typed put {value} saw {seen:?}, but replaced {replaced:?}")))
            }
            _ => Ok(()),
        }
    }

    /// Checks a put that must never take effect.
    pub(crate) fn check_refusal(&mut self, value: u32) -> Result<(), Finding> {
        self.refused.insert(value);
        match self.puts.contains_key(&value) {
            true => Err(("wrong-outcome", format!("typed put {value} was rejected but took effect"))),
            false => Ok(()),
        }
    }

    fn may_show(&self, stored: Option<u32>, seen: Option<u32>) -> bool {
        stored == seen || seen.is_none() && stored.is_some_and(|value| self.expiring.contains(&value))
    }

    /// Returns whether the rows that `is_read` selects were `seen` after `states` states.
    fn had(&self, states: usize, seen: &TypedRows, is_read: &dyn Fn(usize, u8) -> bool) -> bool {
        let stored = |row| states.checked_sub(1).and_then(|last| self.states[last].1.get(&row).copied());
        let rows = (0..MAP_NAMES.len()).flat_map(|map| ROW_KEYS.map(move |key| (map, key)));
        rows.filter(|(map, key)| is_read(*map, *key)).all(|row| self.may_show(stored(row), seen.get(&row).copied()))
    }

    /// Returns whether the selected rows were `seen` at some point since `began`.
    pub(crate) fn has_had(&self, began: usize, seen: &TypedRows, is_read: &dyn Fn(usize, u8) -> bool) -> bool {
        (began..=self.now()).any(|states| self.had(states, seen, is_read))
    }

    /// Returns whether `seen` has the rows of a view's revision.
    pub(crate) fn is_at(&self, revision: Revision, seen: &TypedRows) -> bool {
        self.had(self.states.partition_point(|(index, _)| revision_at(*index, 0) < revision), seen, &|_, _| true)
    }

    /// Returns the first change to `map` after `revision`.
    pub(crate) fn next_change(&self, map: usize, after: Revision) -> Option<(Revision, RowChange)> {
        let next = self.changes.iter().find(|(revision, owner, _)| *revision > after && *owner == map);
        next.map(|(revision, _, change)| (*revision, change.clone()))
    }
}
