//! [`IndexReader`]: reads the rows of an indexed map through its indexes.
//!
//! Three of the indexes sort like the keys, so a read through one of them is an ordinary read to the model. A missing or
//! stale entry then shows up as a missing or repeated row.

use super::indexed::{BY_GROUP, BY_ID, BY_TAG, IndexKey, Row, RowIndex, TAGS, group, seat};
use super::reader::{AsyncMapReader, CHANGED, MapReader, Rows};
use super::schema::{GROUP_KEYS, MapKey, map_key};
use crate::check::value::KeyId;
use crate::profile::engine::op::{Scan, Span};
use crate::profile::engine::space::{Bytes, Entries, Pair, Reader};
use aidb::async_db::AsyncIndexedView;
use aidb::typed::{IndexView, MapView};
use aidb::{Postcard, Readable, Result};
use aidb_sim::host::block_on;
use std::collections::BTreeSet;
use std::time::Duration;

/// An index key, and the key and value of its row.
type Found = (IndexKey, MapKey, Row);

/// The calls on the indexes of one handle.
pub(super) trait Indexes {
    /// Returns the reader for the calls that have no equivalent on an index.
    fn rows(&self) -> (&dyn Reader, &Rows);
    fn find(&self, index: RowIndex, key: IndexKey) -> Result<Option<(MapKey, Row)>>;
    /// Scans the keys of `scan` through [`BY_GROUP`] or [`BY_TAG`].
    fn scan(&self, by_group: bool, scan: &Scan, pair: Box<dyn FnMut(Found) -> Pair>) -> Result<Entries<'_>>;
    fn keys_reversed(&self, span: Span) -> Result<Vec<(IndexKey, MapKey)>>;
}

/// Opens an iterator over the keys of `$span`, given a blocking or async view of each index.
macro_rules! open_iterator {
    ($by:expr, $by_group:expr, $span:expr) => {{
        let Span { start, end, .. } = $span;
        match start.checked_sub(1) {
            _ if !$by_group && end == start + 1 => $by(BY_TAG).prefix(&(start,)),
            _ if !$by_group => $by(BY_TAG).prefix_range((start,)..(end,)),
            _ if start % GROUP_KEYS == 0 && end == start + GROUP_KEYS => $by(BY_GROUP).get_all(&group(start)),
            Some(below) => {
                $by(BY_GROUP).iter().after(&group(below), &map_key(below)).before(&group(end), &map_key(end))
            }
            None => $by(BY_GROUP).range(..=group(end)).before(&group(end), &map_key(end)),
        }
    }};
}

/// The method `by`, which each kind of handle has its own copy of.
type By<R> = fn(&MapView<MapKey, Row, Postcard, R>, RowIndex) -> IndexView<'_, IndexKey, MapKey, Row, Postcard>;

pub(super) struct BlockingIndexes<'a, R> {
    pub(super) rows: MapReader<'a, Row, R>,
    pub(super) by: By<R>,
}

impl<R: Readable> Indexes for BlockingIndexes<'_, R> {
    fn rows(&self) -> (&dyn Reader, &Rows) {
        (&self.rows, self.rows.rows)
    }

    fn find(&self, index: RowIndex, key: IndexKey) -> Result<Option<(MapKey, Row)>> {
        (self.by)(&self.rows.view, index).get(&key)
    }

    fn scan(&self, by_group: bool, scan: &Scan, mut pair: Box<dyn FnMut(Found) -> Pair>) -> Result<Entries<'_>> {
        let iterator = open_iterator!(|index| (self.by)(&self.rows.view, index), by_group, scan.span);
        Ok(Entries::BothEnds(Box::new(iterator.with_index_keys().map(move |found| found.map(&mut pair)))))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<(IndexKey, MapKey)>> {
        open_iterator!(|index| (self.by)(&self.rows.view, index), false, span).keys().rev().collect()
    }
}

pub(super) struct AsyncIndexes<'a> {
    pub(super) rows: AsyncMapReader<'a, Row>,
    pub(super) view: AsyncIndexedView<MapKey, Row, Postcard>,
}

impl Indexes for AsyncIndexes<'_> {
    fn rows(&self) -> (&dyn Reader, &Rows) {
        (&self.rows, self.rows.rows)
    }

    fn find(&self, index: RowIndex, key: IndexKey) -> Result<Option<(MapKey, Row)>> {
        self.rows.poller.finish(async || self.view.by(index).get(&key).await)
    }

    fn scan(&self, by_group: bool, scan: &Scan, pair: Box<dyn FnMut(Found) -> Pair>) -> Result<Entries<'_>> {
        let stream = open_iterator!(|index| self.view.by(index), by_group, scan.span).with_index_keys();
        let mut stream = if scan.is_reversed() { stream.rev() } else { stream };
        let read = async move |len| match len {
            1 => stream.next().await.into_iter().collect(),
            _ => stream.next_page(len).await,
        };
        self.rows.poller.pages(read, pair)
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<(IndexKey, MapKey)>> {
        block_on(open_iterator!(|index| self.view.by(index), true, span).rev().keys().next_page(usize::MAX))
    }
}

/// Answers every read that it can through an index.
pub(super) struct IndexReader<I>(pub(super) I);

impl<I: Indexes> Reader for IndexReader<I> {
    /// A row has only one of the tags. Its absence takes a single lookup to establish, because it may change meanwhile.
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        let rows = self.0.rows().1;
        for tag in 0..TAGS as u8 - 1 {
            if let Some((found, row)) = self.0.find(BY_TAG, (key, tag))? {
                let is_right = found == map_key(key) && row.tag() == tag;
                return Ok(Some(if is_right { rows.payload::<Row>(row) } else { CHANGED.to_vec() }));
            }
        }
        Ok(self.0.find(BY_ID, (key, 0))?.map(|(_, row)| rows.payload::<Row>(row)))
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        self.0.rows().0.multi_get(keys)
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        Ok(self.0.find(BY_ID, (key, 0))?.is_some())
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.0.rows().0.ttl(key)
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        self.0.rows().0.edge(back)
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.0.find(BY_GROUP, (u16::MAX, 0))?.is_none() && self.0.rows().0.is_empty()?)
    }

    fn len(&self) -> Result<Option<u64>> {
        self.0.rows().0.len()
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        let rows = self.0.rows().1.clone();
        let by_group = (scan.span.start + scan.span.end) % 2 == u16::from(scan.is_reversed());
        let mut seats = BTreeSet::new();
        let pair = move |(index_key, key, row): Found| {
            let expected = if by_group { group(row.id()) } else { (row.id(), row.tag()) };
            let is_right = index_key == expected && seat(row.step()).is_none_or(|seat| seats.insert(seat));
            let (key, payload) = rows.pair::<Row>((key, row));
            (key, if is_right { payload } else { CHANGED.to_vec() })
        };
        self.0.scan(by_group, scan, Box::new(pair))
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        Ok(self.0.keys_reversed(span)?.iter().map(|(_, key)| self.0.rows().1.raw_key(key)).collect())
    }
}
