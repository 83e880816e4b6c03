//! [`ConcatMap`]: a `flat_map` that compiles quickly, for code off the request path.
//!
//! The standard adapter specializes `fold`, `try_fold` and `size_hint`, so each of its consumers instantiates about a
//! dozen functions. This one has only `next`, which all consumers share.

/// Adds [`concat_map`](Self::concat_map) to every iterator.
pub(crate) trait ConcatMap: Iterator + Sized {
    /// Yields the same items as `flat_map`, but has no size hint and cannot be reversed.
    fn concat_map<U: IntoIterator, F: FnMut(Self::Item) -> U>(self, expand: F) -> Concatenated<Self, F, U::IntoIter> {
        Concatenated { outer: self, expand, inner: None }
    }
}

impl<I: Iterator> ConcatMap for I {}

#[derive(Clone)]
pub(crate) struct Concatenated<I, F, U> {
    outer: I,
    expand: F,
    inner: Option<U>,
}

impl<I: Iterator, F: FnMut(I::Item) -> U, U: IntoIterator> Iterator for Concatenated<I, F, U::IntoIter> {
    type Item = U::Item;

    fn next(&mut self) -> Option<U::Item> {
        loop {
            if let Some(inner) = &mut self.inner
                && let Some(item) = inner.next()
            {
                return Some(item);
            }

            // Like `flat_map`, drop a finished iterator first, because it may hold a lock.
            self.inner = None;
            self.inner = Some((self.expand)(self.outer.next()?).into_iter());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_standard_flat_map() {
        for lengths in [&[][..], &[0], &[3], &[0, 0, 2, 0, 1, 4, 0]] {
            let expand = |(list, length): (usize, &usize)| (0..*length).map(move |index| (list, index));
            assert!(lengths.iter().enumerate().concat_map(expand).eq(lengths.iter().enumerate().flat_map(expand)));
        }
    }
}
