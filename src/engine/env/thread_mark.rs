//! [`ThreadMark`]: lets a call find out whether it runs inside a callback, such as a transaction closure.
//!
//! A mark is an address within the object that invoked the callback, so it is unique while that object lives. A thread
//! has a set of marks, because callbacks of different databases can nest.

use super::Env;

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

/// Sets or clears a mark until it is dropped, which must happen on the same thread.
#[derive(Debug)]
#[must_use = "dropping it restores the previous state"]
pub struct ThreadMark<'a, E: Env> {
    env: &'a E,
    mark: usize,
    was_set: bool,
}

impl<'a, E: Env> ThreadMark<'a, E> {
    /// Gives the calling thread `mark`.
    pub fn set(env: &'a E, mark: usize) -> Self {
        ThreadMark { env, mark, was_set: env.with_thread_marks(|marks| marks.replace(mark, true)) }
    }

    /// Takes `mark` from the calling thread.
    pub fn clear(env: &'a E, mark: usize) -> Self {
        ThreadMark { env, mark, was_set: env.with_thread_marks(|marks| marks.replace(mark, false)) }
    }

    /// Returns whether the calling thread has `mark`.
    #[inline]
    pub fn is_set(env: &E, mark: usize) -> bool {
        env.with_thread_marks(|marks| marks.0.contains(&mark))
    }
}

impl<E: Env> Drop for ThreadMark<'_, E> {
    fn drop(&mut self) {
        self.env.with_thread_marks(|marks| marks.replace(self.mark, self.was_set));
    }
}
