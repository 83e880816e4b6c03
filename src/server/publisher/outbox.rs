//! [`Outbox`]: holds messages until a majority has confirmed their writes.
//!
//! A batch queues its messages after its writes, while still holding its locks. A group's confirmation therefore covers
//! every entry queued before it was requested, regardless of which session requested it.
//!
//! **Invariant:** an entry leaves after all earlier ones of its group, and of its client. **Tripped by**
//! `cluster_messages_by_session`. **Checked by** `messages_wait_for_earlier_ones_of_their_client_until_those_are_lost`.

use std::collections::{BTreeSet, VecDeque};

use super::Post;

/// A slot group during one of this node's leader terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) group: usize,
    /// How many times the group's databases have been reopened.
    pub(super) opening: u64,
}

struct Entry {
    number: u64,
    client: u64,
    /// `None` for a `PUBLISH`, which waits only for the same client's earlier messages.
    source: Option<Source>,
    is_confirmed: bool,
    posts: Vec<Post>,
}

/// A queue of messages waiting for their writes to commit.
#[derive(Default)]
pub(super) struct Outbox {
    entries: VecDeque<Entry>,
    last_number: u64,
    /// The latest opening from which an entry was dropped.
    lossy_opening: Option<u64>,
}

impl Outbox {
    pub(super) fn push(&mut self, client: u64, source: Option<Source>, posts: Vec<Post>) {
        self.last_number += 1;
        self.entries.push_back(Entry {
            number: self.last_number,
            client,
            source,
            is_confirmed: source.is_none(),
            posts,
        });
    }

    pub(super) fn has_client(&self, client: u64) -> bool {
        self.entries.iter().rev().any(|entry| entry.client == client)
    }

    /// Returns the last entry's number, or `None` if the outbox is empty.
    pub(super) fn last(&self) -> Option<u64> {
        self.entries.back().map(|entry| entry.number)
    }

    /// Returns whether every entry since this opening of the only group has been sent.
    pub(super) fn has_sent_all(&self, opening: u64) -> bool {
        self.entries.is_empty() && self.lossy_opening < Some(opening)
    }

    pub(super) fn groups(&self) -> BTreeSet<usize> {
        self.entries.iter().filter_map(|entry| Some(entry.source?.group)).collect()
    }

    /// Marks entries from the `confirmed` sources as committed up to `last`, and returns those ready to send. Drops
    /// unconfirmed entries from past leader terms, because the outcome of their writes is unknown.
    pub(super) fn take(&mut self, confirmed: &[Source], last: u64, has_ended: impl Fn(Source) -> bool) -> Vec<Post> {
        let mut posts = Vec::new();
        let mut waiting_sources = BTreeSet::new();
        let mut waiting_clients = BTreeSet::new();
        self.entries.retain_mut(|entry| {
            entry.is_confirmed |=
                entry.number <= last && entry.source.is_some_and(|source| confirmed.contains(&source));
            let is_blocked = waiting_clients.contains(&entry.client)
                || entry.source.is_some_and(|source| waiting_sources.contains(&source));
            let waits = if entry.is_confirmed { is_blocked } else { !entry.source.is_some_and(&has_ended) };
            if waits {
                waiting_sources.extend(entry.source);
                waiting_clients.insert(entry.client);
            } else if entry.is_confirmed {
                posts.append(&mut entry.posts);
            } else {
                self.lossy_opening = self.lossy_opening.max(entry.source.map(|source| source.opening));
            }
            waits
        });
        posts
    }

    /// Removes one client's entries, bypassing the ordering. Used only by a planted bug.
    pub(super) fn take_of(&mut self, client: u64) -> Vec<Post> {
        let (taken, others) = std::mem::take(&mut self.entries).into_iter().partition(|entry| entry.client == client);
        self.entries = others;
        taken.into_iter().flat_map(|entry| entry.posts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Source = Source { group: 0, opening: 1 };
    const B: Source = Source { group: 1, opening: 1 };

    /// Builds an outbox in which each message's payload is its sequence number.
    fn outbox(entries: &[(u64, Option<Source>)]) -> Outbox {
        let mut outbox = Outbox::default();
        for ((client, source), text) in entries.iter().zip(1..) {
            outbox.push(*client, *source, vec![Post::event(b"c", &[text])]);
        }
        outbox
    }

    fn texts(posts: &[Post]) -> Vec<u8> {
        posts.iter().map(|post| post.message.text[0]).collect()
    }

    #[test]
    fn confirmation_releases_earlier_messages_from_any_client() {
        let mut outbox = outbox(&[(1, Some(A)), (2, Some(B)), (3, Some(A)), (4, Some(A))]);
        assert_eq!(texts(&outbox.take(&[A], 3, |_| false)), [1, 3]);
        assert_eq!(texts(&outbox.take(&[A, B], 4, |_| false)), [2, 4]);
    }

    #[test]
    fn messages_wait_for_earlier_ones_of_their_client_until_those_are_lost() {
        let mut outbox = outbox(&[(1, Some(B)), (1, None), (1, Some(A)), (2, Some(A))]);
        assert!(outbox.take(&[A], 4, |_| false).is_empty());
        assert_eq!(texts(&outbox.take(&[], 4, |source| source == B)), [2, 3, 4]);
        assert_eq!(outbox.last(), None);
        assert!(!outbox.has_sent_all(B.opening) && outbox.has_sent_all(B.opening + 1));
    }
}
