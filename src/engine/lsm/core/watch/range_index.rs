//! [`RangeIndex`] finds the watched ranges that a write touches, without visiting the others.
//!
//! Ranges are kept in sorted layers, within which they do not overlap. A lookup is one binary search per layer.
//! Watchers of the same range share an entry, so there are only about as many layers as ranges are nested.

use crate::base::concat_map::ConcatMap;
use crate::lsm::versions::db_iter::Bounds;

/// A non-empty range and its subscriptions.
pub(super) struct WatchedRange {
    keyspace: u32,
    pub(super) bounds: Bounds,
    pub(super) ids: Vec<usize>,
}

#[derive(Default)]
pub(super) struct RangeIndex(Vec<Vec<WatchedRange>>);

impl RangeIndex {
    pub(super) fn insert(&mut self, keyspace: u32, bounds: &Bounds, id: usize) {
        if !bounds.upper_bound().holds(&bounds.low) {
            return;
        }
        if let Some((layer, at)) = self.position(keyspace, bounds) {
            return self.0[layer][at].ids.push(id);
        }

        let range = WatchedRange { keyspace, bounds: bounds.clone(), ids: vec![id] };
        match self.0.iter_mut().find(|layer| overlapping(layer, keyspace, bounds).next().is_none()) {
            Some(layer) => layer.insert(seek(layer, keyspace, &bounds.low), range),
            None => self.0.push(vec![range]),
        }
    }

    pub(super) fn remove(&mut self, keyspace: u32, bounds: &Bounds, id: usize) {
        let Some((layer, at)) = self.position(keyspace, bounds) else { return };
        let layer = &mut self.0[layer];
        layer[at].ids.retain(|other| *other != id);
        if layer[at].ids.is_empty() {
            layer.remove(at);
            self.0.retain(|layer| !layer.is_empty());
        }
    }

    #[inline]
    pub(super) fn containing(&self, keyspace: u32, key: &[u8]) -> impl Iterator<Item = &WatchedRange> {
        self.0.iter().filter_map(move |layer| {
            let range = layer.get(seek(layer, keyspace, key))?;
            let low = range.bounds.low();
            (range.keyspace == keyspace && (low.is_empty() || low <= key)).then_some(range)
        })
    }

    pub(super) fn overlapping(&self, keyspace: u32, bounds: &Bounds) -> impl Iterator<Item = &WatchedRange> {
        self.0.iter().concat_map(move |layer| overlapping(layer, keyspace, bounds))
    }

    fn position(&self, keyspace: u32, bounds: &Bounds) -> Option<(usize, usize)> {
        self.0.iter().enumerate().find_map(|(number, layer)| {
            let at = seek(layer, keyspace, &bounds.low);
            let range = layer.get(at)?;
            (range.keyspace == keyspace && range.bounds == *bounds).then_some((number, at))
        })
    }
}

/// Returns the position of the first range that ends after `key`.
#[inline]
fn seek(layer: &[WatchedRange], keyspace: u32, key: &[u8]) -> usize {
    layer.partition_point(|range| {
        range.keyspace < keyspace || range.keyspace == keyspace && !range.bounds.upper_bound().holds(key)
    })
}

fn overlapping<'a>(
    layer: &'a [WatchedRange],
    keyspace: u32,
    bounds: &Bounds,
) -> impl Iterator<Item = &'a WatchedRange> {
    let following = layer[seek(layer, keyspace, &bounds.low)..].iter();
    following.take_while(move |range| range.keyspace == keyspace && bounds.upper_bound().holds(&range.bounds.low))
}
