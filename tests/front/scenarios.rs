//! The invariants between the server and its clients, under every network delay and every order of tasks:
//!
//! - a client that waits for a key is served or times out, and no element is lost on the way to it;
//! - no element is taken for a disconnected client;
//! - a client that does not read is closed at its limit, and blocks no other client;
//! - every message reaches all its subscribers, in order, also while they are busy;
//! - no task waits forever: each session ends with its client, and the server ends in time.
//!
//! Each scenario runs on both networks, with many seeds.

use std::pin::Pin;
use std::time::Duration;

use aidb_env::testing::plant;
use tokio::time::sleep;

use crate::stage::{Network, Stage};

/// The clients' commands and expected replies.
pub(crate) type Play<N> = fn(Stage<N>) -> Pin<Box<dyn Future<Output = ()>>>;

/// A scenario, and the planted bugs that break it.
pub(crate) struct Scenario<N> {
    pub(crate) name: &'static str,
    breaks_with: &'static [&'static str],
    pub(crate) play: Play<N>,
}

/// Runs a scenario, stops the server and returns the event trace.
pub(crate) async fn play<N: Network>(network: N, play: Play<N>) -> String {
    let stage = Stage::new(network);
    play(stage.clone()).await;
    let mut last = stage.connect().await;
    last.send("SHUTDOWN NOSAVE").await;
    assert_eq!(last.reply().await, None);
    stage.transcript()
}

/// Runs every scenario with `seeds` seeds, and repeats the first seed to check determinism.
pub(crate) fn hold<N: Network>(run: impl Fn(&Scenario<N>, u64) -> Result<String, String>, seeds: u64) {
    for scenario in all::<N>() {
        for seed in 0..seeds {
            let transcript = run(&scenario, seed).unwrap_or_else(|failure| panic!("{failure}"));
            if seed == 0 {
                assert_eq!(run(&scenario, seed).as_ref(), Ok(&transcript), "{} again", scenario.name);
            }
        }
    }
}

/// Checks that at least one of `seeds` seeds finds each planted bug.
pub(crate) fn find_planted<N: Network>(run: impl Fn(&Scenario<N>, u64) -> Result<String, String>, seeds: u64) {
    for scenario in all::<N>() {
        for &bug in scenario.breaks_with.iter().filter(|bug| !N::CANNOT_SHOW.contains(bug)) {
            plant(bug);
            let found = (0..seeds).any(|seed| run(&scenario, seed).is_err());
            plant("");
            assert!(found, "{} did not detect {bug}", scenario.name);
        }
    }
}

macro_rules! scenarios {
    ($($name:ident: [$($planted:literal),*],)*) => {
        fn all<N: Network>() -> Vec<Scenario<N>> {
            vec![$(Scenario {
                name: stringify!($name),
                breaks_with: &[$($planted),*],
                play: |stage| Box::pin($name(stage)),
            }),*]
        }
    };
}

scenarios! {
    blocked_clients_are_served_in_order: [],
    a_push_races_with_a_timeout: [],
    a_push_races_with_client_unblock: ["srv_served_taken_for_late"],
    nothing_is_popped_for_a_disconnected_client: ["srv_waits_deaf"],
    messages_reach_busy_subscribers: ["srv_waits_without_mail"],
    only_the_slow_reader_is_disconnected: ["srv_outbox_unbounded"],
    half_open_connections_block_no_client: [],
    an_interrupted_transaction_has_no_effect: [],
    reads_respect_revoked_permissions: ["acl_old_rights"],
    blocked_clients_respect_revoked_permissions: ["acl_waits_on"],
}

async fn blocked_clients_are_served_in_order<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut waiting = Vec::new();
    for count in 1..=4 {
        let mut client = stage.connect().await;
        client.send("BLPOP other queue 0").await;
        waiting.push(client);
        stage.until_blocked(&mut admin, count).await;
    }

    admin.send("RPUSH queue a b\nMULTI\nRPUSH queue c\nRPUSH other d\nEXEC\nLLEN queue").await;
    for (client, element) in waiting.iter_mut().zip(["queue a", "queue b", "queue c", "other d"]) {
        client.expect(element).await;
        client.ask("PING", "PONG").await;
    }

    for reply in ["2", "OK", "QUEUED", "QUEUED", "1 1", "0"] {
        admin.expect(reply).await;
    }
}

async fn a_push_races_with_a_timeout<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut taker = stage.connect().await;
    let mut taken = 0;
    for round in 0..20 {
        taker.send("BLPOP queue 0.02").await;
        sleep(Duration::from_micros(15_000 + 500 * round)).await;
        admin.send("RPUSH queue x").await;
        let reply = taker.reply().await.expect("an open connection");
        taken += usize::from(reply == "queue x");
        assert!(["queue x", "-"].contains(&&*reply), "{reply}");
        admin.reply().await;
    }
    admin.ask("LLEN queue", &(20 - taken).to_string()).await;
}

async fn a_push_races_with_client_unblock<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut taker = stage.connect().await;
    taker.send("CLIENT ID").await;
    let id = taker.reply().await.expect("an open connection");
    for how in ["TIMEOUT", "ERROR"] {
        taker.send("BLPOP queue 0").await;
        stage.until_blocked(&mut admin, 1).await;
        admin.send(&format!("RPUSH queue x\nCLIENT UNBLOCK {id} {how}\nLLEN queue")).await;
        taker.expect("queue x").await;
        admin.expect("1").await;
        admin.reply().await;
        admin.expect("0").await;
    }
}

async fn nothing_is_popped_for_a_disconnected_client<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    for _ in 0..3 {
        let mut gone = stage.connect().await;
        gone.send("PING\nBLMOVE queue taken LEFT RIGHT 0").await;
        gone.expect("PONG").await;
        stage.until_blocked(&mut admin, 1).await;
        drop(gone);
        stage.until_connected(&mut admin, 1).await;
        admin.ask("RPUSH queue x", "1").await;
        admin.ask("EXISTS taken", "0").await;
        admin.ask("DEL queue", "1").await;
    }
}

async fn messages_reach_busy_subscribers<N: Network>(stage: Stage<N>) {
    const COUNT: usize = 60;
    let mut sender = stage.connect().await;
    let mut listener = stage.connect().await;
    listener.send("HELLO 3\nSUBSCRIBE news").await;
    listener.reply().await;
    listener.expect("subscribe news 1").await;
    let sending = async {
        for number in 0..COUNT {
            sender.ask(&format!("PUBLISH news {number}"), "1").await;
        }
    };
    let listening = async {
        let mut messages = 0;
        let mut answers = 0;
        while messages < COUNT {
            listener.send("PING\nPING").await;
            let before = answers;
            while answers < before + 2 {
                match listener.reply().await.expect("an open connection").as_str() {
                    "PONG" => answers += 1,
                    message => {
                        assert_eq!(message, format!("message news {messages}"));
                        messages += 1;
                    }
                }
            }

            if messages > COUNT / 2 {
                break;
            }
        }

        // From here on the session waits for a key, and only the messages can wake it.
        listener.send("BLPOP queue 0").await;
        while messages < COUNT {
            listener.expect(&format!("message news {messages}")).await;
            messages += 1;
        }
    };
    tokio::join!(sending, listening);

    // Push only after all messages have arrived, so that the reply cannot be what flushed them.
    sender.ask("RPUSH queue x", "1").await;
    listener.expect("queue x").await;
}

async fn only_the_slow_reader_is_disconnected<N: Network>(stage: Stage<N>) {
    let mut sender = stage.connect().await;
    let mut listener = stage.connect().await;
    let mut deaf = stage.connect().await;
    for client in [&mut listener, &mut deaf] {
        client.ask("SUBSCRIBE news", "subscribe news 1").await;
    }

    let text = "x".repeat(100_000);
    for _ in 0..20 {
        sender.send(&format!("*3\n$7\nPUBLISH\n$4\nnews\n${}\n{text}", text.len())).await;
        assert!(sender.reply().await.is_some());
        listener.expect(&format!("message news {text}")).await;
    }

    if N::PUSHES_BACK {
        stage.until_connected(&mut sender, 2).await;
    }
    drop(deaf);
    stage.until_connected(&mut sender, 2).await;
    sender.ask("PUBLISH news last", "1").await;
    listener.expect("message news last").await;
}

async fn half_open_connections_block_no_client<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut waiting = stage.connect().await;
    let mut watching = stage.connect().await;
    let mut writing = stage.connect().await;
    waiting.ask("CLIENT SETNAME waiting", "OK").await;
    waiting.send("BLPOP queue 0").await;
    watching.send("WATCH key\nMULTI\nSET key theirs").await;
    writing.send("*3\n$3\nSET\n$3\nkey\n$1000\nbegun").await;
    stage.until_blocked(&mut admin, 1).await;

    // From here on these three send nothing, not even a close.
    admin.ask("SET key ours", "OK").await;
    admin.ask("GET key", "ours").await;
    admin.send("CLIENT LIST").await;
    let list = admin.reply().await.expect("an open connection");
    let line = list.lines().find(|line| line.contains("name=waiting")).expect("it is listed");
    let id = line.strip_prefix("id=").and_then(|rest| rest.split(' ').next());
    admin.ask(&format!("CLIENT KILL ID {}", id.expect("it has a number")), "1").await;
    stage.until_connected(&mut admin, 3).await;
    admin.ask("RPUSH queue x", "1").await;
    admin.ask("LLEN queue", "1").await;
    drop((waiting, watching, writing));
    stage.until_connected(&mut admin, 1).await;
    admin.ask("GET key", "ours").await;
}

async fn reads_respect_revoked_permissions<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut reader = stage.connect().await;
    admin.ask("ACL SETUSER reader on nopass +@all ~*", "OK").await;
    reader.ask("AUTH reader x", "OK").await;
    for round in 0..10 {
        reader.send("GET key\nGET key\nGET key").await;
        sleep(Duration::from_micros(300 * round)).await;
        admin.ask("ACL SETUSER reader resetkeys", "OK").await;
        admin.ask("SET key secret", "OK").await;
        reader.send("GET key").await;
        for _ in 0..4 {
            let reply = reader.reply().await.expect("an open connection");
            assert_ne!(reply, "secret");
        }
        admin.send("DEL key\nACL SETUSER reader ~*").await;
        admin.expect("1").await;
        admin.expect("OK").await;
    }
}

async fn blocked_clients_respect_revoked_permissions<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    let mut waiting = stage.connect().await;
    admin.ask("ACL SETUSER waiting on nopass +@all ~*", "OK").await;
    waiting.ask("AUTH waiting x", "OK").await;
    for _ in 0..3 {
        waiting.send("BLPOP queue 0").await;
        stage.until_blocked(&mut admin, 1).await;
        admin.send("ACL SETUSER waiting resetkeys\nRPUSH queue x\nLPOP queue\nACL SETUSER waiting ~*").await;
        for reply in ["OK", "1", "x", "OK"] {
            admin.expect(reply).await;
        }
        admin.ask("ACL SETUSER waiting -blpop", "OK").await;
        let reply = waiting.reply().await.expect("an open connection");
        assert!(reply.contains("NOPERM"), "{reply}");
        admin.ask("ACL SETUSER waiting +blpop", "OK").await;
    }
}

async fn an_interrupted_transaction_has_no_effect<N: Network>(stage: Stage<N>) {
    let mut admin = stage.connect().await;
    for requests in ["MULTI\nINCR a\nINCR b\nEXE", "MULTI\nINCR a\nINCR b", "WATCH a\nMULTI\nINCR a\nBLPOP queue 0"] {
        let mut gone = stage.connect().await;
        gone.send(requests).await;
        gone.reply().await;
        drop(gone);
        stage.until_connected(&mut admin, 1).await;
        admin.ask("EXISTS a b", "0").await;
    }

    let mut whole = stage.connect().await;
    whole.send("MULTI\nINCR a\nINCR b\nEXEC").await;
    drop(whole);
    stage.until_connected(&mut admin, 1).await;
    admin.send("MGET a b").await;
    let both = admin.reply().await.expect("an open connection");
    assert!(["1 1", "- -"].contains(&&*both), "{both}");
}
