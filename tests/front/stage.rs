//! The scenario harness: a simulated network, and clients that check their replies.
//!
//! The clients record what they see in a trace with simulated timestamps, so that two runs can be compared.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use aikv::Listener;
use aikv::config::Config;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

/// The timeout in simulated time, after which a wait counts as a hang.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A simulated network with one server on it.
pub(crate) trait Network: Copy + 'static {
    type Listener: Listener;
    type Stream: AsyncRead + AsyncWrite + Unpin + 'static;

    /// Whether writes block when the peer does not read.
    const PUSHES_BACK: bool;
    /// Planted bugs that cannot appear on this network.
    const CANNOT_SHOW: &'static [&'static str] = &[];

    /// Binds the server's listener on its host.
    async fn bind(self) -> std::io::Result<Self::Listener>;

    /// Connects to the server.
    async fn connect(self) -> std::io::Result<Self::Stream>;
}

/// The server configuration for all scenarios, which uses no files.
pub(crate) fn config() -> Config {
    let mut config = Config::default();
    for (name, value) in
        [("engine", "memory"), ("save", ""), ("protected-mode", "no"), ("client-output-buffer-limit", "pubsub 1mb 0 0")]
    {
        config.set(name, value).expect("a setting that exists");
    }
    config
}

/// The connection between clients and the server.
#[derive(Clone)]
pub(crate) struct Stage<N> {
    pub(crate) network: N,
    since: Instant,
    clients: Rc<Cell<usize>>,
    transcript: Rc<RefCell<String>>,
}

impl<N: Network> Stage<N> {
    pub(crate) fn new(network: N) -> Stage<N> {
        Stage { network, since: Instant::now(), clients: Rc::default(), transcript: Rc::default() }
    }

    /// Returns the recorded events.
    pub(crate) fn transcript(&self) -> String {
        self.transcript.borrow().clone()
    }

    pub(crate) async fn connect(&self) -> Client<N> {
        let connecting = async {
            loop {
                match self.network.connect().await {
                    Ok(stream) => return stream,
                    // The server is not listening yet.
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };
        let stream = timeout(TIMEOUT, connecting).await.expect("the server accepts");
        self.clients.set(self.clients.get() + 1);
        Client { stage: self.clone(), number: self.clients.get(), stream, input: Vec::new() }
    }

    /// Waits until `count` clients wait for a key, as `CLIENT LIST` shows to `admin`.
    pub(crate) async fn until_blocked(&self, admin: &mut Client<N>, count: usize) {
        self.until(admin, "CLIENT LIST", |list| list.matches(" flags=b ").count() == count).await;
    }

    /// Waits until the server has `count` clients.
    pub(crate) async fn until_connected(&self, admin: &mut Client<N>, count: usize) {
        self.until(admin, "CLIENT LIST", |list| list.matches("id=").count() == count).await;
    }

    /// Repeats a request until the reply matches.
    pub(crate) async fn until(&self, admin: &mut Client<N>, line: &str, fits: impl Fn(&str) -> bool) {
        let mut last = String::new();
        let asking = async {
            for pause in (0..).map(|round| Duration::from_millis(5 << std::cmp::min(round, 7))) {
                admin.send(line).await;
                last = admin.read().await.expect("a reply");
                if fits(&last) {
                    return;
                }
                sleep(pause).await;
            }
        };
        if timeout(TIMEOUT, asking).await.is_err() {
            panic!("timed out polling {line}; last reply: {last}");
        }
    }

    fn tell(&self, number: usize, what: &str) {
        let at = self.since.elapsed().as_micros();
        *self.transcript.borrow_mut() += &format!("{at} us, client {number}: {what:.80}\n");
    }
}

/// A client that sends lines, and reads replies as words.
pub(crate) struct Client<N: Network> {
    stage: Stage<N>,
    number: usize,
    stream: N::Stream,
    input: Vec<u8>,
}

impl<N: Network> Client<N> {
    /// Sends requests, one for each line.
    pub(crate) async fn send(&mut self, lines: &str) {
        let bytes = lines.replace('\n', "\r\n") + "\r\n";
        let sent = timeout(TIMEOUT, self.stream.write_all(bytes.as_bytes())).await;
        sent.expect("the server reads").expect("the connection is open");
    }

    /// Reads a reply, or a message; `None` if the connection has ended.
    pub(crate) async fn reply(&mut self) -> Option<String> {
        let reply = timeout(TIMEOUT, self.read()).await;
        let reply = reply.unwrap_or_else(|_| panic!("client {} timed out", self.number));
        self.stage.tell(self.number, reply.as_deref().unwrap_or("the end"));
        reply
    }

    /// Sends a request and compares the reply.
    pub(crate) async fn ask(&mut self, line: &str, expected: &str) {
        self.send(line).await;
        self.expect(expected).await;
    }

    pub(crate) async fn expect(&mut self, expected: &str) {
        assert_eq!(self.reply().await.as_deref(), Some(expected), "client {}", self.number);
    }

    /// Reads a reply as words, with strings and numbers unchanged and `-` for null.
    async fn read(&mut self) -> Option<String> {
        let mut words = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            missing -= 1;
            let line = self.line().await?;
            let (kind, rest) = line.split_at(1);
            match (kind, rest.parse::<i64>()) {
                ("$" | "*", Ok(-1)) | ("_", _) => words.push("-".to_owned()),
                ("$" | "=", Ok(len)) => {
                    let text = self.take(len as usize + 2).await?;
                    words.push(String::from_utf8_lossy(&text[..len as usize]).into_owned());
                }
                ("*" | ">" | "~", Ok(len)) => missing += len,
                ("%", Ok(len)) => missing += 2 * len,
                _ => words.push(rest.to_owned()),
            }
        }
        Some(words.join(" "))
    }

    async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.input.iter().position(|&byte| byte == b'\n') {
                let line = self.take(end + 1).await?;
                return Some(String::from_utf8_lossy(&line[..end - 1]).into_owned());
            }
            self.more().await?;
        }
    }

    async fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        while self.input.len() < len {
            self.more().await?;
        }
        let rest = self.input.split_off(len);
        Some(std::mem::replace(&mut self.input, rest))
    }

    async fn more(&mut self) -> Option<()> {
        let read = self.stream.read_buf(&mut self.input).await.unwrap_or(0);
        (read > 0).then_some(())
    }
}
