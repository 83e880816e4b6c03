//! [`ThreadMark`]: lets a call find out whether it runs inside a callback, such as a transaction closure.
//!
//! A mark is an address within the object that invoked the callback, so it is unique while that object lives. A thread
//! has a set of marks, because callbacks of different databases can nest.

use crate::simulation;
use crate::thread_locals::MARKS;

/// The marks of one thread.
#[derive(Debug, Default)]
pub struct ThreadMarks(smallvec::SmallVec<usize, 4>);

impl ThreadMarks {
    /// Adds or removes `mark`, and returns whether it was present.
    fn replace(&mut self, mark: usize, is_set: bool) -> bool {
        let position = self.0.iter().position(|other| *other == mark);
        match position {
            Some(position) if !is_set => _ = self.0.swap_remove(position),
            None if is_set => self.0.push(mark),
            _ => {}
        }
        position.is_some()
    }
}

/// Calls `access` with the calling thread's marks.
#[inline]
fn with_marks(access: impl Fn(&mut ThreadMarks) -> bool) -> bool {
    if let Some(simulator) = simulation::running() {
        return simulator.with_thread_marks(&access);
    }
    // A thread that is exiting may have dropped its marks, and is outside any callback by then.
    MARKS.try_with(|marks| access(&mut marks.borrow_mut())).unwrap_or(false)
}

/// Sets or clears a mark until it is dropped, which must happen on the same thread.
#[derive(Debug)]
#[must_use = "dropping it restores the previous state"]
pub struct ThreadMark {
    mark: usize,
    was_set: bool,
}

impl ThreadMark {
    /// Gives the calling thread `mark`.
    pub fn set(mark: usize) -> Self {
        ThreadMark { mark, was_set: with_marks(|marks| marks.replace(mark, true)) }
    }

    /// Takes `mark` from the calling thread.
    pub fn clear(mark: usize) -> Self {
        ThreadMark { mark, was_set: with_marks(|marks| marks.replace(mark, false)) }
    }

    /// Returns whether the calling thread has `mark`.
    #[inline]
    pub fn is_set(mark: usize) -> bool {
        with_marks(|marks| marks.0.contains(&mark))
    }
}

impl Drop for ThreadMark {
    fn drop(&mut self) {
        with_marks(|marks| marks.replace(self.mark, self.was_set));
    }
}
