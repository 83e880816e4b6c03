//! [`Deferred`]: lets an async task own a value whose destructor uses the environment.

use crate::env::Env;
use std::fmt;
use std::ops::Deref;

/// A value that is dropped on a worker thread if its owner [may not block](Env::may_block), and in place otherwise.
pub(crate) struct Deferred<T: Send + 'static, E: Env> {
    value: Option<T>,
    env: E,
}

impl<T: Send + 'static, E: Env> Deferred<T, E> {
    pub(crate) fn new(env: &E, value: T) -> Deferred<T, E> {
        Deferred { value: Some(value), env: env.clone() }
    }

    pub(crate) fn into_inner(mut self) -> T {
        self.value.take().expect("present until dropped")
    }
}

impl<T: Send + 'static, E: Env> Deref for Deferred<T, E> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().expect("present until dropped")
    }
}

impl<T: Send + 'static, E: Env> Drop for Deferred<T, E> {
    fn drop(&mut self) {
        if let Some(value) = self.value.take()
            && !self.env.may_block()
        {
            // If no thread starts, the value is dropped with the job.
            let _ = self.env.spawn_blocking(Box::new(move || drop(value)));
        }
    }
}

impl<T: fmt::Debug + Send + 'static, E: Env> fmt::Debug for Deferred<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
