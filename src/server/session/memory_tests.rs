//! Tests sessions that compete for a small memory pool.

use super::tests::{Talk, server};
use super::waiting_tests::Peer;
use super::*;
use crate::config::Config;
use crate::storage::snapshots;
use aidb_consensus::runtime::tasks::sleep;
use aidb_env::OpenMode;

const MIB: usize = 1 << 20;

/// Starts a server whose pool has `hard` bytes, with a string of 1 MiB at the key `large`.
fn server_with_pool(hard: usize) -> Arc<Server> {
    let server = server();
    Talk::begin(&server).say(&format!("SETRANGE large {} x", MIB - 1));
    server.pressure.fix_limits(hard / 4, hard);
    server
}

fn server_in(dir: &tempfile::TempDir) -> Arc<Server> {
    let mut config = Config::default();
    config.set("port", "0").unwrap();
    config.data_dir = dir.path().into();
    Server::start(config).unwrap()
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Encodes a command of two words and a long value.
fn with_value(command: &str, key: &str, bytes: usize) -> String {
    let bulk = |word: &str| format!("${}\r\n{word}\r\n", word.len());
    format!("*3\r\n{}{}{}", bulk(command), bulk(key), bulk(&"v".repeat(bytes)))
}

async fn read_large(mut peer: Peer) {
    assert_eq!(peer.line().await, format!("${MIB}"));
    assert_eq!(peer.line().await.len(), MIB);
}

/// Lets eight clients ask for `large` before any of them reads, and returns the size of the replies held by then.
async fn unread_reply_bytes(server: &Arc<Server>) -> usize {
    let mut peers = Vec::new();
    for _ in 0..8 {
        let peer = Peer::send(server, "GET large").await;
        peer.client.notes(|notes| notes.no_evict = true);
        peers.push(peer);
    }
    let served = || peers.iter().filter(|peer| peer.client.notes(|notes| notes.command == "get")).count();
    let is_full = || server.pressure.pool.used() + 2 * MIB > server.pressure.pool.hard_limit();
    until(|| served() == 8 || is_full() && served() + server.pressure.waiting_clients() == 8).await;
    let bytes = served() * MIB;

    let mut small = Peer::send(server, "PING\nSET k v\nEVAL \"return 7\" 0").await;
    assert_eq!([small.line().await, small.line().await, small.line().await], ["+PONG", "+OK", ":7"]);

    let readers: Vec<_> = peers.into_iter().map(|peer| tokio::spawn(read_large(peer))).collect();
    for reader in readers {
        reader.await.unwrap();
    }
    bytes
}

#[tokio::test]
async fn concurrent_readers_stay_within_the_pool() {
    let server = server_with_pool(4 * MIB);
    assert!(unread_reply_bytes(&server).await <= 4 * MIB);
    until(|| server.clients.is_empty()).await;
    assert_eq!(server.pressure.pool.used(), 0);

    #[cfg(debug_assertions)]
    {
        aidb_env::testing::plant("server_replies_uncharged");
        assert!(unread_reply_bytes(&server_with_pool(8 * MIB - 1)).await >= 8 * MIB);
        aidb_env::testing::plant("");
    }
}

#[tokio::test]
async fn concurrent_uploads_take_turns() {
    let server = server_with_pool(8 * MIB);
    let upload =
        |server: Arc<Server>| async move { Peer::send(&server, &with_value("SET", "k", MIB)).await.line().await };
    let writers: Vec<_> = (0..8).map(|_| tokio::spawn(upload(server.clone()))).collect();
    for writer in writers {
        assert_eq!(writer.await.unwrap(), "+OK");
    }
    assert!(server.stats.memory_waits.get() > 0 && server.pressure.pool.peak() <= 9 * MIB);
}

#[tokio::test]
async fn only_tiny_requests_are_received_while_the_pool_is_overdrawn() {
    let server = server_with_pool(4 * MIB);
    let mut others = server.pressure.pool.reservation();
    others.resize(5 * MIB);
    let upload =
        |server: Arc<Server>| async move { Peer::send(&server, &with_value("SET", "k", 20_000)).await.line().await };
    let writer = tokio::spawn(upload(server.clone()));

    until(|| server.pressure.waiting_clients() == 1 || writer.is_finished()).await;
    assert_eq!(Peer::send(&server, "EXISTS k").await.line().await, ":0");
    drop(others);
    assert_eq!(writer.await.unwrap(), "+OK");
}

#[tokio::test]
async fn a_request_that_can_never_fit_is_rejected_without_effect() {
    let server = server_with_pool(2 * MIB);
    for request in [
        &with_value("SET", "k", MIB),
        "MGET large large large",
        "EVAL \"redis.call('set', 'k', 1) local m = ('x'):rep(9000) for _ = 1, 300 do redis.pcall('publish', 'c', m) end\" 0",
        "EVAL \"redis.call('set', 'k', 1) redis.pcall('mget', 'large', 'large', 'large')\" 0",
        "EVAL \"redis.call('set', 'k', 1) pcall(string.rep, ('x'):rep(1000), 9000)\" 0",
        "EVAL \"redis.call('set', 'k', 1) local t = ('x'):rep(9000) for _ = 1, 15 do t = {t, t} end return t\" 0",
    ] {
        let mut peer = Peer::send(&server, &format!("{request}\nEXISTS k")).await;
        assert!(peer.line().await.starts_with("-OOM not enough memory"), "{request:.80}");
        assert_eq!(peer.line().await, ":0");
    }

    let mut peer = Peer::send(&server, "MULTI\nSET k v\nMGET large large large\nEXEC\nEXISTS k").await;
    assert_eq!([peer.line().await, peer.line().await, peer.line().await], ["+OK", "+QUEUED", "+QUEUED"]);
    assert!(peer.line().await.starts_with("-EXECABORT Transaction discarded because of: OOM"));
    assert_eq!(peer.line().await, ":0");
}

#[tokio::test]
async fn a_request_that_is_retried_with_more_memory_takes_effect_once() {
    let server = server_with_pool(16 * MIB);
    server.pressure.fix_limits(0, 16 * MIB);
    let script = "EVAL \"redis.call('incr', 'n') return #string.rep(('x'):rep(1000), 2000)\" 0";
    let mut peer = Peer::send(&server, &format!("{script}\nMULTI\nINCR n\nGETDEL large\nEXEC")).await;
    for line in [":2000000", "+OK", "+QUEUED", "+QUEUED", "*2", ":2"] {
        assert_eq!(peer.line().await, line);
    }
    read_large(peer).await;
    assert!(server.stats.memory_waits.get() > 0);
}

#[tokio::test]
async fn transactions_that_cannot_all_fit_do_not_deadlock() {
    let server = server_with_pool(6 * MIB);
    let transact = |server: Arc<Server>| async move {
        let mut peer = Peer::send(&server, &format!("MULTI\n{}EXEC", with_value("SET", "k", 20_000).repeat(50))).await;
        for _ in 0..=50 {
            assert!(peer.line().await.starts_with('+'));
        }
        peer.line().await
    };
    let clients: Vec<_> = (0..8).map(|_| tokio::spawn(transact(server.clone()))).collect();
    for client in clients {
        assert_eq!(client.await.unwrap(), "*50");
    }
}

#[tokio::test]
async fn a_stalled_reader_is_evicted_for_a_waiting_request() {
    let server = server_with_pool(2 * MIB);
    let idle = Peer::send(&server, "PING").await;
    let mut stalled = Peer::send(&server, "GET large").await;
    stalled.line().await;

    read_large(Peer::send(&server, "GET large").await).await;
    assert!(stalled.client.is_killed() && !idle.client.is_killed());
    assert_eq!(server.clients.evictions(), 1);
}

#[tokio::test]
async fn subscribers_share_a_backlog_and_are_evicted_when_it_fills_the_pool() {
    let server = server_with_pool(2 * MIB);
    let mut subscribers = Vec::new();
    for _ in 0..5 {
        let mut peer = Peer::send(&server, "SUBSCRIBE news").await;
        while peer.line().await != ":1" {}
        subscribers.push(peer);
    }

    let mut publisher = Talk::begin(&server);
    let message = |number: usize| format!("{number:050000}");
    for number in 0..20 {
        publisher.say(&format!("PUBLISH news {}", message(number)));
    }
    assert!((1_000_000..2 * MIB).contains(&server.pressure.pool.used()));

    let mut reader = subscribers.pop().unwrap();
    reader.stream.write_all(b"UNSUBSCRIBE\n").await.unwrap();
    for number in 0..20 {
        while reader.line().await != "$50000" {}
        assert!(reader.line().await == message(number));
    }
    while reader.line().await != ":0" {}
    assert_eq!(server.clients.evictions(), 0);

    for number in 0..40 {
        publisher.say(&format!("PUBLISH news {}", message(number)));
    }
    assert_eq!(server.clients.evictions(), 4);
    assert!(!reader.client.is_killed());

    reader.client.give_up();
    publisher.say("CONFIG RESETSTAT");
    assert_eq!((server.clients.evictions(), server.clients.output_overflows()), (0, 0));
}

#[tokio::test]
async fn the_input_buffer_grows_when_a_read_ends_within_a_short_argument() {
    let server = server();
    let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 10).unwrap();
    let mut session = Session::new(server, registration.client.clone());
    assert!(session.make_room());
    session.input.extend_from_slice(b"*2\r\n$4\r\nINCR\r\n$7\r\ncoun");
    session.parser.parse(&mut session.input, 100, MIB).unwrap();

    session.read_bytes = READ_BYTES_BUSY;
    assert!(session.make_room());
    assert!(session.input.capacity() >= READ_BYTES_BUSY);
}

/// Blocks a reader for each of `counts`, adds `entries` of `bytes` at once, and returns how many readers get theirs.
async fn wake_readers(server: &Arc<Server>, counts: &[usize], entries: usize, bytes: usize) -> usize {
    let mut writer = Peer::send(server, "MULTI").await;
    let mut readers = Vec::new();
    for count in counts {
        readers.push(Peer::send(server, &format!("XREAD COUNT {count} BLOCK 0 STREAMS news $\nPING")).await);
    }
    until(|| readers.iter().all(|reader| reader.client.is_blocked())).await;

    let value = "0123456789".repeat(bytes / 10);
    let script =
        format!("for _ = 1, {entries} do redis.call('XADD', 'news', '*', 'f', ('0123456789'):rep({bytes} / 10)) end");
    writer.stream.write_all(format!("EVAL \"{script}\" 1 news\nEXEC\n").as_bytes()).await.unwrap();
    let mut served = 0;
    for (mut reader, count) in readers.into_iter().zip(counts) {
        if !reader.line().await.starts_with("-OOM") {
            served += 1;
            for _ in 0..*count {
                while reader.line().await != format!("${bytes}") {}
                assert!(reader.line().await == value);
            }
        }
        assert_eq!(reader.line().await, "+PONG");
    }
    served
}

#[tokio::test]
async fn blocked_readers_share_one_copy_of_a_large_entry() {
    for (readers, bytes) in [(300, 300), (200, 30_000), (20, 300_000)] {
        let server = server();
        server.pressure.fix_limits(MIB, 4 * MIB);
        assert_eq!(wake_readers(&server, &vec![1; readers], 1, bytes).await, readers);
        assert!(server.pressure.pool.peak() <= 3 * MIB, "{} for {bytes}", server.pressure.pool.peak());
        until(|| server.clients.is_empty()).await;
        assert_eq!(server.pressure.pool.used(), 0);
    }
}

#[tokio::test]
async fn different_replies_to_blocked_readers_are_refused_beyond_the_memory() {
    let server = server();
    server.pressure.fix_limits(MIB, MIB);
    let served = wake_readers(&server, &Vec::from_iter(1..=60), 60, 3000).await;
    assert!((20..45).contains(&served), "{served}");
}

#[tokio::test]
async fn one_message_for_many_patterns_stays_within_the_memory() {
    let server = server();
    server.pressure.fix_limits(MIB, MIB);
    let mut publisher = Talk::begin(&server);
    let mut subscribers = Vec::new();
    for number in 0..100 {
        subscribers.push(Peer::send(&server, &format!("PSUBSCRIBE [n{number}]ews")).await);
        subscribers[number].line().await;
    }
    publisher.say(&format!("PUBLISH news {}", "m".repeat(50_000)));
    assert!(server.pressure.pool.peak() < 3 * MIB && (1..70).contains(&server.clients.evictions()));
}

#[tokio::test]
async fn state_between_requests_is_bounded_and_released() {
    const LIMIT: usize = 200_000;
    let server = server();
    server.clients.fit_state_into(Some(LIMIT as u64));
    let idle_bytes = server.clients.state_bytes();
    let requests = [
        "SUBSCRIBE #",
        "PSUBSCRIBE #",
        "SSUBSCRIBE #",
        "WATCH #",
        "BLPOP # 0",
        "CLIENT SETNAME #",
        "CLIENT SETINFO LIB-VER #",
        "CLIENT TRACKING ON BCAST PREFIX #",
    ];
    for request in requests {
        let mut other = Talk::begin(&server);
        let mut holders = Vec::new();
        loop {
            let mut peer = Peer::send(&server, &request.replace('#', &format!("{:010000}", holders.len()))).await;
            until(|| peer.client.notes(|notes| !notes.command.is_empty())).await;
            if !peer.client.is_blocked() && peer.line().await.starts_with("-OOM") {
                break;
            }
            holders.push(peer);
            assert!(holders.len() <= 16, "{request}");
        }
        assert!((LIMIT / 3 * 2..=LIMIT / 16 * 13).contains(&server.clients.state_bytes()), "{request}");

        assert_eq!(other.say("WATCH k\nMULTI\nEXEC"), "+OK +OK *0 ");
        assert!(other.say(&format!("WATCH {:030000}\nMULTI\nEXEC", 0)).ends_with("memory +OK *-1 "));
        drop((holders, other));
        until(|| server.clients.is_empty()).await;
        assert_eq!(server.clients.state_bytes(), idle_bytes, "{request}");
    }
}

#[tokio::test]
async fn a_long_channel_list_waits_for_memory() {
    let server = server();
    let mut subscriber = Talk::begin(&server);
    for number in 0..5 {
        subscriber.say(&format!("SUBSCRIBE {number:050000}"));
    }
    server.pressure.fix_limits(0, MIB);
    assert_eq!(Peer::send(&server, "PUBSUB CHANNELS").await.line().await, "*5");
    assert_eq!(server.stats.memory_waits.get(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stalled_reader_is_closed_before_its_snapshot_fills_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let server = server_in(&dir);
    let protect = |free_bytes| snapshots::protect_disk(&server.backend, &server.clients, None, free_bytes, 0);
    let engine = server.backend.engine().unwrap();
    let mut writer = Peer::send(&server, &with_value("SET", "large", MIB)).await;
    assert_eq!(writer.line().await, "+OK");
    engine.flush().unwrap();

    read_large(Peer::send(&server, "GET large").await).await;
    until(|| !server.clients.has_snapshot_holders()).await;
    let mut stalled = Peer::send(&server, "GET large").await;
    stalled.line().await;
    protect(0);
    assert!(!stalled.client.is_killed(), "it pins nothing yet");

    assert_eq!(Peer::send(&server, "DEL large").await.line().await, ":1");
    engine.flush().unwrap();
    protect(1 << 40);
    assert!(!stalled.client.is_killed(), "there is room for what it pins");
    protect(0);
    assert!(stalled.client.is_killed() && !writer.client.is_killed());
    until(|| engine.disk_usage().pinned_bytes == 0).await;
}

#[tokio::test]
async fn error_codes_that_scripts_invent_are_not_all_kept() {
    let server = server();
    let mut client = Talk::begin(&server);
    for order in 0..300 {
        client.say(&format!("EVAL \"return {{err = ARGV[1] .. ' failed'}}\" 0 order:{order}"));
    }
    assert_eq!(server.stats.error_codes().len(), 256);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backup_is_cancelled_before_it_fills_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let server = server_in(&dir);
    let protect = |free_bytes| snapshots::protect_disk(&server.backend, &server.clients, None, free_bytes, 0);
    let engine = server.backend.engine().unwrap();
    let mut client = Talk::begin(&server);
    client.say(&format!("SETRANGE large 0 {}", "v".repeat(50_000)));

    let backup = server.clients.hold_export();
    let pinned = engine.with_pinned_files(|_| {
        protect(0);
        assert!(!backup.cancelled.is_set(), "it pins nothing yet");

        // The test's own disk determines the reserve, so a sparse file stands in for enough replaced tables.
        let replaced = server.env.disk().open(&engine.path().join("999999.sst"), OpenMode::CreateNew).unwrap();
        replaced.write_at(b"x", 2 * engine.measure_disk() + (2 << 20)).unwrap();
        protect(1 << 40);
        assert!(!backup.cancelled.is_set(), "there is room for what it pins");
        protect(0);
        Ok(())
    });
    assert!(pinned.is_ok() && backup.cancelled.is_set());
    drop(backup);
    assert!(!server.clients.has_snapshot_holders());
}

#[tokio::test]
async fn subscribers_share_the_name_of_a_channel() {
    let server = server();
    let idle_bytes = server.clients.state_bytes();
    let mut subscribers = Vec::new();
    for _ in 0..20 {
        let mut peer = Peer::send(&server, &format!("SUBSCRIBE {:010000}", 0)).await;
        while peer.line().await != ":1" {}
        subscribers.push(peer);
    }
    assert!((10_000..12_000).contains(&(server.clients.state_bytes() - idle_bytes)));
    drop(subscribers);
    until(|| server.clients.is_empty()).await;
    assert_eq!(server.clients.state_bytes(), idle_bytes);
}

/// Requests that define something, where `@` stands for a number and `%` for padding, and that delete it again.
const DEFINITIONS: [(&str, &str); 3] = [
    ("ACL SETUSER u@ on ~%", "ACL DELUSER u@"),
    ("ACL SETUSER u &@:%", "ACL DELUSER u"),
    ("FUNCTION LOAD \"#!lua name=l@\\nredis.register_function('f@', function() end) --%\"", "FUNCTION DELETE l@"),
];

fn numbered(request: &str, number: usize, bytes: usize) -> String {
    request.replace('@', &number.to_string()).replace('%', &"x".repeat(bytes))
}

#[tokio::test]
async fn users_and_libraries_are_bounded_and_released() {
    let server = server();
    let mut client = Talk::begin(&server);
    let idle_bytes = server.clients.state_bytes();
    for (bytes, limit) in [(50, 8000), (5000, 60_000), (50_000, 400_000)] {
        server.clients.fit_state_into(Some(limit as u64));
        for (define, delete) in DEFINITIONS {
            let is_refused = |number: &usize| client.say(&numbered(define, *number, bytes)).starts_with("-OOM");
            let count = (0..limit / bytes).find(is_refused).expect(define);
            assert!((limit / 3 * 2..limit).contains(&server.clients.state_bytes()), "{define}");
            assert_eq!(client.say("SET k v\nACL SETUSER default on"), "+OK +OK ");

            for number in 0..count {
                client.say(&numbered(delete, number, 0));
            }
            assert_eq!(server.clients.state_bytes(), idle_bytes, "{define}");
        }
    }
}

#[tokio::test]
async fn evaluated_scripts_are_evicted_when_memory_is_short() {
    let server = server();
    server.clients.fit_state_into(Some(100_000));
    let mut client = Talk::begin(&server);
    for number in 0..20 {
        assert_eq!(client.say(&numbered("EVAL \"return @ --%\" 0", number, 10_000)), format!(":{number} "));
    }
    assert_eq!(server.scripts.known().scripts, 7);
}

#[tokio::test]
async fn long_listings_of_state_are_reserved() {
    let server = server();
    let mut clients: Vec<_> = (0..3).map(|_| Talk::begin(&server)).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        for request in [DEFINITIONS[1].0, DEFINITIONS[2].0, "CLIENT SETNAME %"] {
            client.say(&numbered(request, number, 65_000));
        }
    }
    for request in ["ACL LIST", "ACL GETUSER u", "FUNCTION LIST WITHCODE", "FUNCTION DUMP", "CLIENT LIST"] {
        for (hard, is_refused) in [(MIB, false), (100_000, true)] {
            server.pressure.fix_limits(0, hard);
            assert_eq!(Peer::send(&server, request).await.line().await.starts_with("-OOM"), is_refused, "{request}");
        }
    }
}

#[tokio::test]
async fn logs_do_not_keep_long_names() {
    let server = server();
    let mut client = Talk::begin(&server);
    for request in ["CLIENT SETNAME %", "CONFIG SET slowlog-log-slower-than 0", "AUTH % wrong"] {
        client.say(&numbered(request, 0, 50_000));
    }
    for request in ["ACL LOG 1", "SLOWLOG GET 1"] {
        assert!((4000..10_000).contains(&client.say(request).len()), "{request}");
    }
}

#[tokio::test]
async fn a_small_write_overtakes_requests_that_wait_for_memory() {
    let server = server_with_pool(8 * MIB);
    let mut others = server.pressure.pool.reservation();
    others.resize(8 * MIB);
    let large = Peer::send(&server, "GET large").await;
    until(|| server.pressure.waiting_clients() == 1).await;

    assert_eq!(Peer::send(&server, &with_value("SET", "k", 200_000)).await.line().await, "+OK");
    assert_eq!(server.pressure.waiting_clients(), 1);
    drop(others);
    read_large(large).await;
}

#[tokio::test]
async fn an_upload_that_trickles_is_stalled() {
    let server = server();
    let registration = server.clients.register("peer".into(), "here".into(), server.env.now(), 10).unwrap();
    let mut session = Session::new(server, registration.client.clone());
    for (bytes, is_stalled) in [(MIB, false), (10_000, false), (10, true)] {
        session.input.resize(session.input.len() + bytes, 0);
        session.received(bytes, 0);
        session.check_progress();
        assert_eq!(registration.client.is_stalled(), is_stalled);
    }
}

#[tokio::test]
async fn unread_replies_do_not_use_up_maxmemory() {
    let server = server_with_pool(64 * MIB);
    let mut writer = Talk::begin(&server);
    writer.say("CONFIG SET maxmemory 4mb");
    let mut reader = Peer::send(&server, "MGET large large large large").await;
    reader.line().await;
    server.memory.enforce_limit(server.now_ms());
    assert_eq!(writer.say("SET k v"), "+OK ");
}

#[tokio::test]
async fn a_reply_of_repeated_members_that_cannot_fit_is_rejected_before_it_is_built() {
    let member = "m".repeat(1000);
    for (add, pick) in [("SADD k", "SRANDMEMBER"), ("HSET k f", "HRANDFIELD"), ("ZADD k 1", "ZRANDMEMBER")] {
        let server = server_with_pool(64 * MIB);
        Talk::begin(&server).say(&format!("{add} {member}"));
        let option = if pick == "HRANDFIELD" { " WITHVALUES" } else { "" };

        let reply = Peer::send(&server, &format!("{pick} k -100000{option}")).await.line().await;
        assert!(reply.starts_with("-OOM"), "{pick}: {reply}");
        assert!(server.pressure.pool.peak() <= 8 * MIB, "{pick} took {} bytes", server.pressure.pool.peak());

        let mut fitting = Peer::send(&server, &format!("{pick} k -2000{option}\nPING")).await;
        let mut members = 0;
        while let line = fitting.line().await
            && line != "+PONG"
        {
            members += usize::from(line == member);
        }
        assert_eq!(members, 2000, "{pick}");
    }
}
