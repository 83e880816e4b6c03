//! [`QueryDef`]: a query with a typed argument and reply.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use crate::replicated::client::queries::run_query;
use crate::replicated::{AsyncReplicated, Call, Cluster, Replicated, View};
use aidb_engine::base::{Error, Result};

type Query<A, R> = Box<dyn Fn(&View, A) -> Result<R> + Send + Sync>;

/// The name of a query, with its argument type `A` and its reply type `R`. Usually a constant.
///
/// A query runs on the node that asks, so its types need no codec, and an upgrade of other nodes does not affect it.
pub struct QueryDef<'a, A, R> {
    name: &'a str,
    types: PhantomData<fn(A) -> R>,
}

impl<'a, A, R> QueryDef<'a, A, R> {
    /// Defines the query `name`.
    pub const fn new(name: &'a str) -> Self {
        QueryDef { name, types: PhantomData }
    }

    /// Returns the name.
    pub const fn name(&self) -> &'a str {
        self.name
    }
}

impl Cluster {
    /// Adds a typed query for [`ask`](Replicated::ask). It runs as a [`query`](Self::query) does.
    pub fn define_query<A: 'static, R: 'static>(
        mut self,
        query: QueryDef<'_, A, R>,
        run: impl Fn(&View, A) -> Result<R> + Send + Sync + 'static,
    ) -> Cluster {
        self.typed_queries.insert(query.name.to_owned(), Arc::new(Box::new(run) as Query<A, R>));
        self
    }
}

impl Replicated {
    /// Runs a [typed query](Cluster::define_query) on a view that includes every acknowledged write.
    ///
    /// # Errors
    /// Same as [`query`](Self::query).
    pub fn ask<A: Send + 'static, R: Send + 'static>(&self, query: QueryDef<'_, A, R>, argument: A) -> Result<R> {
        self.calls.ask(query, argument).wait()
    }
}

impl AsyncReplicated {
    /// Starts an [`ask`](Replicated::ask).
    pub fn ask<A: Send + 'static, R: Send + 'static>(&self, query: QueryDef<'_, A, R>, argument: A) -> Call<R> {
        let name = query.name.to_owned();
        let defined = self.shared.cluster.typed_queries.get(&name).cloned();
        let Some(run) = defined.and_then(|run| run.downcast::<Query<A, R>>().ok()) else {
            return Call::failed(Error::invalid_argument(format_args!(
                "this node has no query {name:?} with these types: register it with Cluster::define_query"
            )));
        };

        let shared = self.shared.clone();
        self.read_view(
            size_of::<A>(),
            |view| async move { run_query(&shared, name, move || run(&view, argument)).await },
        )
    }
}

impl<A, R> Copy for QueryDef<'_, A, R> {}

impl<A, R> Clone for QueryDef<'_, A, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<A, R> fmt::Debug for QueryDef<'_, A, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueryDef").field(&self.name).finish()
    }
}
