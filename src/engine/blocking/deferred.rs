//! [`Deferred`]: lets an async task own a value whose destructor uses the environment.

use aidb_env::{Env, threads};
use std::fmt;
use std::ops::Deref;

/// A value that is dropped on a worker thread if its owner [may not block](aidb_env::threads::may_block), and in place otherwise.
pub(crate) struct Deferred<T: Send + 'static> {
    value: Option<T>,
    env: Env,
}

impl<T: Send + 'static> Deferred<T> {
    pub(crate) fn new(env: &Env, value: T) -> Deferred<T> {
        Deferred { value: Some(value), env: env.clone() }
    }

    pub(crate) fn into_inner(mut self) -> T {
        self.value.take().expect("present until dropped")
    }
}

impl<T: Send + 'static> Deref for Deferred<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.value.as_ref().expect("present until dropped")
    }
}

impl<T: Send + 'static> Drop for Deferred<T> {
    fn drop(&mut self) {
        if let Some(value) = self.value.take()
            && !threads::may_block()
        {
            // If no thread starts, the value is dropped with the job.
            let _ = self.env.spawn_blocking(Box::new(move || drop(value)));
        }
    }
}

impl<T: fmt::Debug + Send + 'static> fmt::Debug for Deferred<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
