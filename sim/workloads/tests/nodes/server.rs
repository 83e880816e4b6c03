//! [`serve`]: runs the server and a client in one simulated process.

use aidb::env::{Env, write_file_atomic};
use aidb_consensus::runtime::{Listener, Runtime};
use aidb_sim::Simulated;
use aidb_sim::host::block_on;
use aidb_sim::story::healed;
use aidb_sim::{Exit, Harness};
use aikv::Server;
use aikv::flags::{Invocation, parse};
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{Mutex, mpsc};

/// The simulator kills the other threads of a process this long after its main thread has returned.
const KILL_DELAY: Duration = Duration::from_secs(60);
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6379);
const PIPE_BYTES: usize = 1 << 20;

/// A connection. Its methods return `None` once the server has closed it.
pub(crate) struct Client {
    pub(crate) env: Env,
    listener: mpsc::UnboundedSender<DuplexStream>,
    stream: DuplexStream,
    input: Vec<u8>,
}

/// Accepts pipes, because the simulated network exists only between nodes.
struct PipeListener(Mutex<mpsc::UnboundedReceiver<DuplexStream>>);

impl Listener for PipeListener {
    type Stream = DuplexStream;

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(ADDRESS)
    }

    async fn accept(&self) -> io::Result<(DuplexStream, SocketAddr)> {
        match self.0.lock().await.recv().await {
            Some(stream) => Ok((stream, ADDRESS)),
            None => std::future::pending().await,
        }
    }
}

/// Creates `/etc` with these files. Call it before any fault is due.
pub(crate) fn write_settings(harness: &mut Harness, files: &[(&'static str, &str)]) {
    let files = Vec::from_iter(files.iter().map(|(name, text)| (Path::new("/etc").join(name), text.to_string())));
    healed(harness, move |env| {
        env.disk().create_dir_all(Path::new("/etc")).unwrap();
        env.disk().sync_dir(Path::new("/")).unwrap();
        for (path, text) in files {
            write_file_atomic(env.disk(), &path, text.as_bytes()).unwrap();
        }
        Ok(())
    });
    harness.set_faults(true);
    harness.set_crashes(true);
}

/// Starts a server, runs `session`, and kills the server once it has run for `lifetime`.
///
/// Returns `None` if a fault has ended the session, and an error if the server has refused to start.
pub(crate) fn serve<T: 'static>(
    harness: &mut Harness,
    flags: &str,
    lifetime: Duration,
    session: impl FnOnce(&mut Client) -> Option<T> + 'static,
) -> Result<Option<T>, String> {
    aidb_workloads::program::forward_logs();
    let arguments = Vec::from_iter(format!("--dir /data {flags}").split_whitespace().map(str::to_owned));
    let start_and_ask = move |env: &Env| {
        let Invocation::Run(config) = parse(env, &arguments, &[])? else { panic!("{arguments:?} start no server") };
        let (sender, receiver) = mpsc::unbounded_channel();
        let start = async { Server::start_on(*config, vec![PipeListener(Mutex::new(receiver))]) };
        let _server = Runtime::run(1, start).unwrap()?;
        Ok(session(&mut Client::connect(env, &sender)))
    };

    let result = Rc::new(RefCell::new(None));
    let result_slot = result.clone();
    let exit = harness.run_process(move |env| {
        env.clone().spawn_local("session", move || {
            // Start late, because an idle server would otherwise sync what a kill is meant to leave unsynced.
            env.sleep(KILL_DELAY - lifetime);
            *result_slot.borrow_mut() = Some(start_and_ask(&env));
        });
    });
    let result = result.take();
    assert!(result.is_some() || exit != Exit::Finished, "the session takes longer than {lifetime:?}");
    result.unwrap_or(Ok(None))
}

impl Client {
    fn connect(env: &Env, listener: &mpsc::UnboundedSender<DuplexStream>) -> Client {
        let (stream, peer) = tokio::io::duplex(PIPE_BYTES);
        listener.send(peer).unwrap();
        Client { env: env.clone(), listener: listener.clone(), stream, input: Vec::new() }
    }

    pub(crate) fn connect_again(&self) -> Client {
        Client::connect(&self.env, &self.listener)
    }

    /// Sends an inline request. The elements of an array in the reply are joined by spaces.
    pub(crate) fn ask(&mut self, request: &str) -> Option<String> {
        block_on(self.stream.write_all(format!("{request}\r\n").as_bytes())).ok()?;
        self.reply()
    }

    /// Like [`ask`](Self::ask), for a request that has to succeed.
    pub(crate) fn order(&mut self, request: &str) -> Option<String> {
        let reply = self.ask(request)?;
        assert!(!reply.starts_with('-'), "{request}: {reply}");
        Some(reply)
    }

    fn reply(&mut self) -> Option<String> {
        let line = self.take(|input| Some(input.iter().position(|byte| *byte == b'\n')? + 1))?;
        match line.split_at_checked(1) {
            // A master sends empty lines while it prepares a full resync.
            None => self.reply(),
            Some(("$" | "*", "-1")) => Some("nil".into()),
            Some(("$", len)) => {
                let len = len.parse::<usize>().unwrap() + 2;
                self.take(|input| (input.len() >= len).then_some(len))
            }
            Some(("*", len)) => {
                let elements: Option<Vec<_>> = (0..len.parse().unwrap()).map(|_: usize| self.reply()).collect();
                Some(elements?.join(" "))
            }
            Some(("+" | ":", text)) => Some(text.into()),
            Some(_) => Some(line),
        }
    }

    /// Reads until `find_len` returns a length, and removes that much input.
    fn take(&mut self, find_len: impl Fn(&[u8]) -> Option<usize>) -> Option<String> {
        loop {
            if let Some(len) = find_len(&self.input) {
                let bytes = Vec::from_iter(self.input.drain(..len));
                return Some(String::from_utf8_lossy(&bytes).trim_end().into());
            }
            block_on(self.stream.read_buf(&mut self.input)).ok().filter(|len| *len > 0)?;
        }
    }
}
