//! An in-process, in-memory server shared by all inputs, with one connection over an in-memory pipe.

use aidb_env::Mutex;
use aidb_redis::persistence::append_only::format::put_command;
use aikv::config::Config;
use aikv::{Listener, Server};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::runtime::{Builder, Runtime};

/// The text that ends the replies to each input.
const END: &str = "the end of all replies";

/// Gives the server its one connection.
struct Pipe(Mutex<Option<DuplexStream>>);

impl Listener for Pipe {
    type Stream = DuplexStream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(([127, 0, 0, 1], 1).into())
    }

    async fn accept(&self) -> io::Result<(DuplexStream, SocketAddr)> {
        let stream = self.0.lock().take();
        match stream {
            Some(stream) => Ok((stream, self.local_addr()?)),
            None => std::future::pending().await,
        }
    }
}

struct Connection {
    runtime: Runtime,
    stream: DuplexStream,
    _server: Arc<Server>,
}

static CONNECTION: LazyLock<Mutex<Connection>> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let mut config = Config::default();
    let (stream, other_end) = tokio::io::duplex(1 << 20);
    for (name, value) in [("engine", "memory"), ("save", "")] {
        config.set(name, value).expect("a known setting");
    }
    let pipe = Pipe(Mutex::new(Some(other_end)));
    let _server = runtime.block_on(async { Server::start_on(config, vec![pipe]) }).expect("a server in memory");
    Mutex::new(Connection { runtime, stream, _server })
});

/// Returns the replies to `requests`.
pub fn ask(requests: &[&[&[u8]]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut replies = Vec::new();
    let end = format!("${}\r\n{END}\r\n", END.len());
    for request in requests {
        put_command(&mut bytes, request);
    }
    put_command(&mut bytes, &["ECHO", END]);
    let Connection { runtime, stream, .. } = &mut *CONNECTION.lock();
    runtime.block_on(async {
        stream.write_all(&bytes).await.expect("the server reads");
        while !replies.ends_with(end.as_bytes()) {
            assert!(stream.read_buf(&mut replies).await.expect("the server writes") > 0, "the session has ended");
        }
    });
    replies.truncate(replies.len() - end.len());
    replies
}
