//! The parsers that scripts reach: cjson, cmsgpack, `struct`, and the first line of a script or library. Any bytes are read or refused,
//! and the server goes on.
//!
//! All inputs go to one server in this process, through a pipe in memory.

use aidb::env::{Mutex, StdEnv};
use aidb::persistence::aof::format::put_command;
use aidb::server::config::Config;
use aidb::server::{Listener, Server};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::runtime::{Builder, Runtime};

/// Decodes `ARGV[1]` by the function `decode`. A value that it then encodes must be decoded again.
///
/// Each `pcall` here has one result at most: with many, that of mlua fails an assertion of Lua's debug build.
const ROUND_TRIP: &str = "local is_read, value = pcall(function() return (decode(ARGV[1])) end) \
                          if not is_read then return 0 end \
                          local is_written, again = pcall(encode, value) \
                          if is_written then decode(again) end \
                          return 0";
/// The text that ends the replies to each input.
const END: &str = "the end of all replies";

/// Gives the server its one connection.
struct Pipe(Mutex<StdEnv, Option<DuplexStream>>);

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

static CONNECTION: LazyLock<Mutex<StdEnv, Connection>> = LazyLock::new(|| {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let (mut config, (stream, other_end)) = (Config::default(), tokio::io::duplex(1 << 20));
    for (name, value) in [("engine", "memory"), ("save", "")] {
        config.set(name, value).expect("a known setting");
    }
    let pipe = Pipe(Mutex::<StdEnv, _>::new(Some(other_end)));
    let _server = runtime.block_on(async { Server::start_on(config, vec![pipe]) }).expect("a server in memory");
    Mutex::<StdEnv, _>::new(Connection { runtime, stream, _server })
});

/// Returns the replies to `requests`.
fn ask(requests: &[&[&[u8]]]) -> Vec<u8> {
    let (mut bytes, mut replies, end) = (Vec::new(), Vec::new(), format!("${}\r\n{END}\r\n", END.len()));
    requests.iter().for_each(|request| put_command(&mut bytes, request));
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

/// Runs `script`, which must return 0.
fn eval(script: &str, args: &[&[u8]]) {
    let reply = ask(&[&[&[b"EVAL", script.as_bytes(), b"0"], args].concat()]);
    assert_eq!(reply.escape_ascii().to_string(), ":0\\r\\n");
}

/// Decodes `input` as JSON.
pub fn json(input: &[u8]) {
    eval(&format!("local decode, encode = cjson.decode, cjson.encode {ROUND_TRIP}"), &[input]);
}

/// Decodes `input` as MessagePack.
pub fn msgpack(input: &[u8]) {
    eval(&format!("local decode, encode = cmsgpack.unpack, cmsgpack.pack {ROUND_TRIP}"), &[input]);
}

/// Uses the first line of `input` as a format of `struct`, and the rest as its data.
pub fn structs(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let script = "local format, data = ARGV[1], ARGV[2] \
                  pcall(struct.size, format) \
                  pcall(struct.pack, format, data, #data, -1.5, data) \
                  pcall(function() struct.unpack(format, data, data:byte(1) or 0) end) \
                  pcall(function() struct.pack(format, struct.unpack(format, data)) end) \
                  return 0";
    eval(script, &[parts.next().unwrap_or_default(), parts.next().unwrap_or_default()]);
}

/// Uses the first line of `input` as the header of a script, and of a library.
pub fn header(input: &[u8]) {
    let line = input.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let script = [b"#!", line, b"\nreturn 7"].concat();
    let reply = ask(&[&[b"EVAL", &script, b"0"]]);
    assert!(reply == b":7\r\n" || reply.starts_with(b"-"), "{}", reply.escape_ascii());
    let library = [b"#!", line, b"\nredis.register_function('seven', function() return 7 end)"].concat();
    let is_loaded = ask(&[&[b"FUNCTION", b"LOAD", &library]]).starts_with(b"$");
    let replies = ask(&[&[b"FCALL", b"seven", b"0"], &[b"FUNCTION", b"FLUSH"], &[b"SCRIPT", b"FLUSH"]]);
    assert_eq!(replies.starts_with(b":7\r\n"), is_loaded, "{}", replies.escape_ascii());
}
