//! Completes handshakes before the application calls `accept`, as a kernel does and turmoil does not.

use super::endpoints::Owner;
use super::{TcpStream, tcp};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;

/// Further connection attempts wait for an `accept`.
const CONNECTIONS_MAX: usize = 1024;

type Accepted = io::Result<(TcpStream, SocketAddr)>;
type AcceptLoop = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) struct Backlog {
    /// The task only borrows the loop, so that dropping the listener frees its port at once.
    _accept_loop: Arc<Mutex<AcceptLoop>>,
    task: JoinHandle<()>,
    queue: Mutex<mpsc::Receiver<Accepted>>,
}

impl Backlog {
    pub(super) fn new(listener: turmoil::net::TcpListener) -> Backlog {
        let (sender, receiver) = mpsc::channel(CONNECTIONS_MAX);
        let accept_loop: AcceptLoop = Box::pin(async move {
            while let Ok(slot) = sender.reserve().await {
                let accepted = listener.accept().await;
                slot.send(accepted.and_then(|(stream, peer)| Ok((tcp::wrap(stream, Owner::Application)?, peer))));
            }
        });
        let accept_loop = Arc::new(Mutex::new(accept_loop));

        let borrowed = Arc::downgrade(&accept_loop);
        let task = tokio::spawn(poll_fn(move |context| {
            let Some(accept_loop) = borrowed.upgrade() else { return Poll::Ready(()) };
            accept_loop.try_lock().expect("only this task locks the loop").as_mut().poll(context)
        }));
        Backlog { _accept_loop: accept_loop, task, queue: Mutex::new(receiver) }
    }

    pub(super) async fn next(&self) -> Accepted {
        self.queue.lock().await.recv().await.expect("the loop lives as long as the queue")
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.task.abort();
    }
}
