//! The order of messages and replies, tested without a connection.

use super::*;
use crate::commands::COMMANDS;
use crate::config::Config;
use crate::table::Dispatch;
use crate::table::request::BATCH_BYTES_MAX;

/// A session whose requests the test executes.
pub(crate) struct Talk {
    server: Arc<Server>,
    pub(super) state: SessionState,
    _registration: Registration,
}

pub(crate) fn server() -> Arc<Server> {
    let mut config = Config::default();
    config.set("engine", "memory").unwrap();
    config.set("save", "").unwrap();
    config.set("port", "0").unwrap();
    Server::start(config).unwrap()
}

impl Talk {
    pub(crate) fn begin(server: &Arc<Server>) -> Talk {
        let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 10).unwrap();
        let state = SessionState::new(
            registration.client.clone(),
            Principal::new(&server.users, registration.client.clone()),
            1,
        );
        Talk { server: server.clone(), state, _registration: registration }
    }

    /// Executes the requests, one per line, as one batch; returns all output for the client.
    pub(crate) fn say(&mut self, lines: &str) -> String {
        let mut input = (lines.replace('\n', "\r\n") + "\r\n").into_bytes();
        let mut parser = Parser::new(Limits::default());
        let mut executor = Executor::default();
        let mut next = 0;
        parser.parse(&mut input, 100, BATCH_BYTES_MAX).unwrap();
        while next < parser.len() {
            let flow = executor.execute(&self.server, &mut self.state, &parser, &input, next..parser.len());
            if flow == Flow::Close {
                break;
            }
            next += executor.executed;
        }
        self.state.begin_reply();
        self.sent()
    }

    /// Executes a session command, with messages that have arrived since it began.
    fn carry_out(&mut self, line: &str) -> String {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let command = COMMANDS.get(args[0]).unwrap().called(&args).unwrap();
        let Dispatch::Session(run) = command.run else { panic!("{line} is about data") };
        self.state.reply_at = 0;
        COMMANDS.run(run, &self.server, &mut self.state, &args);
        self.sent()
    }

    fn sent(&mut self) -> String {
        String::from_utf8(std::mem::take(self.state.out.buffer())).unwrap().replace("\r\n", " ")
    }
}

#[tokio::test]
async fn only_the_keys_of_permitted_data_commands_are_prefetched() {
    let server = server();
    let mut client = Talk::begin(&server);
    assert_eq!(client.say("ACL SETUSER u on nopass ~a* +@all\nAUTH u any"), "+OK +OK ");
    let mut input =
        b"GET a1\r\nGET b\r\nWATCH a2\r\nGET\r\nNOTHING a3\r\nMSET a4 v a5 v\r\nHGET a6 f\r\nHGET b f\r\n".to_vec();
    let mut parser = Parser::new(Limits::default());
    parser.parse(&mut input, 100, BATCH_BYTES_MAX).unwrap();
    let wanted = execute::keys_to_prefetch(&server, &client.state, &parser, &input);
    assert_eq!(wanted.keys, [b"a1", b"a4", b"a5", b"a6"]);
    assert_eq!(wanted.members, [(&b"a6"[..], &b"f"[..])]);
}

#[tokio::test]
async fn nothing_comes_behind_the_reply_that_ends_a_mode() {
    let server = server();
    let mut other = Talk::begin(&server);
    for (begin, end, first) in [
        ("SUBSCRIBE news", "UNSUBSCRIBE news", "*3 $7 message $4 news $4 text *3 $11 unsubscribe "),
        ("SUBSCRIBE news", "UNSUBSCRIBE", "*3 $7 message $4 news $4 text *3 $11 unsubscribe "),
        ("PSUBSCRIBE n*", "PUNSUBSCRIBE", "*4 $8 pmessage $2 n* $4 news $4 text *3 $12 punsubscribe "),
        ("SSUBSCRIBE news", "SUNSUBSCRIBE", "*3 $8 smessage $4 news $4 text *3 $12 sunsubscribe "),
        ("SUBSCRIBE news", "RESET", "*3 $7 message $4 news $4 text +RESET "),
        ("HELLO 3\nSUBSCRIBE news", "RESET", ">3 $7 message $4 news $4 text +RESET "),
        ("HELLO 3\nSUBSCRIBE news", "HELLO 2", ">3 $7 message $4 news $4 text *14 "),
        ("HELLO 3\nCLIENT TRACKING ON BCAST", "CLIENT TRACKING OFF", ">2 $10 invalidate *1 $4 news +OK "),
    ] {
        let mut client = Talk::begin(&server);
        client.say(begin);
        other.say("PUBLISH news text\nSPUBLISH news text\nSET news 1");
        let got = client.carry_out(end);
        assert!(got.starts_with(first), "{end}: {got}");
        if end != "HELLO 2" {
            other.say("PUBLISH news text\nSPUBLISH news text\nSET news 1");
            assert_eq!(client.say("PING"), "+PONG ", "{end}");
        }
        subscribe::leave_all(&server, &mut client.state);
        server.tracking.end(client.state.client.id);
    }

    let mut client = Talk::begin(&server);
    client.say("MONITOR");
    other.say("ECHO secret");
    assert!(client.carry_out("RESET").ends_with("\"secret\" +RESET "));
}

#[tokio::test]
async fn subscriptions_are_confirmed_with_replies_off() {
    let server = server();
    let confirmed = |word: &str, left: usize| format!("*3 ${} {word} $4 news :{left} ", word.len());
    let mut client = Talk::begin(&server);
    assert_eq!(client.say("CLIENT REPLY SKIP\nSUBSCRIBE news"), confirmed("subscribe", 1));
    assert_eq!(
        client.say("CLIENT REPLY SKIP"),
        "-ERR Can't execute 'client|reply': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / \
        QUIT / RESET are allowed in this context "
    );
    assert_eq!(
        client.say("UNSUBSCRIBE news\nCLIENT REPLY OFF\nGET news\nSUBSCRIBE news\nUNSUBSCRIBE news\nPING"),
        [confirmed("unsubscribe", 0), confirmed("subscribe", 1), confirmed("unsubscribe", 0)].concat()
    );
    assert_eq!(client.say("CLIENT REPLY ON\nPING"), "+OK +PONG ");
}

#[tokio::test]
async fn earlier_invalidations_arrive_before_a_read_reply() {
    let server = server();
    let mut client = Talk::begin(&server);
    let mut other = Talk::begin(&server);
    client.say("HELLO 3\nCLIENT TRACKING ON\nGET a\nGET b");
    other.say("SET a 1\nSET b 2");
    assert_eq!(client.say("GET b"), ">2 $10 invalidate *1 $1 a >2 $10 invalidate *1 $1 b $1 2 ");
}

#[tokio::test]
async fn large_requests_and_replies_have_logs_of_their_own() {
    let server = server();
    let mut client = Talk::begin(&server);
    let long = "x".repeat(200);
    client.say("CONFIG SET commandlog-request-larger-than 200 commandlog-reply-larger-than 200");
    client.say(&format!("SET short v\nSET long {long}\nGET short\nMULTI\nGET long\nEXEC\nAUTH {long}"));
    client.say("CONFIG SET commandlog-request-larger-than -1 commandlog-reply-larger-than -1");

    let requests = client.say("COMMANDLOG GET -1 large-request");
    assert!(requests.contains(":231 *3 $3 SET $4 long ") && requests.contains("AUTH $10 (redacted)"), "{requests}");
    let replies = client.say("COMMANDLOG GET 5 LARGE-REPLY");
    assert!(replies.starts_with("*1 ") && replies.contains(":208 *2 $3 GET $4 long "), "{replies}");

    let lengths = "COMMANDLOG LEN large-request\nCOMMANDLOG LEN large-reply";
    assert_eq!(client.say(&format!("{lengths}\nCOMMANDLOG RESET large-request\n{lengths}")), ":2 :1 +OK :0 :1 ");
    assert!(client.say("COMMANDLOG LEN fast").starts_with("-ERR type should be"));
    assert!(client.say("COMMANDLOG GET -2 slow").starts_with("-ERR count"));

    client.say("CONFIG SET commandlog-execution-slower-than 0\nECHO seen");
    assert!(client.say("COMMANDLOG GET 1 slow").contains("ECHO $4 seen"));
}

/// A snapshot started inside a transaction waits for the transaction's locks, so it is still pending when the next
/// command runs.
#[tokio::test]
async fn a_cancelled_snapshot_leaves_no_file_and_refuses_no_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    for (name, value) in
        [("engine", "memory"), ("port", "0"), ("save", "3600 1"), ("dir", dir.path().to_str().unwrap())]
    {
        config.set(name, value).unwrap();
    }

    let server = Server::start(config).unwrap();
    while !server.loading.is_over() {
        tokio::task::yield_now().await;
    }

    let mut client = Talk::begin(&server);
    assert!(client.say("BGSAVE CANCEL").starts_with("-ERR Background saving is currently not in progress"));

    // SWAPDB locks the database layout, so the save cannot take its snapshot before it is cancelled.
    let replies = client.say("SET k v\nMULTI\nSWAPDB 1 2\nBGSAVE\nBGSAVE CANCEL\nEXEC");
    assert!(replies.ends_with("+Background saving started +Background saving cancelled "), "{replies}");
    while server.saves.progress().began.is_some() {
        tokio::task::yield_now().await;
    }

    assert!(!server.config().dump_path().exists());
    assert!(client.say("INFO persistence").contains("rdb_last_bgsave_status:ok"));
    assert_eq!(client.say("SET k w"), "+OK ");

    server.saves.save().unwrap();
    assert!(server.config().dump_path().exists());
}

/// Any byte stream can carry a session, such as a simulated network.
#[tokio::test]
async fn any_stream_can_carry_a_session() {
    let mut config = Config::default();
    config.set("engine", "memory").unwrap();
    config.set("save", "").unwrap();
    config.set("port", "0").unwrap();
    let server = Server::start(config).unwrap();
    let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 10).unwrap();
    let (mut ours, theirs) = tokio::io::duplex(7);
    let session = tokio::spawn(serve(server.clone(), registration, theirs));
    ours.write_all(b"PING\r\n*2\r\n$4\r\nECHO\r\n$5\r\nhello\r\nQUIT\r\n").await.unwrap();
    let mut replies = Vec::new();
    ours.read_to_end(&mut replies).await.unwrap();
    assert_eq!(replies, b"+PONG\r\n$5\r\nhello\r\n+OK\r\n");
    session.await.unwrap();
    assert!(server.clients.is_empty());
    server.stop();
    server.stopped().await;
}

/// Asks for a value of `len` bytes over TLS. Returns whether the reply arrives whole.
#[cfg(target_os = "linux")]
async fn arrives_over_tls(server: &Arc<Server>, len: usize) -> bool {
    /// Far more scheduler turns than a reply needs.
    const TURNS_MAX: usize = 10_000;
    let secrets = crate::ClusterSecrets::parse(&"secret ".repeat(5)).unwrap();
    let (ours, theirs) = tokio::io::duplex(16 << 10);
    let accepting = tokio_rustls::TlsAcceptor::from(secrets.server_config().unwrap()).accept(theirs);
    let connector = tokio_rustls::TlsConnector::from(secrets.client_config().unwrap());
    let connecting = connector.connect(crate::ClusterSecrets::server_name(), ours);
    let (theirs, mut ours) = tokio::try_join!(accepting, connecting).unwrap();
    let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 10).unwrap();
    let session = tokio::spawn(serve(server.clone(), registration, theirs));
    let mut expected = format!("${len}\r\n").into_bytes();
    expected.resize(expected.len() + len - 1, 0);
    expected.extend_from_slice(b"x\r\n");
    let reading = tokio::spawn(async move {
        ours.write_all(b"GET value\r\n").await.unwrap();
        let mut reply = vec![0; expected.len()];
        ours.read_exact(&mut reply).await.unwrap();
        assert!(reply == expected);
    });

    for _ in 0..TURNS_MAX {
        if reading.is_finished() {
            break;
        }
        tokio::task::yield_now().await;
    }

    let arrives = reading.is_finished();
    reading.abort();
    session.await.unwrap();
    arrives && reading.await.is_ok()
}

/// A TLS stream buffers the bytes that its peer cannot accept yet, and sends them only when flushed.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn replies_of_all_sizes_arrive_over_tls() {
    let server = server();
    let mut writer = Talk::begin(&server);
    for bug in ["", "tls_unflushed"] {
        aidb_env::testing::plant(bug);
        let mut lost = 0;
        for len in (1..300_000).step_by(9_973) {
            writer.say(&format!("DEL value\nSETRANGE value {} x", len - 1));
            lost += usize::from(!arrives_over_tls(&server, len).await);
        }
        aidb_env::testing::plant("");
        assert_eq!(lost > 0, !bug.is_empty(), "{lost} replies are lost with the bug \"{bug}\"");
    }
}

#[test]
fn session_task_is_small() {
    fn bytes<F>(_: impl Fn(Arc<Server>, Registration, tokio::io::Empty) -> F) -> usize {
        size_of::<F>()
    }
    let task = bytes(crate::net::node::serve_client);
    assert!(task <= 3584, "{task} bytes");
}

#[tokio::test]
async fn the_periodic_replica_check_does_not_undo_a_concurrent_config_set() {
    let server = server();
    let mut next = Config::clone(&server.config());
    next.set("min-replicas-to-write", "1").unwrap();

    // `CONFIG SET` applies new settings before it publishes them, so the check can still read the old ones.
    server.adopt(&next);
    server.replication.check_replicas(0);
    assert!(server.backend.databases().lacks_replicas());
}
