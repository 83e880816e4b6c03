//! [`LockQueue`]: sessions wait here for keys that another batch has locked, and occupy no thread meanwhile.
//!
//! A session that blocks its thread makes the runtime start another one. On a hot key each client then has a thread, and most processor
//! time goes into switching among them. Here the end of a batch wakes the first session of the queue, and the runtime runs that next on the
//! same thread. So batches that conflict gather on one thread, while the others serve sockets and other keys.
//!
//! The queue only decides when a session tries again; the locks alone protect the data. It is for locks that are held briefly. Behind
//! a long holder a session gives up, and blocks its thread.
//!
//! **Tried, and worse:** only the first session waits for the locks, and wakes the next. New requests then overtake the whole queue, and p99
//! on a hot key is three times as high.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use super::LONG;
use crate::server::host::timeout;

/// The longest pause before each further try, in multiples of [`LONG`]. Only sessions report the end of their batches, while maintenance
/// and the stream of a master hold locks too. A holder that the system has merely preempted is back before the last try.
const PAUSES: [u32; 8] = [1, 1, 2, 2, 4, 4, 8, 8];

/// See the module.
#[derive(Default)]
pub(crate) struct LockQueue {
    len: AtomicUsize,
    batch_ended: Notify,
}

/// Counts a session until it is dropped.
struct Queued<'q>(&'q AtomicUsize);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl LockQueue {
    /// Waits behind earlier sessions until the caller's locks `are_free`. Returns false if that takes long.
    pub(crate) async fn wait(&self, mut are_free: impl FnMut() -> bool) -> bool {
        self.len.fetch_add(1, Ordering::SeqCst);
        let (_queued, mut turn) = (Queued(&self.len), pin!(self.batch_ended.notified()));
        for pause in PAUSES {
            if are_free() {
                return true;
            }
            if timeout(LONG * pause, turn.as_mut()).await.is_ok() {
                turn.set(self.batch_ended.notified());
            }
        }
        false
    }

    /// Reports that a batch has released its locks.
    #[inline]
    pub(crate) fn wake(&self) {
        if self.len.load(Ordering::SeqCst) > 0 {
            self.batch_ended.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::host::{Host, Runtime};

    #[test]
    fn a_session_that_nobody_wakes_tries_again_and_gives_up() {
        let (queue, mut answers) = (LockQueue::default(), [false, false, true].into_iter());
        let both = async { tokio::join!(queue.wait(|| false), queue.wait(|| answers.next().unwrap())) };
        assert_eq!(Host::run(1, both).unwrap(), (false, true));
        assert_eq!(queue.len.into_inner(), 0);
    }
}
