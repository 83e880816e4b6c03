//! Background errors. Each is returned to one caller and also kept in a list.
//!
//! The flusher and the background thread add errors. The next append, flush or close returns the oldest one that was
//! not returned yet. Appends check one flag. Errors that lose no record, such as a failed upload, are only listed.

use crate::aof::knobs;
use crate::base::Error;
use aidb_env::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

/// A store's background errors.
pub(super) struct Errors {
    unreported: AtomicBool,
    lists: Mutex<Lists>,
}

#[derive(Default)]
struct Lists {
    unreported: VecDeque<Error>,
    kept: VecDeque<Error>,
    total: u64,
}

impl Lists {
    fn keep(&mut self, error: Error) {
        self.total += 1;
        push_bounded(&mut self.kept, error);
    }
}

fn push_bounded(list: &mut VecDeque<Error>, error: Error) {
    if knobs::ERRORS_KEPT_MAX.is_reached(list.len()) {
        list.pop_front();
    }
    list.push_back(error);
}

impl Default for Errors {
    fn default() -> Errors {
        Errors { unreported: AtomicBool::new(false), lists: Mutex::new(Lists::default()) }
    }
}

impl Errors {
    /// Records an error and queues it for the next caller.
    pub(super) fn push(&self, error: Error) {
        let lists = &mut *self.lists.lock();
        push_bounded(&mut lists.unreported, error.clone());
        lists.keep(error);
        self.unreported.store(true, Ordering::Release);
    }

    /// Records an error without returning it to any caller.
    pub(super) fn keep(&self, error: Error) {
        self.lists.lock().keep(error);
    }

    /// Returns true if an error is waiting to be reported.
    #[inline]
    pub(super) fn has_unreported(&self) -> bool {
        self.unreported.load(Ordering::Relaxed)
    }

    /// Takes the oldest unreported error.
    #[cold]
    pub(super) fn take(&self) -> Option<Error> {
        let mut lists = self.lists.lock();
        let error = lists.unreported.pop_front();
        self.unreported.store(!lists.unreported.is_empty(), Ordering::Release);
        error
    }

    /// Returns the listed errors, oldest first.
    pub(super) fn kept(&self) -> Vec<Error> {
        self.lists.lock().kept.iter().cloned().collect()
    }

    /// Returns the total number of errors.
    pub(super) fn total(&self) -> u64 {
        self.lists.lock().total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_is_reported_once_and_the_latest_are_kept() {
        let errors = Errors::default();
        assert!(!errors.has_unreported() && errors.take().is_none());
        for number in 0..100 {
            errors.push(Error::invalid_argument(number));
        }
        assert!(errors.has_unreported());
        assert_eq!((errors.total(), errors.kept().len()), (100, knobs::ERRORS_KEPT_MAX.get()));
        let reported = std::iter::from_fn(|| errors.take()).count();
        assert_eq!(
            (reported, errors.has_unreported(), errors.kept().len()),
            (knobs::ERRORS_KEPT_MAX.get(), false, knobs::ERRORS_KEPT_MAX.get())
        );
        errors.keep(Error::closed());
        assert_eq!(
            (errors.has_unreported(), errors.total(), errors.kept().len()),
            (false, 101, knobs::ERRORS_KEPT_MAX.get())
        );
    }
}
