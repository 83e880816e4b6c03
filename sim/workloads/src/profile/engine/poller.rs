//! [`Poller`]: drives the futures of one async step on the client's fiber, and drops some at a random await point.
//!
//! **Tripped by** `async_cancelled_page_lost`.

use super::op::Scan;
use super::space::{Entries, Pair};
use aidb::Result;
use aidb::env::Env;
use aidb_env::hooks;
use aidb_sim::Simulated;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::{block_on, world};
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

pub(super) struct Poller {
    cancels: bool,
    random: RefCell<Salted>,
}

impl Poller {
    /// `salt` should come from the step, so that shrinking a case does not change its choices.
    pub(super) fn new(cancels: bool, salt: u64) -> Poller {
        Poller { cancels, random: RefCell::new(Salted::new(salt)) }
    }

    pub(super) fn cancels(&self) -> bool {
        self.cancels
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        self.random.borrow_mut().pick(choices)
    }

    pub(super) fn one_in(&self, n: u64) -> bool {
        self.random.borrow_mut().one_in(n)
    }

    /// Chooses how many times to poll the next future before dropping it. `None` lets it complete.
    pub(super) fn polls_max(&self) -> Option<u32> {
        self.cancels.then(|| self.pick(&[0, 1, 1, 1, 1, 2, 2, 3]))
    }

    /// Drives `future` until it completes, or drops it and returns `None` after `polls_max` polls.
    pub(super) fn drive<F: Future>(&self, future: F, polls_max: Option<u32>) -> Option<F::Output> {
        let mut future = pin!(future);
        if polls_max == Some(0) {
            return None;
        }

        let mut polls = 0;
        let output = block_on(poll_fn(|context| {
            polls += 1;
            match future.as_mut().poll(context) {
                Poll::Pending if Some(polls) == polls_max => Poll::Ready(None),
                poll => poll.map(Some),
            }
        }));
        if output.is_none() {
            self.after_cancel();
        }
        output
    }

    fn after_cancel(&self) {
        hooks::reached("async.cancelled");
        // The job may be queued, running or finished by the time its future is dropped.
        let delay_log2 = self.random.borrow_mut().below(24);
        if delay_log2 < 12 {
            Env::current().sleep(Duration::from_micros(1 << delay_log2));
        }
    }

    /// Runs a cancel-safe call, and repeats it if it was cancelled.
    pub(super) fn finish<T>(&self, mut call: impl AsyncFnMut() -> T) -> T {
        let first = self.drive(call(), self.polls_max());
        first.unwrap_or_else(|| block_on(call()))
    }

    pub(super) fn entries<'a, T: 'a>(
        &'a self,
        mut stream: aidb::async_db::Scan<T>,
        scan: &Scan,
        pair: impl Fn(T) -> Pair + 'a,
    ) -> Result<Entries<'a>> {
        if scan.is_reversed() {
            stream = stream.rev();
        }
        if scan.skips_cache {
            stream = stream.without_caching();
        }
        let read = async move |len| match len {
            1 => stream.next().await.into_iter().collect(),
            _ => stream.next_page(len).await,
        };
        self.pages(read, pair)
    }

    /// Reads a stream in pages and single entries. The first page is read at once, because it fixes the stream's view.
    pub(super) fn pages<'a, T: 'a>(
        &'a self,
        mut read: impl AsyncFnMut(usize) -> Result<Vec<T>> + 'a,
        mut pair: impl FnMut(T) -> Pair + 'a,
    ) -> Result<Entries<'a>> {
        // The database is so small that, with the default chunk size, nearly every scan would have only one await
        // point.
        let chunk_bytes = self.pick(&[1, 1, 300, 1 << 20]);
        let node = Env::current().process().node;
        world().machines.borrow_mut().get(node).limits.insert("async.chunk_bytes", chunk_bytes);

        let mut has_ended = false;
        let mut next_page = move || -> Result<Vec<T>> {
            // A short page must be the last one.
            let page_len = self.pick(&[1, 3, 20]);
            let page = if has_ended { Ok(Vec::new()) } else { self.finish(async || read(page_len).await) };
            has_ended = !page.as_ref().is_ok_and(|page| page.len() == page_len);
            page
        };

        let mut page = next_page()?.into_iter();
        Ok(Entries::OneWay(Box::new(std::iter::from_fn(move || {
            if page.len() == 0 {
                match next_page() {
                    Ok(next) => page = next.into_iter(),
                    Err(error) => return Some(Err(error)),
                }
            }
            page.next().map(|entry| Ok(pair(entry)))
        }))))
    }
}
